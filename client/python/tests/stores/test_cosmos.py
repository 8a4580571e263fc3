"""TestPythonGuard in tokens/guard/cosmos runs this file."""

import os
import secrets
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from azure.core.exceptions import ServiceRequestError, ServiceResponseError
from azure.core.pipeline.transport import RequestsTransport
from azure.cosmos import CosmosClient, PartitionKey

import coordd
from coordd.guard import ConditionFailed, CosmosGuard, Fence, UnknownOutcome, _fence, cosmos

URL, KEY = os.environ["COORDD_TEST_STORE"], "a2V5"
OLD, NEW = Fence("billing", 2**53 - 2), Fence("billing", 2**53 - 1)
MONTH = "2026-11"

Send = Callable[[], Any]
Fault = Callable[[Send], Any]


class Transport(RequestsTransport):  # type: ignore[misc]
    """Passes each write to the next fault, as a function that sends it."""

    faults: list[Fault]

    def send(self, request: Any, **options: Any) -> Any:
        def send() -> Any:
            return RequestsTransport.send(self, request, **options)

        if request.method == "GET" or not self.faults:
            return send()
        return self.faults.pop(0)(send)


class Store:
    def __init__(self, path: str) -> None:
        self.partition = None if path == "/id" else MONTH
        database = CosmosClient(URL, KEY).create_database(secrets.token_hex(8))
        self.container = database.create_container("accounts", PartitionKey(path))
        self.database = database.id

    def guard(self, fence: Fence, *faults: Fault) -> CosmosGuard:
        transport = Transport()
        transport.faults = []
        container = CosmosClient(URL, KEY, transport=transport).get_database_client(self.database)

        guard = cosmos(container.get_container_client("accounts"), fence, partition=self.partition)
        transport.faults = list(faults)
        return guard

    def balance(self, id: str = "ann") -> int:
        return int(self.container.read_item(id, self.partition or id)["balance"])


@pytest.fixture(params=["/id", "/billing/month"])
def store(request: pytest.FixtureRequest) -> Store:
    return Store(request.param)


def charge(account: dict[str, Any] | None) -> dict[str, Any]:
    account = account or {"balance": 0}
    account["balance"] += 10
    return account


def lose_response(send: Send) -> None:
    send()
    raise ServiceResponseError("connection reset")


def lose_request(send: Send) -> None:
    raise ServiceResponseError("connection reset")


@pytest.mark.parametrize("id", ["ann", "cobrança-7", "tenant|7", "02:00+00:00", "50% a&b", "%41", 'a"b', "😀"])
def test_writes_until_a_newer_holder_reads(store: Store, id: str) -> None:
    store.container.create_item({"id": id, "balance": 5, "billing": {"month": MONTH}})
    old = store.guard(OLD)
    old.update(id, charge)

    assert store.guard(NEW).get(id) == {"id": id, "balance": 15, "billing": {"month": MONTH}}
    with pytest.raises(coordd.LeaseLost, match=f"it has seen {NEW.token}"):
        old.update(id, charge)
    with pytest.raises(coordd.LeaseLost):
        old.delete(id)
    with pytest.raises(coordd.LeaseLost):
        store.guard(OLD).get(id)

    assert store.balance(id) == 15


@pytest.mark.parametrize("exists", [False, True])
def test_rejects_a_write_that_was_in_flight_during_the_claim(store: Store, exists: bool) -> None:
    def pause(send: Send) -> Any:
        store.guard(NEW).get("ann")
        return send()

    if exists:
        store.guard(OLD).update("ann", charge)

    with pytest.raises(coordd.LeaseLost):
        store.guard(OLD, pause).update("ann", charge)
    assert (store.guard(NEW).get("ann") or {}).get("balance") == (10 if exists else None)


def test_deleted_document_keeps_its_token(store: Store) -> None:
    old, new = store.guard(OLD), store.guard(NEW)
    new.update("ann", charge)
    new.delete("ann")

    assert new.get("ann") is None
    with pytest.raises(coordd.LeaseLost):
        old.update("ann", charge)
    assert new.update("ann", charge) == {"balance": 10}


