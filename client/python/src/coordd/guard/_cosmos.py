"""The Cosmos DB guard. It sends the requests of docs/reference/guards.md with azure-cosmos 4."""

import base64
import copy
import inspect
import re
import threading
from collections.abc import Callable, Sequence
from typing import Any

from .._errors import Error
from .._lease import Lease
from .._request import Json
from ._errors import ConditionFailed, condition_failed, unknown_outcome
from ._fence import DELETED, GUARD_FIELDS, SCOPE, TOKEN, WRITE, Fence, Writer, attempts, busy, without

MAX_OPERATIONS = 99  # the service's limit, less the patch of the fence
FENCE_PREFIX = "fence-"
FOREVER = -1  # a ttl that overrides the container's default
SYSTEM_FIELDS = "_rid", "_self", "_etag", "_attachments", "_ts"

CONFLICTS = 404, 409, 412  # the statuses of a failed condition
TRANSIENT = 408, 410, 429, 449, 500, 503

Operation = tuple[Any, ...]


def cosmos(container: Any, lease: Lease | Fence | None = None, *, partition: str | None = None) -> "CosmosGuard":
    """Return a guard for a container, which is a ContainerProxy of azure-cosmos 4.6 or later.

    If the container is partitioned by /id, each document has its own token. A former holder can
    still write the documents that the new one has not read or written through its guard.

    Otherwise, pass the partition to guard. This claims its fence. After that, no former holder can
    write in the partition through a guard.

    Raises LeaseLost if a newer holder has claimed the fence. It is safe to repeat after any error.
    """
    writer = Writer(lease)
    path = partition_path(container)

    if path == ["id"]:
        if partition is not None:
            raise ValueError(f"container {container.id!r} is partitioned by /id: pass no partition")
        return CosmosGuard(container, writer, None)

    if not isinstance(partition, str) or not partition:
        raise ValueError(f"container {container.id!r} is partitioned by /{'/'.join(path)}: pass a str as partition")

    fence = PartitionFence(container, writer, path, partition)
    fence.claim()
    return CosmosGuard(container, writer, fence)


class CosmosGuard:
    """Guards documents for one token. Get one from cosmos(). It is safe for concurrent use.

    Documents are dicts without the guard's fields and system fields such as _etag. An ID is used as
    it is. All methods raise LeaseLost and the SDK's errors, and writes also raise UnknownOutcome.
    """

    def __init__(self, container: Any, writer: Writer, fence: "PartitionFence | None") -> None:
        self._container = container
        self._writer = writer
        self._fence = fence  # None if each document has its own token

    def get(self, id: str) -> Json | None:
        """Return a document, or None if it is missing. No former holder can change it afterwards."""
        for _ in attempts():
            stored = self._load(id)

            is_claimed = self._fence is not None or stored.get(TOKEN) == self._writer.token
            if is_claimed or self._swap(stored, self._encode(id, self._decode(stored), "claim-")):
                return self._decode(stored)

        raise busy(f"claim document {id!r}")

    def update(self, id: str, change: Callable[[Json | None], Json]) -> Json:
        """Atomically replace a document with change(document), and return the result.

        change gets None if the document is missing. It is called again after a conflict, so it must
        have no other effects. The guard adds the ID and the partition key. An exception from change
        leaves the document as it is.
        """
        for _ in attempts():
            stored = self._load(id)

            document = change(self._decode(stored))
            if not isinstance(document, dict):
                raise TypeError(f"change must return the document as a dict, not {type(document).__name__}")

            if self._swap(stored, self._encode(id, document)):
                return document

        raise busy(f"update document {id!r}")

    def delete(self, id: str) -> None:
        """Replace a document with a tombstone. Your own queries must exclude last_fencing_deleted = true."""
        for _ in attempts():
            if self._swap(self._load(id), self._encode(id, None)):
                return

        raise busy(f"delete document {id!r}")

    def batch(self, operations: Sequence[Operation]) -> None:
        """Apply 1 to 99 operations atomically in the guard's partition. They are those of execute_item_batch.

        Raises ConditionFailed if an operation gets status 404, 409 or 412.
        """
        if self._fence is None:
            raise ValueError("a batch cannot span documents in a container that is partitioned by /id: use update")

        if not 1 <= len(operations) <= MAX_OPERATIONS:
            raise ValueError(f"got {len(operations)} operations: want 1 to {MAX_OPERATIONS}")

        self._fence.execute(operations)

    def _load(self, id: str) -> Json:
        """Return the stored document, which is empty if it is missing."""
        check_id(id)
        if self._fence and id.startswith(FENCE_PREFIX):
            raise ValueError(f"invalid ID {id!r}: the prefix {FENCE_PREFIX} is reserved for fences")

        self._writer.check()

        stored = read(self._container, id, self._fence.partition if self._fence else id)
        self._writer.verify(id, stored)
        return stored

    def _decode(self, stored: Json) -> Json | None:
        if not stored or stored.get(DELETED) is True:
            return None

        document = copy.deepcopy(without(stored, *GUARD_FIELDS, *SYSTEM_FIELDS))
        if self._fence is None:
            document.pop("ttl", None)

        return document

    def _encode(self, id: str, document: Json | None, write_prefix: str = "") -> Json:
        """Return what to store for a document, or a tombstone for None."""
        if document is None:
            body = {DELETED: True, "ttl": FOREVER}
        else:
            body = copy.deepcopy(without(document, DELETED, *SYSTEM_FIELDS))

        set_field(body, ["id"], id)
        if self._fence:
            set_field(body, self._fence.path, self._fence.partition)
        elif body.setdefault("ttl", FOREVER) != FOREVER:
            raise ValueError(f"the token in document {id!r} would expire with it: remove its ttl")

        return body | self._writer.new_fields(write_prefix)

    def _swap(self, stored: Json, body: Json) -> bool:
        """Replace stored with body. Return False if the document has changed since it was read."""
        from azure.core import MatchConditions

        id = body["id"]

        if self._fence:
            operation: Operation = ("create", (body,))
            if stored:
                operation = ("replace", (id, body), {"if_match_etag": stored["_etag"]})

            try:
                self._fence.execute([operation])
            except ConditionFailed:
                return False
            return True

        def send(**options: Any) -> None:
            if stored:
                condition = MatchConditions.IfNotModified
                self._container.replace_item(id, body, etag=stored["_etag"], match_condition=condition, **options)
            else:
                self._container.create_item(body, **options)

        def was_applied() -> bool:
            return bool(read(self._container, id, id).get(WRITE) == body[WRITE])

        return write(f"the write of document {id!r}", send, was_applied) is None


