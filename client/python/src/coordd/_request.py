"""One HTTP request to one member."""

import contextlib
import errno
import http.client
import json
import os
import selectors
import socket
import ssl
import urllib.parse
from collections.abc import Iterator
from typing import Any

from ._errors import AccessDenied, Error, Held, LeaseLost, Paused, Unavailable
from ._threads import now
from ._tls import Credentials, handshake

Json = dict[str, Any]
IdleSelector = getattr(selectors, "PollSelector", selectors.SelectSelector)  # these need no descriptor

CLUSTER_HEADER = "Coordd-Cluster-Id"
SUBSCRIBE_PATH = "/v1/subscribe"  # its response is a stream of JSON lines
CHECK_FILES_EVERY = 5.0  # seconds between a stream's checks of the TLS files
MAX_RESPONSE_BYTES = 128 << 20  # 64 conflicting checkpoint versions in base64
SLOW_HANDSHAKE = 1.0  # seconds that show an overloaded member

ERRORS: dict[str, type[Error]] = {
    "HELD": Held,
    "NOT_HELD": LeaseLost,
    "STALE": LeaseLost,
    "PAUSED": Paused,
    "UNAUTHENTICATED": AccessDenied,
    "PERMISSION_DENIED": AccessDenied,
    "WRONG_CLUSTER": Unavailable,
}


class ClusterPin:
    """The only cluster that a client uses. Members of any other reject a request that has these headers."""

    def __init__(self, cluster: str = "") -> None:
        self.headers = {CLUSTER_HEADER: cluster} if cluster else {}
        self.is_chosen = bool(cluster)

    def accept(self, cluster: str) -> bool:
        """Pin cluster unless one is pinned, and report whether they match. Older members name none."""
        return not cluster or self.headers.setdefault(CLUSTER_HEADER, cluster) == cluster  # atomic without a lock


class Member:
    """The address of a JSON API. Threads replace its fields whole, so it needs no lock."""

    def __init__(self, address: str, tls: bool, cluster: str = "", pin: ClusterPin | None = None) -> None:
        """address is the API's URL or the member's --listen address."""
        url = urllib.parse.urlsplit(address if "://" in address else f"//{address}")
        if url.scheme == "http" and tls:
            raise ValueError(f"refusing to use credentials with {address}: use https://")
        if url.scheme == "https" and not tls:
            raise ValueError(f"{address} needs ca, and either cert and key or auth_token_file")
        port = url.port or {"http": 80, "https": 443}.get(url.scheme)
        extra = url.path.strip("/") or url.query or url.username
        if url.scheme not in ("", "http", "https") or not url.hostname or not port or extra:
            raise ValueError(f"invalid address {address!r}: want HOST:PORT or https://HOST:PORT")
        self.host, self.port = url.hostname, port if url.scheme else port + 1
        self._listen_address = "" if url.scheme else address
        self.pin = pin or ClusterPin()
        self.cluster = cluster  # set if it was discovered; every connection must then verify it
        self.listed = bool(cluster)  # the cluster lists this address, so it is not a load balancer
        self.node = ""  # its name, if it is listed
        self.has_served = False  # a call has succeeded there
        self._ips: list[str] = []  # from the last lookup, in the order in which to try them
        self._resolving = 0  # the ID of the process during a lookup

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"

    def describe(self) -> str:
        """Name it in an error, where a port that the user did not configure needs an explanation."""
        return f"{self} (the HTTP port of {self._listen_address})" if self._listen_address else str(self)

    def connect(self, timeout: float) -> socket.socket:
        self._resolve()
        error = OSError("the name has no address")
        for ip in self._ips:
            others = [other for other in self._ips if other != ip]
            self._ips = [*others, ip]  # if it is silent, the next request starts with another
            try:
                sock = socket.create_connection((ip, self.port), timeout)
            except OSError as err:
                error = err
            else:
                self._ips = [ip, *others]
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                return sock
        raise error

    def _resolve(self) -> None:
        """Look up the host. Keep the last addresses if that fails, or an earlier lookup hangs."""
        if self._ips and self._resolving == os.getpid():
            return
        self._resolving = os.getpid()
        try:
            found = socket.getaddrinfo(self.host, self.port, type=socket.SOCK_STREAM)
            ips = [str(entry[4][0]) for entry in found]
            self._ips = [ip for ip in dict.fromkeys(self._ips + ips) if ip in ips]
        except OSError:
            if not self._ips:
                raise
        finally:
            self._resolving = 0


