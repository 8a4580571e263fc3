import base64
import functools
import secrets
import threading
import time
import urllib.parse
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal, Protocol, get_args

from ._errors import Error, LeaseLost, StateLost, Unavailable
from ._request import Json
from ._threads import TICK, now
from ._transport import log

Confirm = Literal["two-sites", "local", "all"]
Merge = Callable[[bytes, bytes], bytes]

# The Go client stores topic positions in a line before the value.
HEADER = b"coordd-positions/"


class HeldLease(Protocol):
    """What a checkpoint needs from its lease."""

    name: str
    token: int

    def check(self) -> None: ...
    def _proof(self, key: str) -> Json: ...
    def _call(self, path: str, body: Json | None, purpose: str, timeout: float | None = None) -> Json: ...


@dataclass(frozen=True)
class Version:
    """One of a checkpoint's conflicting values."""

    data: bytes | None  # None for a deletion
    token: int
    site: str  # of the member that accepted it


class Checkpoint:
    """A job's saved progress, from Lease.checkpoint. It is safe for concurrent use."""

    def __init__(
        self,
        lease: HeldLease,
        key: str,
        confirm: Confirm | None,
        accept_loss: bool,
        merge: Merge | None,
        timeout: float,
    ) -> None:
        self._lease, self._key = lease, key
        self._confirm = encode_confirm(confirm)
        self._writer = secrets.token_hex(16)
        self._no_arbiter = False  # guarded by _lock
        found = self._read(accept_loss, now() + timeout)
        winner = found["winner"]
        self._lock = threading.Lock()  # guards the fields below; held during a write
        self._context, self._n = found["context"], int(found["n"])
        self._read_token = int(winner["token"]) if winner else 0
        self._one_site = False

        versions = latest_per_writer([winner, *found["others"]] if winner else [])
        self._conflicts = versions if len(versions) > 1 else ()
        self._data = versions[0].data if versions else None
        self._merged_dots = [version["dot"] for version in found["others"]] if merge else []
        if merge and self._data is not None:
            self._data = functools.reduce(merge, (v.data for v in versions if v.data is not None))

    @property
    def conflicts(self) -> tuple[Version, ...]:
        """The conflicting versions that were read, winner first. Empty if none were, or once a merge is saved."""
        return self._conflicts

    @property
    def data(self) -> bytes | None:
        """The value last read or written. None if it was never saved, or was deleted."""
        return self._data

    def put(self, data: bytes) -> None:
        """Replace the value with up to 1 MiB, and wait for the confirmation.

        Raises LeaseLost or Unavailable. In both cases the value may have been stored.
        """
        if not isinstance(data, bytes):
            raise TypeError(f"data must be bytes, not {type(data).__name__}")
        value = HEADER + b"1 {}\n" + data if data.startswith(HEADER) else data
        self._write({"data": base64.b64encode(value).decode()}, bytes(data))

    def delete(self) -> None:
        """Remove the value. It raises the same exceptions as put."""
        self._write({"delete": True}, None)

    def _read(self, accept_loss: bool, deadline: float) -> Json:
        query = {"lease": self._lease.name, "key": self._key, "complete": "true"}
        path = "/v1/checkpoint?" + urllib.parse.urlencode(query)
        missing = None
        while now() < deadline:
            try:
                found = self._lease._call(path, None, f"read checkpoint {self._key!r}", deadline - now())
            except Unavailable:
                if missing is None:
                    raise
                break
            if found.get("lost"):
                message = f"checkpoint {self._key!r} of {self._lease.name!r} may have been lost"
                if not accept_loss:
                    raise StateLost(f"{message}: pass accept_loss=True to use what is left")
                log.warning("%s", message)
            if found["complete"] or found.get("lost"):
                return dict(found["checkpoint"])
            missing = found["missing"]
            time.sleep(TICK)
        message = f"cannot read checkpoint {self._key!r} completely: missing members {missing}"
        raise Unavailable(message, "INCOMPLETE", {"missing": missing})

    def _write(self, change: Json, data: bytes | None) -> None:
        self._lease.check()  # before the lock, which a forked child may find held
        with self._lock:
            self._n += 1
            body = self._lease._proof(self._key) | change
            body |= {"writer": self._writer, "n": self._n, "confirm": self._confirm}
            body |= {"context": self._context, "read_token": self._read_token}
            receipt = self._lease._call("/v1/checkpoint/put", body, f"save checkpoint {self._key!r}")["receipt"]
            self._context, self._read_token = receipt["context"], self._lease.token
            one_site = receipt["confirmed"] == "CONFIRMATION_ONE_SITE"
            if one_site and not self._one_site:
                log.warning("checkpoint %r is saved at one site only", self._key)
            self._data, self._one_site = data, one_site
            self._note_arbiter(receipt)

            if self._merged_dots:
                self._drop_merged()

    def _drop_merged(self) -> None:
        """Remove the versions that a saved merge includes. The caller holds _lock.

        Merging them again is harmless, so this tries once, and does not wait for another site.
        """
        body = self._lease._proof(self._key) | {"drop": self._merged_dots, "confirm": encode_confirm("local")}
        self._merged_dots = []
        self._conflicts = ()

        try:
            self._lease._call("/v1/checkpoint/resolve", body, f"resolve checkpoint {self._key!r}")
        except LeaseLost:
            raise
        except Error as err:
            log.warning("checkpoint %r is saved, but its merged versions may still be listed: %s", self._key, err)

    def _note_arbiter(self, response: Json) -> None:
        before, self._no_arbiter = self._no_arbiter, "the arbiter" in response.get("missing", [])
        if self._no_arbiter and not before:
            log.warning("the arbiter does not respond, so a loss of %r would go undetected", self._key)


def encode_confirm(confirm: Confirm | None) -> str:
    if confirm is not None and confirm not in get_args(Confirm):
        raise ValueError(f"invalid confirm {confirm!r}: want two-sites, local or all")
    return "CONFIRMATION_" + (confirm or "unspecified").upper().replace("-", "_")


def latest_per_writer(ranked: list[Json]) -> tuple[Version, ...]:
    """Decode versions, which come highest first. A writer's lower ones are retries, not conflicts."""
    latest: dict[str, Version] = {}
    for version in ranked:
        data = None if version["deleted"] else decode(version["data"])
        latest.setdefault(version["writer"], Version(data, int(version["token"]), version["site"]))
    return tuple(latest.values())


def decode(text: str) -> bytes:
    value = base64.b64decode(text)
    if not value.startswith(HEADER):
        return value
    line, newline, data = value.partition(b"\n")
    if not newline or not line.startswith(HEADER + b"1 {"):
        raise Error(f"the checkpoint has an unsupported header: {line[:60]!r}")
    return data
