"""TLS by the rules of the Go client (transport/keypair.go and transport/token.go)."""

import base64
import contextlib
import ipaddress
import os
import re
import socket
import ssl
import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

from ._threads import call_off_hub, now

PEM_CERTIFICATE = re.compile(rb"^-----BEGIN CERTIFICATE-----(.*?)^-----END CERTIFICATE-----", re.M | re.S)
EXTENDED_KEY_USAGE, SERVER_AUTH = bytes.fromhex("551d25"), bytes.fromhex("2b06010505070301")  # OIDs
MEMBER_URI = "coordd://member"
EPHEMERAL_HOST = "ephemeral.coordd.invalid"  # makes a member certificate valid at any address
TICKET = re.compile(r"coordd-ticket/[0-9a-f]{40}")
REFRESH_WAIT = 0.1
KEEP_TICKET = 1.0  # seconds after a response had it
NO_TICKET = "coordd-new"  # in its place, it lets a busy member refuse a client that holds no lease
# The second protocol asks a member to send QUEUED_ALERT while the handshake waits (internal/rpc/admission/handshake.go).
PROTOCOLS, QUEUED_ALERT = ["http/1.1", "coordd-queued"], bytes([21, 3, 3, 0, 2, 1, 112])
JWT = re.compile(rb"[\w-]+\.[\w-]+\.[\w-]*")


class Credentials:
    """TLS files. It follows their rotation, and keeps what it had while they are unusable.

    Only refresh reads them, so that a file system that hangs stops no more than one request.
    """

    def __init__(self, ca: str, cert: str, key: str, token_file: str) -> None:
        if token_file and (cert or key):
            raise ValueError("auth_token_file and cert or key are mutually exclusive: unset one")
        if not ca or not (token_file or cert and key):
            raise ValueError("TLS needs ca, and either cert and key or auth_token_file")
        if ".eyJ" in token_file and not os.path.isfile(token_file):  # keep it out of tracebacks
            raise ValueError("auth_token_file is itself a token: write it to a file, and pass its name")
        self._ca_file = Path(ca).absolute()
        self._ca_version, self._ca = file_version(self._ca_file), read_ca(Path(ca))
        self._pair = [Path(cert).absolute(), Path(key).absolute()] if cert else []
        self._token_file = Path(token_file).absolute() if token_file else None
        self._ticket, self._ticket_seen, self._ticket_lock = "", now(), threading.Lock()
        self._loaded = self._versions(), self._load_context("")
        self._copy: tuple[ssl.SSLContext, ssl.SSLContext] | None = self._loaded[1], self._load_context("")
        self._copy[1].set_alpn_protocols(["http/1.1", NO_TICKET])
        self._headers = self._load_headers()
        self._next_ticket = ""  # for refresh to load
        self._reader = 0, 0.0  # during a refresh, the ID of the process and when it began

    def refresh(self) -> None:
        """Load what has changed. If another thread is doing that, wait for it for up to REFRESH_WAIT."""
        # With a turn for each thread, slow files would limit the rate of requests.
        if (reader := self._reader)[0] != os.getpid():
            self._reader = reader = os.getpid(), now()
            call_off_hub(self._reload)
        while self._reader is reader and now() < reader[1] + REFRESH_WAIT:
            time.sleep(0.002)

    def _reload(self) -> None:
        try:
            with contextlib.suppress(OSError, ValueError):  # an unusable CA file must not block a renewal
                if (version := file_version(self._ca_file)) != self._ca_version:
                    self._ca_version, self._ca = version, read_ca(self._ca_file)
            with contextlib.suppress(OSError, ValueError):
                if (versions := self._versions()) != self._loaded[0]:
                    self._loaded = versions, self._load_context(self._ticket)
                if ticket := self._next_ticket:
                    # It needs a copy, because OpenSSL would free the last ticket while other threads read it.
                    self._copy = self._loaded[1], self._load_context(ticket)
                    self._ticket, self._next_ticket = ticket, ""
            with contextlib.suppress(OSError, ValueError):
                self._headers = self._load_headers()
        finally:
            self._reader = 0, 0.0

    def context(self) -> ssl.SSLContext:
        """Return the same context until a refresh finds another certificate, key or CA."""
        return self._loaded[1]

    def for_handshake(self, context: ssl.SSLContext) -> ssl.SSLContext:
        """Return context, or its copy that presents NO_TICKET or a later ticket."""
        pair = self._copy
        return pair[1] if pair and pair[0] is context else context

    def use_ticket(self, ticket: str) -> None:
        """Present a holder's reconnect ticket in later handshakes, so that they skip a flood.

        Members with different policies issue different ones, so the current one stays while responses repeat it.
        """
        if not self._ticket_lock.acquire(blocking=False):
            return
        try:
            if not self._ticket:
                if TICKET.fullmatch(ticket):
                    self._loaded[1].set_alpn_protocols([*PROTOCOLS, ticket])
                    self._ticket, self._ticket_seen = ticket, now()
                self._copy = None
            elif ticket == self._ticket:
                self._ticket_seen, self._next_ticket = now(), ""
            elif now() - self._ticket_seen > KEEP_TICKET and TICKET.fullmatch(ticket):
                self._ticket_seen, self._next_ticket = now(), ticket
        finally:
            self._ticket_lock.release()

    def headers(self) -> dict[str, str]:
        return self._headers

    def _versions(self) -> list[tuple[int, int, int]]:
        return [self._ca_version, *map(file_version, self._pair)]

    def _load_context(self, ticket: str) -> ssl.SSLContext:
        def refuse_password() -> str:
            raise ValueError(f"{self._pair[1]} is encrypted: use a key without a password")

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # verifies the chain
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False  # handshake does it, because OpenSSL rejects *.coordd
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the CA need not be a root
        context.set_ciphers("DEFAULT:@SECLEVEL=1")  # Go's key sizes; TLS 1.3 has its own ciphers
        if ticket:
            context.set_alpn_protocols([*PROTOCOLS, ticket])
        context.load_verify_locations(cadata=self._ca)
        if self._pair:
            if problem := validity_problem(read_certificates(self._pair[0])[0]):
                raise ValueError(f"the certificate in {self._pair[0]} {problem}")
            context.load_cert_chain(self._pair[0], self._pair[1], password=refuse_password)
        return context

    def _load_headers(self) -> dict[str, str]:
        if not self._token_file:
            return {}
        token = self._token_file.read_bytes().strip()
        if not JWT.fullmatch(token):
            raise ValueError(f"{self._token_file} does not contain a JWT")
        return {"Authorization": f"Bearer {token.decode()}"}