class Connection(http.client.HTTPConnection):
    def __init__(self, member: Member, context: ssl.SSLContext | None) -> None:
        super().__init__(member.host, member.port)
        self.member, self.context = member, context
        self.auto_open = 0  # it would reconnect without TLS
        self.node = ""  # the name of the member that responds
        self.cluster = ""  # the ID of that member's cluster
        self.was_standby = False  # until its next response; its site may have been silent for a while
        self.skip_once = False  # it is idle only in case the next connection leads to a silent site
        self.last_read: float | None = None  # when the member last sent a response, or a part of its handshake
        self.expects_delay = False  # the handshake is queued or was slow, or the last response was GRACE

    def record_queued(self) -> None:
        self.last_read, self.expects_delay = now(), True

    def is_open(self) -> bool:
        """Report whether the other side has left this idle connection open."""
        try:
            with IdleSelector() as selector:
                selector.register(self.sock, selectors.EVENT_READ)
                return not selector.select(0)
        except (OSError, ValueError):  # another thread has closed it
            return False

    def __del__(self) -> None:
        self.close()  # a late request may have left it in the list of a lease that has ended


class Request:
    """One HTTP request on its own connection, so that nothing else can delay it.

    If idle is a list, the request may take its connection from there, and leaves it there. While
    requests fail, the list keeps a connection to each member, so that retries need no handshakes.
    """

    def __init__(
        self,
        member: Member,
        credentials: Credentials | None,
        idle: list[Connection] | None = None,
        may_connect: bool = True,
    ) -> None:
        self._may_connect = may_connect
        self.member, self._credentials, self._idle = member, credentials, idle
        self.sent = now()
        self.connected = self.tls_failed = self.too_busy = self.no_descriptor = False
        self.connection: Connection | None = None  # the latest that it used
        self._socket: socket.socket | None = None
        self._canceled = False
        self._begun: Connection | None = None  # send reads its response
        self._stream: http.client.HTTPResponse | None = None  # read_stream reads the rest of it

    def cancel(self) -> None:
        self._canceled = True
        if sock := self._socket:
            with contextlib.suppress(OSError, ValueError):
                socket.socket.shutdown(sock, socket.SHUT_RDWR)  # below TLS, which is in use

    def handshake_silence(self) -> float:
        """Return for how long a load balancer has left the TLS handshake unanswered, or 0."""
        conn = self.connection
        silent = conn and conn.context and conn.last_read is None and self.connected and not self.member.listed
        return now() - self.sent if silent else 0

    def exchange_quickly(self, path: str, body: bytes | None, timeout: float) -> Json | Error | None:
        """Try an idle connection, and wait about timeout. After None, send continues the request.

        A usual renewal thus needs no thread, which would add half to its cost.
        """
        conn = None
        try:
            if not (conn := self._take_idle(self._credentials.context() if self._credentials else None)):
                return None
            conn.sock.settimeout(timeout)
            self._write(conn, path, body)
            self._begun, self.connection, self.connected = conn, conn, True
            try:
                socket.socket.recv(conn.sock, 1, socket.MSG_PEEK)  # below TLS
            except TimeoutError:
                return None
            return self._decode(*self._exchange_on(conn, path, body, timeout, False))
        except Exception:  # a new connection may work
            if conn:
                conn.close()
            self._begun, self.connected = None, False
            return None

    def send(self, path: str, body: bytes | None, timeout: float, wait: bool = False) -> Json | Error:
        """timeout limits each step. With wait, only cancel ends the wait for the response."""
        try:
            status, text = self._exchange(path, body, timeout, wait)
        except Exception as err:  # also MemoryError, or a failed import without free descriptors
            if isinstance(err, ssl.SSLError) and getattr(err, "reason", "") == "TLSV1_ALERT_USER_CANCELLED":
                self.too_busy = True
                return Unavailable(f"{self.member.describe()} is too busy for new clients", "EXHAUSTED")
            self.no_descriptor = isinstance(err, OSError) and err.errno in (errno.EMFILE, errno.ENFILE)
            closed = (ssl.SSLEOFError, ssl.SSLZeroReturnError, ssl.SSLSyscallError)
            self.tls_failed = isinstance(err, ssl.SSLError) and not isinstance(err, closed)
            return Unavailable(f"{self.member.describe()}: {str(err) or repr(err)}")
        return self._decode(status, text)

    def read_stream(self, timeout: float) -> Iterator[Json]:
        """Yield a stream's lines after the first, until it ends, breaks or is silent for timeout.

        It also ends when the TLS files change, because members count the connection's certificate as in use.
        """
        assert self._stream and self._socket and self.connection
        broken = contextlib.suppress(OSError, ValueError, http.client.HTTPException)
        with contextlib.closing(self.connection), self._stream, broken:
            self._socket.settimeout(timeout)
            check_at = now() + CHECK_FILES_EVERY
            while line := self._stream.readline(MAX_RESPONSE_BYTES):
                yield json.loads(line)
                if self._credentials and now() >= check_at:
                    check_at = now() + CHECK_FILES_EVERY
                    self._credentials.refresh()
                    if self._credentials.context() is not self.connection.context:
                        return

    def _decode(self, status: int, text: bytes) -> Json | Error:
        try:
            result: Json = {**json.loads(text)}
            if status == 200:
                return result
            error = result["error"]
            kind = ERRORS.get(error["code"], Unavailable if status >= 429 else Error)
            failure = kind(error["message"], error["code"], error.get("details"))
            failure.cause, failure.next_step = error.get("cause", ""), error.get("next_step", "")
            return failure
        except (ValueError, LookupError, TypeError):  # from a proxy, or from Go's TLS listener
            self.tls_failed = status == 400 and not self._credentials  # plaintext at a TLS port
            return Unavailable(f"{self.member.describe()}: HTTP {status}: {text[:200].decode(errors='replace')!r}")

    def _exchange(self, path: str, body: bytes | None, timeout: float, wait: bool) -> tuple[int, bytes]:
        if self._credentials and not self._begun:  # exchange_quickly has no thread that could wait for a file
            self._credentials.refresh()
        context = self._credentials.context() if self._credentials else None
        if conn := self._begun or self._take_idle(context):
            self.connected = True
            try:
                return self._exchange_on(conn, path, body, timeout, wait)
            except (ConnectionError, ssl.SSLEOFError):
                # A member that has just restarted is the best choice during a rolling restart.
                if self._canceled:
                    raise
                self.connected = False
        if not self._may_connect:
            raise ConnectionError("the standby connection is closed")
        for skipped in list(self._idle or []):
            skipped.skip_once &= skipped.member is not self.member
        return self._exchange_on(Connection(self.member, context), path, body, timeout, wait)

    def _exchange_on(
        self, conn: Connection, path: str, body: bytes | None, timeout: float, wait: bool
    ) -> tuple[int, bytes]:
        self.connection = conn
        try:
            if not conn.sock:
                self._open(conn, timeout)
            conn.sock.settimeout(None if wait else timeout)
            response = self._round_trip(conn, path, body)
        except BaseException:
            conn.close()
            raise
        if self._stream:
            return response

        self._socket = None
        code = "" if response[0] == 200 else getattr(self._decode(*response), "code", "")
        grace = code == "GRACE"
        conn.last_read, conn.expects_delay, conn.was_standby = now(), grace, False
        # Behind a load balancer, a new connection may reach a member that serves. GRACE comes from one.
        conn.skip_once = (response[0] >= 500 and not grace or code == "WRONG_CLUSTER") and not self.member.listed
        if self._idle is None or not conn.sock:
            conn.close()
        else:
            for other in list(self._idle):
                if response[0] == 200 or not other.member.listed or other.member is self.member:
                    with contextlib.suppress(ValueError):  # another request has taken it
                        self._idle.remove(other)
                        other.close()
            self._idle.append(conn)
        return response

    def _take_idle(self, context: ssl.SSLContext | None) -> Connection | None:
        idle = self._idle or []
        for conn in list(idle):
            if conn.member is self.member and conn.context is context and not conn.skip_once:
                with contextlib.suppress(ValueError):  # another request has taken it
                    idle.remove(conn)
                    return conn
        return None

    def _open(self, conn: Connection, timeout: float) -> None:
        conn.sock = self.member.connect(timeout)
        self.connected = True
        if conn.context and self._credentials:
            context = self._credentials.for_handshake(conn.context)
            conn.sock = handshake(context, conn.sock, self.member.host, conn.record_queued)
            conn.last_read, conn.expects_delay = now(), now() > self.sent + SLOW_HANDSHAKE
        if self.member.cluster:
            status, text = self._round_trip(conn, "/v1/status", None)
            if status != 200 or json.loads(text)["cluster"]["cluster"] != self.member.cluster:
                raise ConnectionError("it is not a member of this cluster")

    def _round_trip(self, conn: Connection, path: str, body: bytes | None) -> tuple[int, bytes]:
        if conn is not self._begun:
            self._write(conn, path, body)

        response = conn.getresponse()
        conn.node = response.getheader("Coordd-Member", conn.node)
        conn.cluster = response.getheader(CLUSTER_HEADER, conn.cluster)
        if path.startswith(SUBSCRIBE_PATH) and response.status == 200:
            self._stream = response
            return response.status, response.readline(MAX_RESPONSE_BYTES)

        with response:
            if self._credentials and path in ("/v1/acquire", "/v1/renew") and response.status == 200:
                self._credentials.use_ticket(response.getheader("Coordd-Reconnect-Ticket", ""))
            return response.status, response.read(MAX_RESPONSE_BYTES)

    def _write(self, conn: Connection, path: str, body: bytes | None) -> None:
        self._socket = conn.sock
        if self._canceled:
            raise ConnectionAbortedError("canceled")
        headers = {"Content-Type": "application/json"}
        if path in ("/v1/renew", "/v1/reclaim"):
            headers["Prefer"] = "wait=30"  # it stays open, so it may wait to share a write at a congested arbiter
        headers |= self.member.pin.headers
        headers |= self._credentials.headers() if self._credentials else {}
        try:
            conn.request("GET" if body is None else "POST", path, body, headers)
        except (ConnectionError, ssl.SSLEOFError):
            conn.sock.recv(1)  # raises the alert of a member that has rejected the certificate
            raise


def close_all(idle: list[Connection]) -> None:
    with contextlib.suppress(IndexError):
        while True:
            idle.pop().close()
