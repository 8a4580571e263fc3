"""TestPythonGuard in tokens/guard/dynamodb runs this file."""

import os
import secrets
from collections.abc import Callable, Iterator
from typing import Any

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError, ReadTimeoutError

import coordd
from coordd.guard import ConditionFailed, Fence, UnknownOutcome, dynamodb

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
        config=Config(retries={"total_max_attempts": 1}),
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


def intercept(db: Any, times: int, fault: Callable[[Send], None]) -> None:
    """Pass the next transactions to fault, as functions that send them."""
    send, left = db.meta.client.transact_write_items, iter(range(times))

    def transact(**request: Any) -> None:
        if next(left, None) is None:
            send(**request)
        else:
            fault(lambda: send(**request))

    db.meta.client.transact_write_items = transact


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


def test_lost_response_is_applied_once(db: Any, table: str) -> None:
    fence = dynamodb(db, table, OLD)
    intercept(db, 2, lose_response)
    fence.transact([charge(table)])

    intercept(db, 100, lose_response)
    with pytest.raises(UnknownOutcome):
        fence.transact([charge(table)])
    assert fence.get(table, ANN) == ANN | {"balance": 20}


def test_retries_conflicts(db: Any, table: str) -> None:
    def conflict(send: Send) -> None:
        reasons = [{"Code": "TransactionConflict"}, {"Code": "None"}]
        raise ClientError({"Error": {"Code": "TransactionCanceledException"}, "CancellationReasons": reasons}, "")

    fence = dynamodb(db, table, OLD)
    intercept(db, 3, conflict)
    fence.transact([charge(table)])
    assert fence.get(table, ANN) == ANN | {"balance": 10}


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
