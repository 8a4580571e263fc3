"""The DynamoDB guard. It sends the requests of docs/reference/guards.md for a shared fence."""

import secrets
from collections.abc import Mapping, Sequence
from contextvars import ContextVar
from typing import Any

from .._lease import Lease
from .._request import Json
from .._threads import now
from ._errors import condition_failed, unknown_outcome
from ._fence import DELETED, GUARD_FIELDS, SCOPE, TOKEN, WRITE, Fence, Writer, attempts, busy, without

MAX_OPERATIONS = 99  # DynamoDB's limit, less the check of the fence
RESEND_TIMEOUT = 9 * 60  # seconds; DynamoDB recognizes a repeated transaction for 10 minutes

# Error codes and cancellation reasons after which the same request can succeed.
TRANSIENT = {
    "ProvisionedThroughputExceeded",
    "ProvisionedThroughputExceededException",
    "RequestLimitExceeded",
    "ThrottlingError",
    "ThrottlingException",
    "TransactionConflict",
    "TransactionConflictException",
    "TransactionInProgressException",
}


def dynamodb(db: Any, table: str, lease: Lease | Fence | None = None, *, key: str = "id") -> "DynamoDBGuard":
    """Claim the lease's fence in a DynamoDB table, and return its guard.

    db is boto3.client("dynamodb") or boto3.resource("dynamodb"). The guard takes and returns values
    in the form that db uses: {"N": "7"} with a client, and 7 with a resource. The table's only key
    must be the string attribute named key. After the claim, no former holder can commit a guarded
    transaction on any table in the account and region.

    Raises LeaseLost if a newer holder has claimed the fence. It is safe to repeat after any error.
    """
    guard = DynamoDBGuard(db, table, key, Writer(lease))
    guard._check_table()
    guard._claim()
    return guard


class DynamoDBGuard:
    """Guards transactions for one token. Get one from dynamodb(). It is safe for concurrent use."""

    def __init__(self, db: Any, table: str, key: str, writer: Writer) -> None:
        from botocore.client import BaseClient

        self._is_resource = not isinstance(db, BaseClient)
        self._client: Any = getattr(getattr(db, "meta", None), "client", db)
        if not isinstance(self._client, BaseClient) or hasattr(self._client, "__aenter__"):
            raise TypeError(f"db must be a DynamoDB client or resource of boto3, not {type(db).__name__}")

        # The hooks do nothing in the caller's own calls.
        for event, hook in ("before-send", before_send), ("response-received", after_response):
            self._client.meta.events.register(f"{event}.dynamodb.TransactWriteItems", hook, f"coordd-{event}")

        self._table = table
        self._key = key
        self._writer = writer
        self._fence_id = "coordd-fence:" + writer.name

    def get(self, table: str, key: Mapping[str, Any]) -> Json | None:
        """Return an item of any table without the guard's attributes, or None if it is missing or a tombstone.

        Unlike get_item, it cannot miss a former holder's transaction that is still being applied.
        """
        for _ in attempts():
            self._writer.check()
            try:
                response = self._client.transact_get_items(TransactItems=[{"Get": {"TableName": table, "Key": key}}])
            except Exception as err:
                if is_transient(err):
                    continue
                raise

            item = response["Responses"][0].get("Item")
            if not item or self._decode(item.get(DELETED)) is True:
                return None

            return without(item, *GUARD_FIELDS)

        raise busy(f"read from table {table!r}")

    def transact(self, operations: Sequence[Mapping[str, Any]]) -> None:
        """Apply 1 to 99 operations atomically. They have the form of TransactItems in transact_write_items.

        It retries conflicts, throttling and lost responses. DynamoDB applies the transaction at most
        once, unless a copy is delayed for 10 minutes on its way. Raises LeaseLost, ConditionFailed,
        UnknownOutcome, and boto3's errors.
        """
        if not 1 <= len(operations) <= MAX_OPERATIONS:
            raise ValueError(f"got {len(operations)} operations: want 1 to {MAX_OPERATIONS}")

        self._writer.check()

        fence_check = self._fence_address() | {
            "ConditionExpression": f"{TOKEN} = :token",
            "ExpressionAttributeValues": {":token": self._encode(self._writer.token)},
        }
        items = [{"ConditionCheck": fence_check}, *operations]

        transaction = Transaction(self._client, items)
        failure = transaction.send()
        if failure is None:
            return

        if transaction.unanswered:
            raise unknown_outcome("the transaction") from failure

        reasons = cancellation_reasons(failure)
        if reasons[:1] == ["ConditionalCheckFailed"]:
            self._read_fence()  # raises LeaseLost if the token is stale
            raise self._writer.fence_lost() from failure

        if "ConditionalCheckFailed" in reasons:
            raise condition_failed(reasons.index("ConditionalCheckFailed") - 1) from failure

        raise failure

    def _check_table(self) -> None:
        """Reject a table that cannot hold a fence. Without the permission to describe it, check nothing."""
        try:
            table = self._client.describe_table(TableName=self._table)["Table"]
        except Exception as err:
            if error_code(err) == "AccessDeniedException":
                return
            raise

        keys = [key["AttributeName"] for key in table["KeySchema"]]
        string_key = {"AttributeName": self._key, "AttributeType": "S"}
        if keys != [self._key] or string_key not in table["AttributeDefinitions"]:
            raise ValueError(
                f"table {self._table!r} has the keys {keys}, not only the string {self._key!r}: "
                "pass its name as key, or give the fence a table of its own"
            )

        if table.get("Replicas") or table.get("GlobalTableVersion"):
            raise ValueError(
                f"table {self._table!r} is global, but transactions are checked in one region: use a regional table"
            )

    def _claim(self) -> None:
        for _ in attempts():
            self._writer.check()

            found = self._read_fence()
            if found == self._writer.token:
                return

            try:
                self._raise_fence(found)
                return
            except Exception as err:
                if not is_transient(err) and error_code(err) != "ConditionalCheckFailedException":
                    raise

        raise busy(f"claim the fence of lease {self._writer.name!r}")

    def _read_fence(self) -> int:
        """Return the fence's token, or 0. Raise LeaseLost if it is above the writer's."""
        item = self._client.get_item(**self._fence_address(), ConsistentRead=True).get("Item", {})
        return self._writer.verify(self._fence_id, {name: self._decode(value) for name, value in item.items()})

    def _raise_fence(self, found: int) -> None:
        fields = self._writer.new_fields("claim-")
        values = {":token": fields[TOKEN], ":scope": fields[SCOPE], ":write": fields[WRITE]}

        condition = f"attribute_not_exists({TOKEN})"
        if found:
            condition = f"{TOKEN} = :found"
            values[":found"] = found

        self._client.update_item(
            **self._fence_address(),
            UpdateExpression=f"SET {TOKEN} = :token, {SCOPE} = :scope, {WRITE} = :write",
            ConditionExpression=condition,
            ExpressionAttributeValues={name: self._encode(value) for name, value in values.items()},
        )

    def _fence_address(self) -> Json:
        return {"TableName": self._table, "Key": {self._key: self._encode(self._fence_id)}}

    def _encode(self, value: str | int) -> Any:
        """Return a value in the form that the caller's SDK object uses."""
        if self._is_resource:
            return value

        return {"S": value} if isinstance(value, str) else {"N": str(value)}

    def _decode(self, value: Any) -> Any:
        if self._is_resource or value is None:
            return value

        from boto3.dynamodb.types import TypeDeserializer

        return TypeDeserializer().deserialize(value)


