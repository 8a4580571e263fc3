"""Calls with failover between members."""

import contextlib
import json
import logging
import math
import queue
import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from ._addresses import AddressCheck, has_leader
from ._errors import AccessDenied, Error, Held, LeaseLost, Unavailable
from ._request import ClusterPin, Connection, Json, Member, Request
from ._standby import Standby
from ._threads import TICK, gevent_threads, in_background, now, note_exit
from ._tls import Credentials

log = logging.getLogger("coordd")

DEFAULT_ADDR = "127.0.0.1:7420"
MAX_OPEN_REQUESTS = 8  # per call
# A request gets at least this long. In fallback mode, a renewal may both read and write a slow arbiter.
SLOW_RESPONSE = 3.0
BUSY_INTERVALS = 10  # resend intervals after which a request's connection may be broken
HELD_INTERVALS = 5  # the same behind a load balancer; a member holds a request for up to 4 s
STANDBY_INTERVALS = 2  # resend intervals before the standby is asked too
URGENT_RESEND = 0.25  # each dial of a load balancer may have only an even chance to reach a member that serves
CLIENT_LIMIT = "connected clients"  # the resource of an EXHAUSTED error
MAX_REFUSED_BACKOFF = 30.0  # with less, refused clients would cost a member more than holders do
WARN_AFTER, WARN_EVERY = 2.0, 60.0
REOPEN_DELAY = 0.5  # of a stream
DISCOVER_EVERY = 30.0
PROBE_AGAIN_AFTER = 300.0  # if no member responded at its own address, as behind a load balancer
MAX_DISCOVERED = 16
# These succeed only in the cluster that granted the lease, so a member need not name it.
HOLDER_PATHS = {"/v1/renew", "/v1/reclaim", "/v1/release", "/v1/run/start", "/v1/run/finish", "/v1/checkpoint/put"}


def busy_members(pending: list[Request], resend_after: float, patient: bool) -> list[Member]:
    """Return the members that get no second request yet, because it would only cost a handshake.

    When many clients retry, a member queues their handshakes, and holds requests until a node serves.
    A load balancer accepts connections even for a lost member, so there the member must have sent something
    on the request's connection. Unless the caller is patient, that must explain the delay: a member
    that accepts requests may still be unable to forward them.
    """

    def is_busy(r: Request) -> bool:
        conn = r.connection
        if r.member.listed and not (conn and conn.was_standby):
            return r.sent > now() - BUSY_INTERVALS * resend_after
        if conn is None or conn.last_read is None or not (patient or conn.expects_delay):
            return False
        return max(conn.last_read, r.sent) > now() - HELD_INTERVALS * resend_after

    return [r.member for r in pending if r.connected and is_busy(r)]


def concerns_lease(err: Error, final: Callable[[Error], bool]) -> bool:
    """Report whether a standby's error ends a call. Others may be due to that member, as with another policy."""
    return isinstance(err, LeaseLost) or err.code == "GRACE" and final(err)


def is_denial(err: Error) -> bool:
    """Report whether a member's configuration, and not an argument, made it reject a request."""
    return err.code in ("PERMISSION_DENIED", "UNAUTHENTICATED") or err.code == "INVALID" and "field" not in err.details


def is_stranger(request: Request) -> bool:
    """Report whether a response may be from another cluster, which denies an unknown client without naming itself."""
    return not (request.member.listed or request.member.has_served or request.connection and request.connection.cluster)


def is_served(path: str, result: Json | Error) -> bool:
    """Report whether a result shows a working cluster."""
    if isinstance(result, Error):
        return isinstance(result, (Held, LeaseLost))
    return path != "/v1/status" or has_leader(result)


def relevance(err: Error) -> int:
    """Rank the errors of a call. A member's own error says most, unless it is from another cluster."""
    return 0 if err.code == "WRONG_CLUSTER" else 2 if err.code else 1


class Response(NamedTuple):
    body: Json
    request: Request  # the one that succeeded