class PartitionFence:
    """A lease's fence document in one partition. It holds the token, and the write ID of the last batch.

    Each batch requires the previous write ID, so that a delayed copy cannot undo a later batch. A
    claim keeps the write ID, so that a former holder can still learn the outcome of its last batch.
    """

    def __init__(self, container: Any, writer: Writer, path: list[str], partition: str) -> None:
        self.path = path
        self.partition = partition
        self._container = container
        self._writer = writer
        self._id = FENCE_PREFIX + base64.urlsafe_b64encode(writer.name.encode()).decode().rstrip("=")

        self._lock = threading.Lock()  # is held during a batch, and guards _last_write
        self._last_write: str | None = None  # if it is outdated, the next batch needs a second attempt

    def claim(self) -> None:
        for _ in attempts():
            self._writer.check()

            stored = read(self._container, self._id, self.partition)
            self._writer.verify(self._id, stored)

            try:
                stored = self._raise() if stored else self._create()
            except Exception as err:
                if status(err) in CONFLICTS + TRANSIENT:
                    continue
                raise

            self._last_write = stored.get(WRITE)
            return

        raise busy(f"claim the fence of lease {self._writer.name!r}")

    def _create(self) -> Any:
        body = {"id": self._id, "ttl": FOREVER} | self._writer.new_fields()
        set_field(body, self.path, self.partition)
        return self._container.create_item(body)

    def _raise(self) -> Any:
        # A condition on the ETag could fail for as long as a former holder keeps writing.
        condition = f"FROM c WHERE c.{TOKEN} <= {self._writer.token}"

        fields = {TOKEN: self._writer.token, SCOPE: self._writer.name, "ttl": FOREVER}
        patch = [{"op": "set", "path": "/" + name, "value": value} for name, value in fields.items()]
        return self._container.patch_item(self._id, self.partition, patch, filter_predicate=condition)

    def execute(self, operations: Sequence[Operation]) -> None:
        """Apply operations in one batch with a check of the fence."""
        with self._lock:
            for _ in attempts():
                self._writer.check()

                conflict = self._try_batch(operations)
                if conflict is None:
                    return

                index = getattr(conflict, "error_index", None)
                if index is None:  # the container is missing
                    raise conflict
                if index > 0:
                    raise condition_failed(index - 1) from conflict

                stored = read(self._container, self._id, self.partition)
                if self._writer.verify(self._id, stored) != self._writer.token:
                    raise self._writer.fence_lost() from conflict
                self._last_write = stored.get(WRITE)

        raise busy(f"write in partition {self.partition!r}")

    def _try_batch(self, operations: Sequence[Operation]) -> Exception | None:
        """Return the error of a failed condition, or None if the batch was applied. The caller holds _lock."""
        write_id = self._writer.new_fields()[WRITE]
        patch = [{"op": "set", "path": "/" + WRITE, "value": write_id}]
        batch = [("patch", (self._id, patch), {"filter_predicate": self._batch_condition()}), *operations]

        def send(**options: Any) -> None:
            # The SDK removes the conditions from the operations that it is given.
            self._container.execute_item_batch(copy.deepcopy(batch), self.partition, **options)

        def was_applied() -> bool:
            return bool(read(self._container, self._id, self.partition).get(WRITE) == write_id)

        conflict = write(f"the batch in partition {self.partition!r}", send, was_applied)
        if conflict is None:
            self._last_write = write_id

        return conflict

    def _batch_condition(self) -> str:
        has_token = f"FROM c WHERE c.{TOKEN} = {self._writer.token}"
        if self._last_write is None:
            return f"{has_token} AND NOT IS_DEFINED(c.{WRITE})"

        if not re.fullmatch("[A-Za-z0-9-]*", self._last_write):  # it becomes part of a query
            raise Error(f"{self._id!r} has the invalid {WRITE} {self._last_write!r:.40}: set it to a random ID")

        return f"{has_token} AND c.{WRITE} = '{self._last_write}'"


