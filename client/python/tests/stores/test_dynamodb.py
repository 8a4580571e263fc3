"""TestPythonGuard in tokens/guard/dynamodb runs this file."""

import io
import json
import os
import secrets
from collections.abc import Callable, Iterator
from typing import Any

import boto3
import pytest
import urllib3
from botocore.awsrequest import AWSResponse
from botocore.config import Config
from botocore.exceptions import ClientError, ReadTimeoutError
from botocore.httpsession import URLLib3Session

import coordd
from coordd.guard import ConditionFailed, Fence, UnknownOutcome, _dynamodb, _fence, dynamodb

OLD, NEW = Fence("billing", 2**53 - 2), Fence("billing", 2**53 - 1)
ANN = {"id": "ann"}

Send = Callable[[], Any]


def connect(make: Any = boto3.resource) -> Any:
    return make(
        "dynamodb",
        endpoint_url=os.environ["COORDD_TEST_STORE"],
        region_name="local",
        aws_access_key_id="local",
        aws_secret_access_key="local",
        config=Config(retries={"total_max_attempts": 2}),
    )


@pytest.fixture
def db() -> Any:
    return connect()


@pytest.fixture
def table(db: Any) -> Iterator[str]:
    table = db.create_table(
        TableName=secrets.token_hex(8),
        BillingMode="PAY_PER_REQUEST",
        KeySchema=[{"AttributeName": "id", "KeyType": "HASH"}],
        AttributeDefinitions=[{"AttributeName": "id", "AttributeType": "S"}],
    )
    yield table.name
    table.delete()


def charge(table: str) -> dict[str, Any]:
    update = {"UpdateExpression": "ADD balance :n", "ExpressionAttributeValues": {":n": 10}}
    return {"Update": {"TableName": table, "Key": ANN} | update}


def intercept(db: Any, times: int, fault: Callable[[Send], Any]) -> None:
    """Pass the next requests for transactions to fault, as functions that send them. It returns the response."""
    faults = iter([fault] * times)

    def before_send(request: Any, **_: object) -> Any:
        return next(faults, lambda send: None)(lambda: URLLib3Session().send(request))

    db.meta.client.meta.events.register_last("before-send.dynamodb.TransactWriteItems", before_send)


def reject(code: str, **fields: object) -> Callable[[Send], Any]:
    body = json.dumps({"__type": code} | fields).encode()
    return lambda send: AWSResponse("", 400, {}, urllib3.HTTPResponse(io.BytesIO(body), preload_content=False))


def lose_response(send: Send) -> None:
    send()
    raise ReadTimeoutError(endpoint_url="")


def test_writes_until_a_newer_holder_claims(db: Any, table: str) -> None:
    old = dynamodb(db, table, OLD)
    assert old.get(table, ANN) is None
    old.transact([charge(table)])

    new = dynamodb(connect(boto3.client), table, NEW)
    with pytest.raises(coordd.LeaseLost, match=f"it has seen {NEW.token}"):
        old.transact([charge(table)])
    with pytest.raises(coordd.LeaseLost):
        dynamodb(connect(boto3.client), table, OLD)

    assert new.get(table, {"id": {"S": "ann"}}) == {"id": {"S": "ann"}, "balance": {"N": "10"}}
    new.transact([{"Delete": {"TableName": table, "Key": {"id": {"S": "ann"}}}}])
    assert old.get(table, ANN) is None


def test_names_the_operation_whose_condition_failed(db: Any, table: str) -> None:
    fence = dynamodb(db, table, OLD)
    check = {"TableName": table, "Key": {"id": "bob"}, "ConditionExpression": "attribute_exists(id)"}

    with pytest.raises(ConditionFailed) as raised:
        fence.transact([charge(table), {"ConditionCheck": check}])
    assert raised.value.index == 1
    assert fence.get(table, ANN) is None


def test_lost_response_is_applied_once(db: Any, table: str, monkeypatch: pytest.MonkeyPatch) -> None:
    fence = dynamodb(db, table, OLD)
    intercept(db, 3, lose_response)
    fence.transact([charge(table)])

    monkeypatch.setattr(_fence, "RETRY_TIMEOUT", 0.2)
    intercept(db, 100, lose_response)
    with pytest.raises(UnknownOutcome):
        fence.transact([charge(table)])
    assert fence.get(table, ANN) == ANN | {"balance": 20}


def test_does_not_resend_after_a_long_pause(db: Any, table: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def pause(send: Send) -> None:
        monkeypatch.setattr(_dynamodb, "now", lambda: float("inf"))
        lose_response(send)

    fence = dynamodb(db, table, OLD)
    intercept(db, 1, pause)
    with pytest.raises(UnknownOutcome):
        fence.transact([charge(table)])


def test_retries_conflicts(db: Any, table: str) -> None:
    reasons = [{"Code": "TransactionConflict"}, {"Code": "None"}]
    fence = dynamodb(db, table, OLD)
    intercept(db, 3, reject("TransactionCanceledException", CancellationReasons=reasons))

    fence.transact([charge(table)])
    assert fence.get(table, ANN) == ANN | {"balance": 10}


def test_throttling_does_not_hide_the_outcome(db: Any, table: str) -> None:
    fence = dynamodb(db, table, OLD)
    dynamodb(db, table, NEW)
    intercept(db, 3, reject("ThrottlingException"))

    with pytest.raises(coordd.LeaseLost):
        fence.transact([charge(table)])


def test_reports_a_lost_fence(db: Any, table: str) -> None:
    fence = dynamodb(db, table, OLD)
    db.Table(table).delete_item(Key={"id": "coordd-fence:billing"})

    with pytest.raises(coordd.Error, match="lost the claim"):
        fence.transact([charge(table)])


def test_rejects_what_it_cannot_guard(db: Any, table: str) -> None:
    with pytest.raises(ValueError, match="pass its name as key"):
        dynamodb(db, table, OLD, key="pk")
    with pytest.raises(TypeError, match="client or resource"):
        dynamodb(table, table, OLD)
    with pytest.raises(ClientError, match="ResourceNotFound"):
        dynamodb(db, table, OLD).transact([charge("missing")])
