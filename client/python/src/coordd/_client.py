import contextlib
import math
import os
import re
import socket
import sys
import time
import urllib.parse
from collections.abc import Iterator, Sequence

from ._errors import Unavailable
from ._lease import Lease
from ._run import Run, decode_run
from ._transport import TICK, Credentials, Transport, now

File = str | os.PathLike[str] | None


class Client:
    """A client of one cluster. It is safe for concurrent use and after a fork, and needs no close.

    An omitted argument is read from the variable that the coordd command uses:

        addr             COORDD_ADDR             members as HOST:PORT, or the URLs of their JSON API
        ca               COORDD_CA               PEM file with the CA; enables TLS
        cert, key        COORDD_CERT, COORDD_KEY PEM files of a client certificate
        auth_token_file  COORDD_AUTH_TOKEN_FILE  file with an OIDC token, instead of a certificate
        timeout          COORDD_TIMEOUT          time limit for each call; 15 seconds by default

    Invalid settings raise ValueError, and unusable files OSError.
    """

    def __init__(
        self,
        addr: str | Sequence[str] | None = None,
        *,
        ca: File = None,
        cert: File = None,
        key: File = None,
        auth_token_file: File = None,
        timeout: float | None = None,
    ) -> None:
        def setting(value: File, name: str) -> str:
            return os.environ.get(f"COORDD_{name}", "") if value is None else os.fspath(value)

        # One kind of credentials in the arguments overrides the other in the environment.
        if cert and auth_token_file is None:
            auth_token_file = ""
        elif auth_token_file and cert is None and key is None:
            cert = key = ""
        files = setting(ca, "CA"), setting(cert, "CERT"), setting(key, "KEY")
        token_file = setting(auth_token_file, "AUTH_TOKEN_FILE")
        credentials = Credentials(*files, token_file) if any(files) or token_file else None
        if addr is None:
            addr = setting(None, "ADDR") or "127.0.0.1:7420"
        if timeout is None:
            timeout = duration("COORDD_TIMEOUT", 15)
        if not addr:
            raise ValueError("addr is empty: name at least one member")
        if not 0 < timeout < math.inf:
            raise ValueError(f"invalid timeout {timeout}: want more than 0 seconds")
        addresses = addr.split(",") if isinstance(addr, str) else addr
        self._transport = Transport(addresses, credentials, timeout)

    @contextlib.contextmanager
    def lease(
        self, name: str, *, ttl: float | None = None, wait: float | None = None
    ) -> Iterator[Lease]:
        """Hold a lease for the duration of a with block.

        ttl is how long it lasts without a renewal, from 1 to 300 seconds (default: COORDD_TTL, or
        20). wait is how long to queue if it is held, and may be math.inf (COORDD_WAIT, or 0).

        Entering the block raises Held, Unavailable or AccessDenied. Leaving it raises LeaseLost if
        the lease ended first, because the work may have overlapped with the next holder's.
        """
        ttl = duration("COORDD_TTL", 20) if ttl is None else ttl
        wait = duration("COORDD_WAIT", 0) if wait is None else wait
        if not 1 <= ttl <= 300:
            raise ValueError(f"invalid ttl {ttl}: want 1 to 300 seconds")
        if not wait >= 0:
            raise ValueError(f"invalid wait {wait}: want at least 0 seconds")
        label = printable(os.path.basename(sys.argv[0]))
        owner = {"label": label, "host": printable(socket.gethostname()), "pid": os.getpid()}
        wait_until = now() + wait
        while True:
            lease = Lease(self._transport, name, ttl, owner)
            try:
                if lease._acquire(wait_until):
                    yield lease
                    break
            finally:
                lease.release()
            if now() >= wait_until + self._transport.timeout:
                raise Unavailable(f"timed out: lease {name!r} ended before it could be used")
            time.sleep(TICK)
        if not lease._released_in_time:
            lease.check()

    def runs(self, name: str) -> Iterator[Run]:
        """Yield the recorded runs of a lease, with the latest start first."""
        query = {"lease": name}
        while True:
            page = self._transport.call("/v1/runs?" + urllib.parse.urlencode(query)).body
            yield from map(decode_run, page["runs"])
            if not page["next"]:
                return
            query["after"] = page["next"]


def printable(text: str) -> str:
    """Make text fit an owner's field, so that it cannot fail the acquire."""
    return re.sub(r"[^ -~]", "?", text)[:128]


def duration(variable: str, default: float) -> float:
    """Return the seconds in an environment variable that has the command's syntax."""
    text = os.environ.get(variable, "")
    if text in ("", "0", "forever"):
        return {"": default, "0": 0, "forever": math.inf}[text]
    units = {"ms": 0.001, "s": 1, "m": 60, "h": 3600}
    part = r"(\d+(?:\.\d+)?)(ms|s|m|h)"
    if not re.fullmatch(f"({part})+", text):
        raise ValueError(f"invalid {variable} {text!r}: want a duration such as 15s or 1m30s")
    return sum(float(n) * units[unit] for n, unit in re.findall(part, text))
