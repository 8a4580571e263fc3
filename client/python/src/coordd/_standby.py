"""A holder's second connection, which leads to another site."""

import contextlib
import functools
import math
import os
import random
import sys
from collections.abc import Callable

from ._errors import Error
from ._request import Connection, Member, Request, close_all
from ._threads import now
from ._tls import Credentials

CHECK_EVERY = 30.0  # load balancers close idle connections after 50 s or more
CHECK_TIMEOUT = 3.0
REPLACE_AFTER = 60.0  # so a rolling restart does not cost handshakes at every step
MAX_DIALS = 3  # per check; that gets past two members that a load balancer picks in turn
MAX_FAILED_CHECKS, RETRY_AFTER = 10, 600.0  # the addresses then probably lead to one site only


class Standby:
    """Lets a holder leave a failed member without a handshake, and without luck at a load balancer.

    The renewal thread calls all methods but _check. A thread owns a connection that it has taken from a list.
    """

    def __init__(self, primary: list[Connection], credentials: Credentials | None) -> None:
        """primary is the holder's list of idle connections."""
        self._primary, self._credentials = primary, credentials
        self._idle: list[Connection] = []  # at most one
        self._check_at, self._failed_checks = 0.0, 0
        self._was_connected = False

    def request(self) -> Request | None:
        """Return a request that can only use the standby connection, if there is one."""
        for conn in list(self._idle):
            conn.skip_once = False
            return Request(conn.member, self._credentials, self._idle, may_connect=False)
        return None

    def replace_closed(self, preferred: Member) -> Member:
        """Promote the standby if that saves a handshake, and return the member to ask first."""
        for conn in list(self._idle):
            connected = [other.member for other in list(self._primary) if other.is_open()]
            if preferred not in connected and (conn.member is preferred or not connected) and conn.is_open():
                self.promote()
                return conn.member
        return preferred

    def promote(self) -> None:
        """Make the standby the holder's only connection."""
        with contextlib.suppress(IndexError):
            conn = self._idle.pop()
            conn.skip_once = False
            close_all(self._primary)
            self._primary.append(conn)

    def due_check(self, members: list[Member], sites: dict[str, str]) -> Callable[[], None] | None:
        """Return a check for another thread, if one is due. sites has the reachable members by name."""
        primary = next(reversed(self._primary), None)
        if now() < self._check_at or not primary or primary.node not in sites or not has_spare_files(primary):
            return None
        self._check_at = now() + CHECK_EVERY
        others = sites.keys() - {primary.node}
        suitable = {node for node in others if sites[node] != sites[primary.node]} or others
        return functools.partial(self._check, members, primary.member, suitable) if suitable else None

    def close(self) -> None:
        self._check_at = math.inf
        close_all(self._idle)

    def _check(self, members: list[Member], primary: Member, suitable: set[str]) -> None:
        if request := self.request():
            alive = not isinstance(request.send("/healthz", None, CHECK_TIMEOUT), Error)
            if alive and request.connection and request.connection.node in suitable:
                return
        close_all(self._idle)
        if self._was_connected:
            self._was_connected, self._check_at = False, now() + REPLACE_AFTER
        elif self._connect(members, primary, suitable):
            self._was_connected, self._failed_checks = True, 0
        else:
            self._failed_checks += 1
            if self._failed_checks >= MAX_FAILED_CHECKS:
                self._check_at = now() + RETRY_AFTER

    def _connect(self, members: list[Member], primary: Member, suitable: set[str]) -> bool:
        balancers = [m for m in members if not m.listed and m is not primary]
        random.shuffle(balancers)
        candidates = [m for m in members if m.listed and m.node in suitable] + balancers
        for member in (candidates + ([] if primary.listed else [primary] * MAX_DIALS))[:MAX_DIALS]:
            opened: list[Connection] = []
            # Unlike a health check, this request authenticates the connection and names its member.
            Request(member, self._credentials, opened).send("/v1/status", None, CHECK_TIMEOUT)
            if opened and opened[0].node in suitable and self._check_at < math.inf:
                self._idle.append(opened.pop())
                return True
            close_all(opened)
        return False


def has_spare_files(conn: Connection) -> bool:
    """Report whether a standby leaves enough descriptors. The system gives a socket the lowest free one."""
    sock = conn.sock
    return bool(sock) and (sys.platform == "win32" or sock.fileno() < os.sysconf("SC_OPEN_MAX") // 4)
