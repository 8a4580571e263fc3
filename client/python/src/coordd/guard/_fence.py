"""What all guards share: the token, the stored fields, and the limits of retries."""

import os
import random
import secrets
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

from .._errors import Error, LeaseLost
from .._lease import Lease
from .._threads import now

MAX_TOKEN = 2**53 - 1

TOKEN = "last_fencing_token"
SCOPE = "last_fencing_scope"
WRITE = "last_fencing_write"
DELETED = "last_fencing_deleted"
GUARD_FIELDS = TOKEN, SCOPE, WRITE, DELETED

RETRY_TIMEOUT = 30.0  # seconds for which conflicts, throttling and lost responses are retried
MIN_DELAY, MAX_DELAY = 0.004, 0.5  # seconds between two attempts


@dataclass(frozen=True)
class Fence:
    """A lease's name and fencing token, for a process that writes on behalf of the holder."""

    name: str
    token: int

    def __post_init__(self) -> None:
        if not isinstance(self.name, str) or not self.name:
            raise ValueError(f"invalid lease name {self.name!r}: want a str that is not empty")

        if type(self.token) is not int or not 1 <= self.token <= MAX_TOKEN:
            raise ValueError(f"invalid token {self.token!r}: want an int from 1 to {MAX_TOKEN}")


class Writer:
    """The lease on whose behalf a guard writes."""

    def __init__(self, lease: Lease | Fence | None) -> None:
        if lease is None:
            lease = fence_from_environment()

        if not isinstance(lease, (Lease, Fence)):
            raise TypeError(f"lease must be a Lease, such as run.lease, or a Fence, not {type(lease).__name__}")

        self._lease = lease
        self.name = lease.name
        self.token = lease.token

    def check(self) -> None:
        """Raise LeaseLost if this process knows that the lease has ended. Safety does not depend on it."""
        if isinstance(self._lease, Lease):
            self._lease.check()

    def new_fields(self, write_prefix: str = "") -> dict[str, Any]:
        """Return the fields that mark one write."""
        return {TOKEN: self.token, SCOPE: self.name, WRITE: write_prefix + secrets.token_hex(16)}

    def verify(self, key: str, stored: Mapping[str, Any]) -> int:
        """Return the token in a stored item, or 0. Raise an error unless this writer may replace the item."""
        scope = stored.get(SCOPE)
        if scope and scope != self.name:
            raise Error(f"{key!r} is guarded by lease {scope!r}, not {self.name!r}: use one lease for it")

        token = stored.get(TOKEN)
        if token is None:
            return 0

        is_number = type(token) in (int, float, Decimal)
        if not is_number or not 1 <= token <= MAX_TOKEN or token % 1:
            raise Error(f"{key!r} has the invalid {TOKEN} {token!r:.40}: repair it as in docs/reference/guards.md")

        if token > self.token:
            raise self.stale(token)

        return int(token)

    def stale(self, seen: object) -> LeaseLost:
        return LeaseLost(f"the store rejected stale token {self.token} of lease {self.name!r}: it has seen {seen}")

    def fence_lost(self) -> Error:
        return Error(
            f"the store has lost the claim of token {self.token} of lease {self.name!r}: "
            "stop the workers, and repair the fence as in docs/reference/guards.md"
        )


def fence_from_environment() -> Fence:
    name = os.environ.get("COORDD_LEASE")
    token = os.environ.get("COORDD_FENCING_TOKEN")
    if not name or not token:
        raise ValueError(
            "COORDD_LEASE or COORDD_FENCING_TOKEN is not set: pass a lease, or start this program with coordd run"
        )

    if not token.isdecimal():
        raise ValueError(f"invalid COORDD_FENCING_TOKEN {token!r}: want a decimal number")

    return Fence(name, int(token))


def attempts() -> Iterator[None]:
    """Yield for a first attempt, and then for RETRY_TIMEOUT, with exponential backoff and jitter."""
    yield

    deadline = now() + RETRY_TIMEOUT
    delay = MIN_DELAY
    while now() < deadline:
        time.sleep(random.uniform(0, delay))
        delay = min(2 * delay, MAX_DELAY)
        yield


def busy(action: str) -> Error:
    return Error(f"cannot {action} within {RETRY_TIMEOUT:g} s, because the store is busy: use less concurrency")


def without(item: Mapping[str, Any], *fields: str) -> dict[str, Any]:
    return {name: value for name, value in item.items() if name not in fields}