class Transport:
    """Calls a cluster. It has no locks or idle connections, so it is safe to use after a fork."""

    def __init__(
        self, addresses: Sequence[str], credentials: Credentials | None, timeout: float, cluster: str = ""
    ) -> None:
        self.timeout = timeout
        self._pin = ClusterPin(cluster)
        self._configured = [Member(a.strip(), credentials is not None, pin=self._pin) for a in addresses]
        self._discovered: list[Member] = []
        self._sites: dict[str, str] = {}  # of the reachable members, by name
        self._discover_at = 0.0
        self._probe_at = 0.0
        self._is_default = list(addresses) == [DEFAULT_ADDR]
        self._credentials = credentials
        self._preferred = self._configured[0]  # the member to try first
        self._has_worked = False
        self._address_check = AddressCheck([] if cluster else self._configured, credentials, timeout)

    def call(
        self,
        path: str,
        body: Json | Callable[[], Json] | None = None,
        *,
        purpose: str = "",
        timeout: float | None = None,
        resend_after: float = 2.0,
        check: Callable[[], object] = lambda: None,
        final: Callable[[Error], bool] = lambda _: False,
        idle: list[Connection] | None = None,
        spare: list[Connection] | None = None,
        standby: Standby | None = None,
        patient_until: float | None = None,
        urgent_from: float = math.inf,
        redial_after: float = math.inf,
        max_denials: float = 0,
        tick: float = TICK,
        first: Member | None = None,
    ) -> Response:
        """Repeat an idempotent request until a member accepts or definitely rejects it.

        If a member is silent for resend_after, the next one is tried too, and the first response
        wins. check is called before each request and after each tick, and may raise to end the call.
        final selects transient errors that are raised instead of retried. A slow call logs that it
        is "waiting to" its purpose, if it has one. idle keeps a connection for the next call.
        spare takes its place if the process has no free file descriptor.

        All holders retry at once after a failure, and their handshakes could outlast the leases. So
        renewals set patient_until. They stay with a slow member until then, and start no discovery.
        After urgent_from, they dial a load balancer more often, and cancel no request: check must end them soon.
        A slow call also asks its standby, one request at a time and whatever the other members do.
        redial_after replaces resend_after while a load balancer leaves a TLS handshake unanswered.
        Members are reconfigured one by one, so a denial is retried at the others, or max_denials times.
        first is the member to start with, instead of the one that last responded.
        """
        if patient_until is None:  # a renewal has its own retries
            max_denials = max(max_denials, len(self._configured + self._discovered) - 1)
        at_standby: Request | None = None
        standby_due = now() + STANDBY_INTERVALS * resend_after if standby else math.inf
        deadline = now() + (self.timeout if timeout is None else timeout)
        results: queue.SimpleQueue[tuple[Request, Json | Error]] = queue.SimpleQueue()
        pending: list[Request] = []  # oldest first
        tls_failures: set[Member] = set()
        may_serve = set(self._configured + self._discovered if self._has_worked else [])  # none has denied the call
        member = (standby.first_member() if standby else first) or self._preferred
        send_at, failures, refusals = now(), 0, 0
        warn_at = now() + WARN_AFTER if purpose else math.inf
        newest: Request | None = None
        last: Error | None = None

        try:
            while True:
                check()
                patient = now() < (patient_until or 0)
                busy = busy_members(pending, resend_after, patient)
                if busy and patient:
                    send_at = min(now() + tick, patient_until or 0)
                elif not busy and newest and newest in pending and newest.handshake_silence() >= redial_after:
                    send_at = now()
                if now() >= deadline:
                    self._preferred = member
                    last = last or Unavailable("no member responded")
                    timed_out = Unavailable(f"timed out: {self._explain(last)}", last.code, last.details)
                    timed_out.cause, timed_out.next_step = last.cause, last.next_step
                    raise timed_out
                if now() >= warn_at:
                    log.warning("waiting to %s%s", purpose, f": {self._explain(last)}" if last else "")
                    warn_at = now() + WARN_EVERY
                if standby and now() >= standby_due:
                    standby_due = math.inf
                    if at_standby := standby.request():
                        self._start(at_standby, path, body() if callable(body) else body, results.put, 0)
                if now() >= send_at:
                    for _ in busy:
                        member = self._after(member) if member in busy else member
                    if member in busy:
                        send_at = now() + resend_after
                        continue
                    if patient_until is None and not refusals:
                        self.start_discovery()
                    urgent = now() > urgent_from and not member.listed
                    if len(pending) >= MAX_OPEN_REQUESTS and not urgent:
                        slow = now() - pending[0].sent < SLOW_RESPONSE
                        pending.pop(MAX_OPEN_REQUESTS // 2 if slow else 0).cancel()
                    newest = Request(member, self._credentials, idle)
                    pending.append(newest)
                    member, send_at = self._after(member), now() + resend_after
                    if urgent and not busy:
                        send_at = min(send_at, now() + URGENT_RESEND)
                    wait = min(tick, resend_after) if last is None and len(pending) == 1 else 0
                    self._start(newest, path, body() if callable(body) else body, results.put, wait)
                try:
                    wait = min(tick, send_at - now(), standby_due - now(), deadline - now())
                    request, result = results.get(timeout=max(0, wait))
                except queue.Empty:
                    continue
                if request.connection and is_served(path, result):
                    result = self._verify_cluster(path, result, request.connection) or result
                if standby and request is at_standby:
                    at_standby = None
                    if isinstance(result, Error) and not concerns_lease(result, final):
                        standby_due = request.sent + resend_after
                        continue
                    standby.promote()
                elif request in pending:
                    pending.remove(request)
                else:
                    continue
                if not isinstance(result, Error):
                    self._preferred, self._has_worked, request.member.has_served = request.member, True, True
                    if refusals:
                        self.start_discovery()
                    return Response(result, request)
                if isinstance(result, AccessDenied) or result.code == "WRONG_CLUSTER":
                    may_serve.discard(request.member)
                elif result.code:
                    may_serve.add(request.member)
                if isinstance(result, AccessDenied) and may_serve and patient_until is None and is_stranger(request):
                    pass  # the cluster may be at another address
                elif is_denial(result) and max_denials > 0:
                    max_denials -= 1
                elif not self._is_transient(result) or final(result):
                    denied = isinstance(result, AccessDenied) and patient_until is not None
                    self._preferred = self._after(request.member) if denied else request.member
                    self._has_worked |= isinstance(result, (Held, LeaseLost))
                    raise result
                if request.no_descriptor and idle is None:
                    idle = spare
                if request.tls_failed and not self._has_worked:
                    tls_failures.add(request.member)
                    if tls_failures.issuperset(self._configured):
                        raise AccessDenied(f"{result}; check the TLS settings")
                last = max(result, last or result, key=relevance)
                if request.too_busy or result.details.get("resource") == CLIENT_LIMIT:
                    limit = min(2 ** min(refusals, 5), MAX_REFUSED_BACKOFF, max((deadline - now()) / 2, 1))
                    send_at, refusals = now() + limit * random.uniform(0.5, 1), refusals + 1
                    # The same member needs no handshake, but its limit may be its own.
                    if not request.too_busy and (refusals < 4 or refusals.bit_count() > 1):
                        member = request.member
                    # This member may serve the call later, so denials by the others are not final.
                    max_denials = max(max_denials, len(self._configured + self._discovered) - 1)
                    continue
                # An older request may fail because this one replaced it. While a member is busy with
                # one, the others are asked only once per interval.
                if request is newest and not busy_members(pending, resend_after, patient):
                    if patient and request.member in busy and result.code and now() > request.sent + resend_after:
                        member = request.member  # it held the request
                        if request.connection:
                            request.connection.skip_once = False
                    failures += 1
                    rounds, rest = divmod(failures, len(self._configured + self._discovered))
                    backoff = min(0.05 * rounds, resend_after) * random.uniform(0.5, 1)
                    send_at = now() + (0 if rest else backoff)
        finally:
            for request in filter(None, [*pending, at_standby]):
                request.cancel()

    def follow(self, path: Callable[[], str], purpose: str) -> Iterator[Json]:
        """Yield the lines of a stream. Reopen it whenever it ends, breaks or is silent for the timeout."""
        member = None
        while True:
            line, request = self.call(path(), purpose=purpose, first=member)
            yield line
            yield from request.read_stream(self.timeout)

            # A member that is cut off from the others is silent too.
            member = self._after(request.member)
            time.sleep(REOPEN_DELAY)

    def _start(
        self,
        request: Request,
        path: str,
        fields: Json | None,
        deliver: Callable[[tuple[Request, Json | Error]], None],
        patience: float,
    ) -> None:
        """Send a request. It gets a thread unless an idle connection responds within patience."""
        body = None if fields is None else json.dumps(fields).encode()
        if patience and (result := request.exchange_quickly(path, body, patience)) is not None:
            deliver((request, result))
            return

        def send(timeout: float, wait: bool) -> None:
            result = request.send(path, body, timeout, wait)
            if wait:
                note_exit()
            deliver((request, result))

        try:
            threading.Thread(target=send, args=(self.timeout, True), name="coordd", daemon=True).start()
        except RuntimeError:  # the process cannot have more threads
            send(SLOW_RESPONSE, False)

    def _verify_cluster(self, path: str, result: Json | Error, conn: Connection) -> Error | None:
        """Pin the cluster that has served a request, or return why its response does not count."""
        if not self._pin.accept(conn.cluster):
            error = Unavailable(f"{conn.member.describe()} belongs to another cluster", "WRONG_CLUSTER")
        elif self._pin.is_chosen and not conn.cluster and (isinstance(result, Error) or path not in HOLDER_PATHS):
            error = Unavailable(f"{conn.member.describe()} is too old for cluster_id; upgrade it", "UNAVAILABLE")
        else:
            return None
        conn.skip_once = not conn.member.listed
        return error

    def _after(self, member: Member) -> Member:
        members = self._configured + self._discovered
        return members[(members.index(member) + 1) % len(members) if member in members else 0]

    def _explain(self, err: Error) -> str:
        if err.code == "WRONG_CLUSTER":
            return f"{err}; check the addresses and the cluster ID, or create a new Client if the cluster was replaced"
        if self._has_worked or err.code:
            return str(err)
        if self._is_default:
            return f"{err}; start a cluster with coordd dev, or set COORDD_ADDR"
        return f"{err}; check that a member is running, and that its --http address is reachable on this port"

    def _is_transient(self, err: Error) -> bool:
        if err.code == "UNAUTHENTICATED":  # a token has worked, so the next may only be late
            return self._has_worked and bool(self._credentials and self._credentials.headers())
        return isinstance(err, Unavailable)

    def start_discovery(self, idle: list[Connection] | None = None) -> None:
        """Refresh the members if that is due. It borrows a connection from idle, if there is one."""
        if now() < self._discover_at:
            return
        self._discover_at = now() + DISCOVER_EVERY

        def run() -> None:
            try:
                self._discover(idle)
            except Exception as err:
                log.debug("cannot discover members: %s", err)
                if not isinstance(err, AccessDenied):
                    self._discover_at = now() + SLOW_RESPONSE

        in_background(run)

    def check_addresses(self, idle: list[Connection] | None, check: Callable[[], object]) -> None:
        """Raise if the addresses lead to two clusters. Call it after a grant."""
        self._address_check.run(self._preferred, idle, check)

    def new_standby(self, primary: list[Connection]) -> Standby:
        return Standby(primary, self._credentials)

    def start_check(self, standby: Standby) -> None:
        """Connect standby, or keep it open, if that is due."""
        if check := standby.due_check(self._configured + self._discovered, self._sites):
            in_background(check, awaited=TICK)  # a silent site must not delay every fork

    def _discover(self, idle: list[Connection] | None = None) -> None:
        """Add the members that respond from here. Behind a load balancer, none may."""
        if idle:
            status = Request(self._preferred, self._credentials, idle).send("/v1/status", None, SLOW_RESPONSE)
            if isinstance(status, Error):
                raise status
        else:
            status = self.call("/v1/status", timeout=SLOW_RESPONSE, resend_after=1, check=gevent_threads.check).body
        cluster, listed = status["cluster"]["cluster"], {}
        for entry in status["cluster"]["members"][:MAX_DISCOVERED]:
            with contextlib.suppress(ValueError):  # it has no address yet
                member = Member(entry["address"], self._credentials is not None, cluster, self._pin)
                listed[str(member)], member.node = member, entry["name"]
        if not cluster or not listed:
            raise Unavailable("the node has no cluster yet")
        self._discovered = [m for m in self._discovered if m.cluster == cluster and str(m) in listed]
        for member in self._configured + self._discovered:
            found = listed.pop(str(member), None)
            member.listed, member.node = found is not None, found.node if found else ""
        self._sites = {m["name"]: m["site"] for m in status["cluster"]["members"] if m["reachable"]}
        if now() >= self._probe_at:
            self._probe(list(listed.values()))

    def _probe(self, members: list[Member]) -> None:
        for member in members:
            gevent_threads.check()
            if not isinstance(Request(member, self._credentials).send("/healthz", None, SLOW_RESPONSE), Error):
                self._discovered = [*self._discovered, member]

        if not any(member.listed for member in self._configured + self._discovered):
            self._probe_at = now() + PROBE_AGAIN_AFTER