class RequestCounter:
    """Counts the requests of one write that may take effect, including those that the SDK repeats by itself."""

    def __init__(self) -> None:
        self.unanswered = 0

    def options(self) -> Json:
        """Return the arguments for an SDK call. They disable the one layer of retries that skips the hooks."""
        hooks = {"raw_request_hook": self._on_request, "raw_response_hook": self._on_response}
        return hooks | {"retry_connect": 0, "retry_read": 0}

    def _on_request(self, request: Any) -> None:
        if is_document_request(request.http_request):
            self.unanswered += 1

    def _on_response(self, response: Any) -> None:
        code = response.http_response.status_code
        is_rejection = code == 207 or 400 <= code < 500 and code not in (408, 410)
        if is_rejection and is_document_request(response.http_request):
            self.unanswered -= 1


def is_document_request(request: Any) -> bool:
    return "x-ms-documentdb-partitionkey" in request.headers


def write(description: str, send: Callable[..., None], was_applied: Callable[[], bool]) -> Exception | None:
    """Send a conditional write until it has an outcome. Return None if it was applied, or its condition's error.

    Every copy has the same condition, so at most one takes effect. was_applied looks for its write ID.
    """
    requests = RequestCounter()

    for _ in attempts():
        unanswered_before = requests.unanswered
        try:
            send(**requests.options())
            return None
        except Exception as err:
            failure = err

        is_lost = status(failure) is None and requests.unanswered > unanswered_before
        if not is_lost and status(failure) not in TRANSIENT:
            break

    if not requests.unanswered:
        if status(failure) in CONFLICTS:
            return failure
        raise failure

    try:
        if was_applied():
            return None
    except Exception as err:
        raise unknown_outcome(description) from err

    raise unknown_outcome(description) from failure


def read(container: Any, id: str, partition: str) -> Json:
    """Return a stored document, which is empty if it is missing."""
    try:
        return dict(container.read_item(id, partition))
    except Exception as err:
        # A substatus means a lagging replica or a missing container instead.
        if status(err) == 404 and not getattr(err, "sub_status", None):
            return {}
        raise


def status(err: Exception) -> int | None:
    return getattr(err, "status_code", None)


def partition_path(container: Any) -> list[str]:
    """Return the names in a container's partition key path. Reject a container that cannot be guarded."""
    if not hasattr(container, "execute_item_batch") or inspect.iscoroutinefunction(container.read):
        raise TypeError(
            f"cannot guard this {type(container).__name__}: "
            "pass a synchronous ContainerProxy of azure-cosmos 4.6 or later"
        )

    if len(container.client_connection.GetDatabaseAccount().WritableLocations) > 1:
        raise ValueError("the account has several write regions, but conditions are checked in one: use only one")

    properties = container.read()
    paths: list[str] = properties["partitionKey"]["paths"]
    if len(paths) != 1 or '"' in paths[0]:
        raise ValueError(f"container {container.id!r} is partitioned by {paths}: use one path without quoted names")

    has_unique_keys = (properties.get("uniqueKeyPolicy") or {}).get("uniqueKeys")
    if has_unique_keys and paths != ["/id"]:
        raise ValueError(f"fences and tombstones would violate the unique keys of {container.id!r}: remove them")

    return paths[0].removeprefix("/").split("/")


def check_id(id: object) -> None:
    """Reject what cannot be an ID. Storing it under another ID would hide its token from other programs."""
    if not isinstance(id, str):
        raise TypeError(f"id must be a str, not {type(id).__name__}")

    if id in ("", ".", "..") or id.endswith(" ") or re.search(r"[/\\?#\x00-\x1f\x7f-\x9f]", id):
        raise ValueError(f"invalid ID {id!r}: want one without / \\ ? #, control characters or a trailing space")


def set_field(document: Json, path: list[str], value: str) -> None:
    """Set a nested field, unless it has another value."""
    for name in path[:-1]:
        document = document.setdefault(name, {})

    found = document.setdefault(path[-1], value)
    if found != value:
        raise ValueError(f"the document's {'/'.join(path)} is {found!r}: make it {value!r}, or leave it out")