def file_version(file: Path) -> tuple[int, int, int]:
    """Return a value that changes when the file is written or replaced."""
    info = os.stat(file)
    return info.st_ino, info.st_ctime_ns, info.st_size


def handshake(context: ssl.SSLContext, sock: socket.socket, host: str, on_queued: Callable[[], None]) -> ssl.SSLSocket:
    """Start TLS, and verify that the server is a member with that name. on_queued reports each QUEUED_ALERT."""
    host = host.removesuffix(".").lower()
    tls = context.wrap_socket(sock, server_hostname=host, do_handshake_on_connect=False)
    try:
        await_server_hello(tls, on_queued)
        tls.do_handshake()
    except BaseException:
        tls.close()
        raise
    names = (tls.getpeercert() or {}).get("subjectAltName", ())
    if not names_host(names, host):
        problem = f"host mismatch: the certificate is not valid for {host}"
    elif SERVER_AUTH not in extended_key_usages(tls.getpeercert(binary_form=True) or b""):
        problem = "not a member certificate: it lacks the extended key usage serverAuth"
    elif not any(name == ("URI", MEMBER_URI) for name in names):
        problem = f"not a member certificate: its subjectAltName lacks the URI {MEMBER_URI}"
    else:
        return tls
    tls.close()
    raise ssl.SSLCertVerificationError(1, problem)


def await_server_hello(tls: ssl.SSLSocket, on_queued: Callable[[], None]) -> None:
    """Send the ClientHello, and read each QUEUED_ALERT below TLS. OpenSSL would hide them, and fail at the fifth."""
    timeout, waiting = tls.gettimeout(), True
    tls.settimeout(0)
    with contextlib.suppress(ssl.SSLWantReadError):
        tls.do_handshake()
        waiting = False
    tls.settimeout(timeout)
    while waiting and socket.socket.recv(tls, len(QUEUED_ALERT), socket.MSG_PEEK) == QUEUED_ALERT:
        socket.socket.recv(tls, len(QUEUED_ALERT))
        on_queued()


def names_host(names: object, host: str) -> bool:
    """Report whether a certificate's alternative names include host, as in RFC 9525, or EPHEMERAL_HOST."""
    assert isinstance(names, tuple)
    if ("DNS", EPHEMERAL_HOST) in names:
        return True
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        patterns = host, "*." + host.partition(".")[2]
        return any(kind == "DNS" and name.lower() in patterns for kind, name in names)
    return any(kind == "IP Address" and ipaddress.ip_address(name) == address for kind, name in names)


def read_certificates(file: Path) -> list[bytes]:
    found = [base64.b64decode(text) for text in PEM_CERTIFICATE.findall(file.read_bytes())]
    if not found:
        raise ValueError(f"{file} has no certificate in PEM format")
    return found


def read_ca(file: Path) -> bytes:
    """Return the certificates that are valid now, in DER."""
    problems = {der: validity_problem(der) for der in read_certificates(file)}
    if all(problems.values()):
        raise ValueError(f"the CA in {file} {problems.popitem()[1]}")
    return b"".join(der for der, problem in problems.items() if not problem)


def validity_problem(der: bytes) -> str:
    """Return why a certificate is not valid now, or ""."""
    try:
        times = [t.decode() for t in elements(fields(der)[3])]
    except IndexError:
        raise ValueError("malformed certificate") from None
    first, last = (
        datetime.strptime(t if len(t) > 13 else ("19" if t >= "5" else "20") + t, "%Y%m%d%H%M%S%z")
        for t in times
    )
    if datetime.now(UTC) > last:
        return f"expired on {last.isoformat()}"
    return f"is not valid before {first.isoformat()}" if datetime.now(UTC) < first else ""


def extended_key_usages(der: bytes) -> list[bytes]:
    """Return the OIDs from a verified certificate that has extensions."""
    for extension in map(elements, elements(elements(fields(der)[-1])[0])):
        if extension[0] == EXTENDED_KEY_USAGE:
            return elements(elements(extension[-1])[0])
    return []


def fields(der: bytes) -> list[bytes]:
    """Return a certificate's fields from its serial number on (RFC 5280, section 4.1)."""
    body = elements(elements(der)[0])[0]
    has_version = body[0] == 0xA0
    return elements(body)[has_version:]


def elements(der: bytes) -> list[bytes]:
    """Return the contents of consecutive DER elements."""
    found = []
    while der:
        start, size = 2, der[1]
        if size > 127:
            start += size - 128
            size = int.from_bytes(der[2:start], "big")
        found.append(der[start : start + size])
        der = der[start + size :]
    return found
