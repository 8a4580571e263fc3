import math
import os
import re
import socket
import sys
import urllib.parse
from collections.abc import Awaitable, Callable, Iterator, Sequence

from ._addresses import job_cluster
from ._checkpoint import Confirm
from ._config import load_settings
from ._holder import Holder
from ._lease import ActiveRun
from ._run import Run, decode_run
from ._threads import refuse_eventlet
from ._tls import Credentials
from ._topics import Message, publish, subscribe
from ._transport import DEFAULT_ADDR, Transport

File = str | os.PathLike[str] | None


class Client:
    """A client of one cluster. It is safe for concurrent use and after a fork, and needs no close.

    An omitted argument is read from the variable that the coordd command uses, or else from config:

        config           COORDD_CONFIG           a client's file, such as one from coordd init
        addr             COORDD_ADDR             members as HOST:PORT, or the URLs of their JSON API
        cluster_id       COORDD_CLUSTER_ID       the only cluster to use; by default, the first that responds
        ca               COORDD_CA               PEM file with the CA; enables TLS
        cert, key        COORDD_CERT, COORDD_KEY PEM files of a client certificate
        auth_token_file  COORDD_AUTH_TOKEN_FILE  file with an OIDC token, instead of a certificate
        timeout          COORDD_TIMEOUT          time limit for each call; 15 seconds by default
        site             COORDD_SITE             where this process runs, as shown with its leases

    label is shown with the site, and is the script's or module's name by default.
    Invalid settings raise ValueError, and unusable files OSError.
    """

    def __init__(
        self,
        addr: str | Sequence[str] | None = None,
        *,
        config: File = None,
        cluster_id: str | None = None,
        ca: File = None,
        cert: File = None,
        key: File = None,
        auth_token_file: File = None,
        timeout: float | None = None,
        site: str | None = None,
        label: str | None = None,
    ) -> None:
        given: dict[str, File] = {"cluster-id": cluster_id, "site": site, "ca": ca, "cert": cert, "key": key}
        given["auth-token-file"] = auth_token_file
        settings = load_settings(
            None if config is None else os.fspath(config), {k: os.fspath(v) for k, v in given.items() if v is not None}
        )
        files = settings["ca"], settings["cert"], settings["key"], settings["auth-token-file"]
        credentials = Credentials(*files) if any(files) else None
        if addr is None:
            addr = settings["addr"] or DEFAULT_ADDR
        if timeout is None:
            timeout = duration("COORDD_TIMEOUT", 15)
        if not addr:
            raise ValueError("addr is empty: name at least one member")
        if not 0 < timeout < math.inf:
            raise ValueError(f"invalid timeout {timeout}: want more than 0 seconds")
        cluster = settings["cluster-id"].lower()
        if (cluster or cluster_id is not None) and not re.fullmatch("[0-9a-f]{32}", cluster):
            raise ValueError(f"invalid cluster_id {cluster[:40]!r}: want 32 hexadecimal digits")
        addresses = addr.split(",") if isinstance(addr, str) else addr
        self._transport = Transport(addresses, credentials, timeout, cluster or job_cluster(addresses))
        self._owner = {"site": settings["site"], "label": label or program()}

    def lease(
        self, name: str, *, ttl: float | None = None, wait: float | None = None, at_most: float | None = None
    ) -> Holder:
        """Hold a lease for the duration of a with or async with block.

        ttl is how long it lasts without a renewal, from 1 to 300 seconds. The default is
        COORDD_TTL, or else the lower of 20 and the maximum of the name's domain. wait is how long to
        wait for another holder or an unavailable cluster, and may be math.inf (COORDD_WAIT, or 0).

        at_most limits the block, in seconds above 0. The lease is then lost, and no longer renewed.

        Entering the block raises Held, Unavailable or AccessDenied. Leaving it raises LeaseLost if
        the lease ended first, because the work may have overlapped with the next holder's.
        A loss cancels an async with block, which then raises LeaseLost.
        """
        if ttl is None and os.environ.get("COORDD_TTL"):
            ttl = duration("COORDD_TTL", 0)
        wait = duration("COORDD_WAIT", 0) if wait is None else wait
        if ttl is not None and not 1 <= ttl <= 300:
            raise ValueError(f"invalid ttl {ttl}: want 1 to 300 seconds")
        if not wait >= 0:
            raise ValueError(f"invalid wait {wait}: want at least 0 seconds")
        if at_most is not None and not at_most > 0:
            raise ValueError(f"invalid at_most {at_most}: want more than 0 seconds")
        refuse_eventlet()
        owner = self._owner | {"host": printable(socket.gethostname()), "pid": os.getpid()}
        return Holder(self._transport, name, ttl, wait, at_most or math.inf, owner)

    def run(
        self,
        name: str,
        work: Callable[[ActiveRun], object],
        *,
        key: str | None = None,
        schedule: str | None = None,
        ttl: float | None = None,
        wait: float | None = None,
        at_most: float | None = None,
        retry: bool = True,
    ) -> Run:
        """Call work under a lease, unless its key is recorded as completed, and record the outcome.

        Pass either a key or a schedule. A schedule is a crontab expression, whose time that is due
        at this call becomes the key, as with coordd run --schedule. ttl and wait are as for lease.
        wait covers every transient failure before the work starts. Work that outlasts at_most seconds
        loses the lease, and is recorded as an interruption that counts as a failure.

        This handles one time and returns. Something else, such as cron, must call it at each time.

        Until a new schedule reaches its first time, this takes no lease and returns a skipped run
        with the outcome "missed". See docs/reference/schedules.md. A time that an operator has
        "canceled", or "skipped" with a pause, is returned likewise. Passed as key, it raises RetryRefused.

        The key is completed if work returns while the lease is valid, even after a signal. Work that
        stops early must raise an exception, such as Interrupted. sys.exit(0) is not a return, and
        its code becomes 74.

        Otherwise this raises work's exception or LeaseLost, and the key can run again. It also runs
        again if the process dies before the outcome is recorded, so work must be idempotent. With
        retry=False, such a key raises RetryRefused instead.

        It also raises Held, Unavailable, AccessDenied and Paused.
        """
        return self.lease(name, ttl=ttl, wait=wait, at_most=at_most)._run(work, key, schedule, retry)

    async def run_async(
        self,
        name: str,
        work: Callable[[ActiveRun], Awaitable[object]],
        *,
        key: str | None = None,
        schedule: str | None = None,
        ttl: float | None = None,
        wait: float | None = None,
        at_most: float | None = None,
        retry: bool = True,
    ) -> Run:
        """Like run, for an async function. A lost lease cancels the work, and raises LeaseLost.

        Work that catches any other cancellation and returns completes its key.
        """
        return await self.lease(name, ttl=ttl, wait=wait, at_most=at_most)._run_async(work, key, schedule, retry)

    def runs(self, name: str) -> Iterator[Run]:
        """Yield the recorded runs of a lease, with the latest start first. Those after the 14th can take seconds."""
        query = {"lease": name}
        while True:
            path = "/v1/runs?" + urllib.parse.urlencode(query)
            page = self._transport.call(path, purpose=f"list the runs of {name!r}").body
            yield from map(decode_run, page["runs"])
            if not page["next"]:
                return
            query |= {"after": page["next"], "limit": "5000"}  # each further page reads all of the job's records

    def publish(self, topic: str, data: bytes, *, after: str = "", confirm: Confirm | None = None) -> str:
        """Publish up to 64 KiB, and return the position after plus this message.

        Subscribers get it after the messages of after, a position from publish or subscribe on this topic.
        confirm selects the members that must store it, by default at two sites.
        Raises AccessDenied, or Unavailable, after which the message may still be delivered.
        """
        return publish(self._transport, topic, data, after, confirm)

    def subscribe(self, topic: str, *, start: str = "") -> Iterator[Message]:
        """Yield the messages after the position start, or from the oldest, in causal order, and wait for more.

        It resumes at another member after a failure. Raises AccessDenied, or Unavailable if no member
        responds within the timeout. Only one thread at a time may use the iterator.
        """
        return subscribe(self._transport, topic, start)


def program() -> str:
    """Return the name of the running script or module."""
    spec = getattr(sys.modules.get("__main__"), "__spec__", None)
    name = spec.name.removesuffix(".__main__") if spec else os.path.basename(sys.argv[0])
    return "python" if name in ("", "-", "-c") else printable(name)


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