def test_concurrent_updates_are_not_lost(store: Store) -> None:
    guards = [store.guard(OLD), store.guard(OLD)]
    with ThreadPoolExecutor(4) as threads:
        for update in [threads.submit(guard.update, "ann", charge) for guard in guards * 10]:
            update.result()

    assert store.balance() == 200


@pytest.mark.parametrize("fault", [lose_request, lose_response])
def test_write_without_a_response_is_applied_once(store: Store, fault: Fault) -> None:
    for _ in range(2):  # it creates the document, and then replaces it
        store.guard(OLD, fault, fault).update("ann", charge)

    assert store.balance() == 20


# The SDK itself repeats a request after a ServiceRequestError.
@pytest.mark.parametrize("error", [ServiceResponseError, ServiceRequestError])
def test_update_is_not_repeated_after_an_unknown_outcome(store: Store, error: type[Exception]) -> None:
    def overwrite(send: Send) -> None:
        send()
        store.guard(OLD).update("ann", charge)
        raise error("connection reset")

    with pytest.raises(UnknownOutcome):
        store.guard(OLD, overwrite).update("ann", charge)
    assert store.balance() == 20


def test_write_outlasts_a_short_outage(store: Store) -> None:
    def refuse(send: Send) -> None:
        raise ServiceRequestError("connection refused")

    store.guard(OLD, *[refuse] * 10).update("ann", charge)
    assert store.balance() == 10


def test_long_outage_leaves_the_outcome_unknown(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_fence, "RETRY_TIMEOUT", 0.2)
    with pytest.raises(UnknownOutcome):
        store.guard(OLD, *[lose_request] * 100).update("ann", charge)


def test_rejects_invalid_writes(store: Store) -> None:
    guard = store.guard(OLD)
    for id in "", "..", "a/b", "a#b", "a ", "a\n":
        with pytest.raises(ValueError, match="invalid ID"):
            guard.get(id)

    forgets_to_return: Any = lambda account: None
    with pytest.raises(TypeError, match="must return the document"):
        guard.update("ann", forgets_to_return)
    with pytest.raises(ValueError, match="leave it out"):
        guard.update("ann", lambda _: {"id": "bob"})
    with pytest.raises(ValueError, match="partitioned by"):
        cosmos(store.container, OLD, partition=None if store.partition else MONTH)


def test_document_with_a_token_never_expires() -> None:
    store = Store("/id")
    store.guard(OLD).update("ann", charge)
    assert store.container.read_item("ann", "ann")["ttl"] == -1

    with pytest.raises(ValueError, match="remove its ttl"):
        store.guard(OLD).update("ann", lambda _: {"ttl": 60})


def test_batch_is_atomic_and_guarded() -> None:
    store = Store("/month")
    old = store.guard(OLD)
    ann, bob = [("create", ({"id": id, "month": MONTH},)) for id in ("ann", "bob")]
    old.batch([ann])

    with pytest.raises(ConditionFailed) as raised:
        old.batch([bob, ann])
    assert raised.value.index == 1

    new = store.guard(NEW)
    with pytest.raises(coordd.LeaseLost):
        old.batch([bob])
    assert new.get("bob") is None


def test_resent_batch_keeps_its_conditions() -> None:
    store = Store("/month")
    store.guard(OLD).update("ann", charge)
    replace = ("replace", ("ann", {"id": "ann", "month": MONTH, "balance": 0}), {"if_match_etag": '"outdated"'})

    with pytest.raises(UnknownOutcome):
        store.guard(OLD, lose_request).batch([replace])
    assert store.balance() == 10


def test_delayed_copy_cannot_undo_a_later_batch() -> None:
    delayed: list[Send] = []

    def delay(send: Send) -> None:
        delayed.append(send)
        lose_request(send)

    store = Store("/month")
    guard = store.guard(OLD, delay)
    for balance in 1, 2:
        guard.batch([("upsert", ({"id": "ann", "month": MONTH, "balance": balance},))])

    delayed[0]()
    assert store.balance() == 2
