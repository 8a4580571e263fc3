"""The check for addresses that lead to two clusters, as in transport/check_addrs.go."""

import contextlib
import copy
import functools
import os
import re
import time
from collections.abc import Callable, Sequence

from ._errors import Error
from ._request import CLUSTER_HEADER, ClusterPin, Connection, Json, Member, Request
from ._threads import TICK, in_background
from ._tls import Credentials

CHECK_TIMEOUT = 1.0  # short, because a job waits for it while a site is silent
RECHECK_AFTER = 60.0  # the least time before a silent address is asked again
FORGET_AFTER = 300.0  # outlasts an election or a restart of the other cluster
STATUS_TIMEOUT = 3.0  # a timeout closes the borrowed connection


def has_leader(status: Json) -> bool:
    """Report whether a status shows a working cluster. A member that is left from a replaced one has a status too."""
    return any(status.get("cluster", {}).get(field) for field in ("leader", "serving"))


def job_cluster(addresses: Sequence[str]) -> str:
    """Return the cluster of an enclosing coordd run with the same addresses, as in internal/config/jobcluster."""
    cluster, _, own = os.environ.get("COORDD_JOB_CLUSTER", "").partition("@")
    is_same = len(addresses) > 1 and sorted(a.strip() for a in addresses) == sorted(own.split(","))
    return cluster if is_same and re.fullmatch("[0-9a-f]{32}", cluster) else ""


class AddressCheck:
    """Repeats until each address is known to be right. Threads change its fields atomically, so it needs no lock."""

    def __init__(self, members: Sequence[Member], credentials: Credentials | None, timeout: float) -> None:
        self._credentials, self._timeout = credentials, min(CHECK_TIMEOUT, timeout / 4)
        self._silent = set(members if len(members) > 1 else [])  # not known to lead to the client's cluster
        self._unchecked: set[Member] = set()  # those that acquires wait for
        self._due = self._error_ends = 0.0
        self._error = ""

    def run(self, served_by: Member, idle: list[Connection] | None, check: Callable[[], object]) -> None:
        """Raise if an address leads to another cluster than served_by. It may borrow a connection from idle."""
        deadline = time.monotonic() + self._timeout
        if (self._silent or self._error) and time.monotonic() >= self._due:
            self._due, self._unchecked = time.monotonic() + RECHECK_AFTER, set(self._silent)
            if time.monotonic() >= self._error_ends:
                self._error = ""
            in_background(functools.partial(self._start, served_by, idle), awaited=TICK)  # a credential file may hang
        while self._unchecked and not self._error and time.monotonic() < deadline:
            check()
            time.sleep(0.002)
        self._unchecked.clear()
        if self._error:
            raise Error(self._error, "INVALID")

    def _start(self, served_by: Member, idle: list[Connection] | None) -> None:
        members = list(self._unchecked)  # other threads change the set
        own = {str(served_by)} | {str(m) for m in members if m.listed}
        if any(str(m) not in own for m in members):  # this request spares the members a handshake each
            status = Request(served_by, self._credentials, idle).send("/v1/status", None, STATUS_TIMEOUT)
            for entry in [] if isinstance(status, Error) else status.get("cluster", {}).get("members", []):
                with contextlib.suppress(ValueError):  # it has no address yet
                    own.add(str(Member(entry["address"], self._credentials is not None)))
        cluster = served_by.pin.headers.get(CLUSTER_HEADER)
        for member in list(self._unchecked):
            if str(member) in own or not cluster:
                self._silent.discard(member)
                self._unchecked.discard(member)
            else:
                in_background(functools.partial(self._compare, member, served_by, cluster), awaited=TICK)

    def _compare(self, member: Member, served_by: Member, cluster: str) -> None:
        unpinned = copy.copy(member)
        unpinned.pin = ClusterPin()
        status = Request(unpinned, self._credentials).send("/v1/status", None, CHECK_TIMEOUT)
        other = status["cluster"]["cluster"] if not isinstance(status, Error) and has_leader(status) else None
        if other == cluster:
            self._silent.discard(member)
        elif other:
            self._error_ends = time.monotonic() + FORGET_AFTER
            self._error = (
                f"the addresses lead to two clusters ({cluster} at {served_by.describe()} and {other} at "
                f"{member.describe()}), so a job could run in each; list only one, or choose one with cluster_id"
            )
        self._unchecked.discard(member)
