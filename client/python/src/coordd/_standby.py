"""A holder's second connection, which leads to another site."""

import contextlib
import functools
import logging
import os
import random
import socket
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
        self._closed = False

    def request(self) -> Request | None:
        """Return a request that can only use the standby connection, if there is one."""
        for conn in list(self._idle):
            conn.skip_once = False
            return Request(conn.member, self._credentials, self._idle, may_connect=False)
        return None

    def first_member(self) -> Member | None:
        """Return the member to ask first, or None without a standby. It replaces a closed primary connection."""
        for conn in list(self._idle):
            for primary in self._primary[::-1]:
                if primary.is_open():
                    return primary.member
            if conn.is_open():
                conn.was_standby = True
                self.promote()
                return conn.member
        return None

    def promote(self) -> None:
        """Make the standby the holder's only connection."""
        with contextlib.suppress(IndexError):
            conn = self._idle.pop()
            conn.skip_once = False
            close_all(self._primary)
            self._primary.append(conn)
            self._check_at = now() + REPLACE_AFTER

    def due_check(self, members: list[Member], sites: dict[str, str]) -> Callable[[], None] | None:
        """Return a check for another thread, if one is due. sites has the reachable members by name."""
        primary = next(reversed(self._primary), None)
        if not primary or primary.node not in sites:
            return None
        rotated = any(conn.context is not primary.context for conn in list(self._idle))
        if now() < self._check_at and not rotated:
            return None
        self._check_at = now() + CHECK_EVERY
        others = sites.keys() - {primary.node}
        suitable = {node for node in others if sites[node] != sites[primary.node]} or others
        return functools.partial(self._check, members, primary.member, suitable) if suitable else None

    def close(self) -> None:
        self._closed = True
        close_all(self._idle)

    def _check(self, members: list[Member], primary: Member, suitable: set[str]) -> None:
        if request := self.request():
            failed = isinstance(request.send("/healthz", None, CHECK_TIMEOUT), Error)
            if not failed and request.connection and request.connection.node in suitable:
                return
            close_all(self._idle)
            if failed and request.connection:  # there is none if the certificate has changed
                self._check_at = now() + REPLACE_AFTER
                return
        if self._connect(members, primary, suitable):
            self._failed_checks = 0
        else:
            self._failed_checks += 1
            if self._failed_checks == MAX_FAILED_CHECKS and not primary.listed and has_spare_files():
                logging.getLogger("coordd").warning(
                    "no standby connection, so leases can end if this member or its site goes silent: "
                    "turn off the load balancer's session affinity, or add an address at another site"
                )
            if self._failed_checks >= MAX_FAILED_CHECKS:
                self._check_at = now() + RETRY_AFTER

    def _connect(self, members: list[Member], primary: Member, suitable: set[str]) -> bool:
        balancers = [m for m in members if not m.listed and m is not primary]
        random.shuffle(balancers)
        candidates = [m for m in members if m.listed and m.node in suitable] + balancers
        for member in (candidates + ([] if primary.listed else [primary] * MAX_DIALS))[:MAX_DIALS]:
            if self._closed or not has_spare_files():
                break
            opened: list[Connection] = []
            # Unlike a health check, this request authenticates the connection and names its member.
            Request(member, self._credentials, opened).send("/v1/status", None, CHECK_TIMEOUT)
            if opened and opened[0].node in suitable and not self._closed:
                self._idle.append(opened.pop())
                return True
            close_all(opened)
        return False


def has_spare_files() -> bool:
    """Report whether a standby leaves enough descriptors. The system gives a socket the lowest free one."""
    with contextlib.suppress(OSError), socket.socket() as sock:
        return sys.platform == "win32" or sock.fileno() < os.sysconf("SC_OPEN_MAX") // 4
    return False