class Transaction:
    """Sends one transaction until it has an outcome. It observes each request, also those that the SDK repeats."""

    def __init__(self, client: Any, items: list[Any]) -> None:
        self.unanswered = 0  # requests that may take effect
        self._client = client
        self._items = items
        self._deadline = now() + RESEND_TIMEOUT

    def send(self) -> Exception | None:
        """Return the last error, or None if the transaction was applied."""
        request_token = secrets.token_hex(16)

        for _ in attempts():
            unanswered_before = self.unanswered
            observing = current_transaction.set(self)
            try:
                self._client.transact_write_items(TransactItems=self._items, ClientRequestToken=request_token)
                return None
            except Exception as err:
                failure = err
            finally:
                current_transaction.reset(observing)

            is_lost = self.unanswered > unanswered_before and not is_rejection(response_of(failure))
            if not is_lost and not is_transient(failure):
                break

        return failure

    def before_send(self) -> None:
        if self.unanswered and now() > self._deadline:  # the process was paused
            raise ResendTimeout("DynamoDB might apply another copy of the transaction again")

    def after_response(self, response: Json | None, error: Exception | None) -> None:
        from botocore import exceptions

        unsent = exceptions.EndpointConnectionError, exceptions.ConnectTimeoutError, exceptions.ProxyConnectionError
        if not isinstance(error, (*unsent, ResendTimeout)) and not is_rejection(response or {}):
            self.unanswered += 1


class ResendTimeout(Exception):
    """It is too late to repeat a transaction that may have been applied."""


current_transaction: ContextVar[Transaction | None] = ContextVar("current_transaction", default=None)


def before_send(**_: object) -> None:
    if transaction := current_transaction.get():
        transaction.before_send()


def after_response(parsed_response: Json | None, exception: Exception | None, **_: object) -> None:
    if transaction := current_transaction.get():
        transaction.after_response(parsed_response, exception)


def response_of(err: Exception) -> Json:
    """Return the response in one of botocore's errors, which is empty if there was none."""
    response = getattr(err, "response", None)
    return response if isinstance(response, dict) else {}


def error_code(err: Exception) -> str:
    return str(response_of(err).get("Error", {}).get("Code", ""))


def cancellation_reasons(err: Exception) -> list[str]:
    return [reason.get("Code") for reason in response_of(err).get("CancellationReasons", [])]


def is_transient(err: Exception) -> bool:
    reasons = set(cancellation_reasons(err)) - {"None"}
    if reasons:
        return reasons <= TRANSIENT

    return error_code(err) in TRANSIENT


def is_rejection(response: Json) -> bool:
    """Report whether a response shows that its request had no effect."""
    return bool(400 <= response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0) < 500)
