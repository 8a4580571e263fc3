"""The holder's side of the protocol: section 3 of docs/design/protocol.md."""

import contextlib
import math
import os
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from ._checkpoint import Checkpoint, Confirm, Merge
from ._errors import AccessDenied, Error, Interrupted, LeaseLost, RetryRefused, Unavailable
from ._request import Connection, Json, close_all
from ._run import Run, check_finished, check_key, check_synchronous, decode_run
from ._threads import TICK, Timer, gevent_threads, native_lock, now, spawn, uses_gevent
from ._transport import SLOW_RESPONSE, Transport, log

EXIT_NOT_COMPLETED = 74  # as in coordd run
DEFAULT_TTL = 20.0  # only paces requests until the grant states its TTL
MAX_CLOCK_DRIFT = 0.01
MIN_CLOCK_STEP = 1.0  # a hypervisor that pauses the clocks corrects only the time of day, so renew after such a step
WAIT_FOREVER_MS = 2**32 - 1
RELEASE_TIMEOUT = 5.0
# How long a renewal stays with a slow member, and how much validity it reserves for trying the others.
# A reclaim needs less, because its member has just responded.
MAX_PATIENCE, RENEW_RESERVE, RECLAIM_RESERVE = 8.0, 7.0, 3.0
REDIAL_AFTER = 0.5  # each call needs a new connection, and half of them may lead to a silent site
MAX_DENIED_DIALS = 4  # in search of a member with another policy, until the reserve begins
STANDBY_DELAY = 1.0  # spares short jobs the second connection
MAX_STANDBY_TTL = 60.0  # a longer lease has time to connect, and renews too rarely to keep a standby open
URGENT_RESERVE = 4.0  # with less of the lease left, further handshakes are the smaller risk


class LossEvent(threading.Event):
    """An event that reads the clock, because the renewal thread may not have run after a pause."""

    def __init__(self, remaining: Callable[[], float]) -> None:
        super().__init__()
        self._remaining = remaining

    def is_set(self) -> bool:
        return self._remaining() == 0

    def wait(self, timeout: float | None = None) -> bool:
        end = math.inf if timeout is None else now() + timeout
        while (remaining := self._remaining()) and now() < end:
            time.sleep(max(0, min(TICK / 5, remaining, end - now())))
        return self.is_set()


@dataclass(frozen=True)
class ActiveRun(Run):
    """The argument of the work: an attempt that has started, and the lease that protects it."""

    lease: "Lease" = field(repr=False, compare=False)


class Lease:
    """A held lease, from Client.lease. A thread renews it. It is safe for concurrent use.

    Only the process that acquired it holds it. In a forked child it is lost, and is never released.
    """

    name: str
    token: int
    """The fencing token, from 1 to 2**53 - 1. Send it with every write."""
    lost: threading.Event
    """Set once the caller is no longer the holder, including after a release."""

    def __init__(
        self,
        transport: Transport,
        name: str,
        ttl: float | None,
        owner: Json,
        wait_until: float,
        check_canceled: Callable[[], None],
    ) -> None:
        self._wait_until, self._check_canceled = wait_until, check_canceled
        self.name, self.token, self.lost = name, 0, LossEvent(self.remaining)
        self._transport, self._pid = transport, os.getpid()
        self._id: Json = {"name": name, "session": secrets.token_hex(16)}
        self._terms: Json = {"owner": owner}
        if ttl is not None:
            self._terms["ttl_ms"] = int(ttl * 1000)
        self._set_ttl(ttl or DEFAULT_TTL)
        self._attempt = secrets.token_hex(16)
        self._grant: Json = {}
        self._epoch = 0  # the lowest epoch in which a reclaim is still useful
        self._renew_now = False
        self._renew_error: Exception | None = None
        self._idle: list[Connection] = []  # lets renewals go on while no connection can be opened
        self._standby = transport.new_standby(self._idle)
        self._unrecorded: dict[str, tuple[Run, Json]] = {}  # by key: an attempt and its result
        self._working: dict[str, Run] = {}  # by key: the attempts whose work has not ended

        self._lock = native_lock()  # guards the fields below; signal handlers may reenter
        self._deadline = 0.0  # zero until the grant may be used
        self._at_most = math.inf
        self._time_limit = math.inf  # when at_most ends the lease
        self._timed_out = False
        self._end_reason = ""
        self._needs_release = False
        self._released_in_time = False

    def remaining(self) -> float:
        """Return the seconds for which the lease is valid without another renewal, or 0."""
        if os.getpid() != self._pid:
            return 0
        with self._lock:
            remaining = min(self._deadline, self._time_limit) - now()
            if remaining <= 0 and not self._end_reason:
                self._expire()
            return 0 if self._end_reason else remaining

    def _expire(self) -> None:
        """End the lease for the deadline or the time limit, whichever came first. The caller holds _lock."""
        self._timed_out = self._time_limit <= self._deadline
        if self._timed_out:
            self._end(f"the work under lease {self.name!r} ran longer than its limit of {self._at_most:g} s")
            return

        cause = f": {self._renew_error}" if self._renew_error else ""
        self._end(f"lease {self.name!r} was not renewed in time{cause}")

    def _set_time_limit(self, at_most: float) -> None:
        """End the lease in at_most seconds. It replaces an earlier limit, unless that has passed."""
        if not self.remaining():
            return

        with self._lock:
            self._at_most = at_most
            self._time_limit = now() + at_most

    @contextlib.contextmanager
    def _limit_work(self, at_most: float) -> Iterator[None]:
        """Limit only the work, so that renewals go on while an outage delays its result."""
        if at_most == math.inf:  # keeps the limit of an enclosing block
            yield
            return

        self._set_time_limit(at_most)
        try:
            yield
        finally:
            self._set_time_limit(math.inf)

    def check(self) -> None:
        """Raise LeaseLost unless the lease is valid now. It reads the clock, and sends nothing.

        The process can still pause before its next write. Only a guard can reject that write.
        """
        if os.getpid() != self._pid:
            raise LeaseLost(f"lease {self.name!r} belongs to the parent process")
        if not self.remaining():
            raise LeaseLost(self._end_reason)

    def release(self) -> None:
        """End the lease before its with block does. If the cluster is unreachable, a thread keeps trying for a TTL."""
        if os.getpid() != self._pid:
            return
        with self._lock:
            held = self._deadline != 0 and self.remaining() > 0
            self._released_in_time |= held
            self._end(f"lease {self.name!r} was released")
            if not self._deadline:  # otherwise the renewal thread owns it
                close_all(self._idle)
            if not self._needs_release:
                return
            self._needs_release = False
        if self._deadline:
            path, body = "/v1/release", self._id | {"token": self.token}
        else:
            path, body = "/v1/withdraw", self._id | {"attempt": self._attempt}
        try:
            timeout = min(RELEASE_TIMEOUT, self._transport.timeout)
            self._transport.call(path, body, timeout=timeout, resend_after=self._resend_after)
        except Error as err:
            if held and not isinstance(err, LeaseLost):
                log.warning("cannot release lease %r, so it may have to expire: %s", self.name, err)
            if held and isinstance(err, Unavailable):  # a takeover would give the lease a new TTL
                with contextlib.suppress(RuntimeError):  # no more threads can start
                    spawn(lambda: self._retry_release(body))

    def _retry_release(self, body: Json) -> None:
        with contextlib.suppress(Error, RuntimeError):  # the latter if the process exits under gevent
            self._transport.call(
                "/v1/release", body, timeout=self._ttl, resend_after=self._resend_after, check=gevent_threads.check
            )

    def checkpoint(
        self,
        key: str = "checkpoint",
        *,
        confirm: Confirm | None = None,
        accept_loss: bool = False,
        merge: Merge | None = None,
    ) -> Checkpoint:
        """Read a checkpoint, including every confirmed write of earlier holders.

        confirm selects the members that must store each put. The default is two sites, or one
        while the other is down. Raises LeaseLost, Unavailable if too few members respond, and
        StateLost. With accept_loss, it returns what is left of lost state instead.

        If versions conflict, data is the winner's, unless merge combines them two at a time. merge must
        be commutative, associative and idempotent. A deletion that wins stands, and others are ignored.
        With merge, the next write also removes the other versions.
        """
        return Checkpoint(self, key, confirm, accept_loss, merge, self._transport.timeout)

    def run_once(self, key: str, work: Callable[[ActiveRun], object], *, retry: bool = True) -> Run:
        """Like Client.run, under this lease. Do not run one key in two threads at once."""
        return run_blocking(lambda: self._start(check_key(key), retry), work)

    def _start(self, key: str, retry: bool, scheduled: bool = False) -> Run:
        """Return an ActiveRun, or the record of a key that needs no work."""
        if key in self._unrecorded:  # the start would look like a repeat of that attempt's
            self._finish(*self._unrecorded[key])
        body = self._proof(key) | {"max_attempts": 0 if retry else 1}
        found = self._call("/v1/run/start", body, f"start key {key!r}", self._time_to_wait())
        run = decode_run(found["run"], skipped=not found["started"])
        if run.skipped:
            by_operator = run.outcome in ("skipped", "canceled")
            if run.outcome == "completed" or by_operator and scheduled:
                return run
            if by_operator:
                raise RetryRefused(f"an operator has {run.outcome} {key!r}: to run it, use coordd job clear first")
            raise RetryRefused(
                f"attempt {run.attempt} of {key!r} is recorded as {run.outcome}: "
                "check its effects, then clear the key or allow retries"
            )
        self.check()
        self._unrecorded[key] = run, {"failed": True}
        self._working[key] = run
        return ActiveRun(**vars(run), lease=self)

    def _record(self, run: Run, error: BaseException | None) -> Run:
        """Record how the work ended. An interrupted attempt gets no result, unless it timed out."""
        self._working.pop(run.key, None)
        if not self.remaining() and self._timed_out and os.getpid() == self._pid:
            try:
                self._record_timeout(run)
            except Error as cause:
                log.warning("cannot record the timeout of %r: %s", run.key, cause)

        stopped = isinstance(error, (LeaseLost, Interrupted))
        if stopped or error is not None and not isinstance(error, (Exception, SystemExit)):
            return run
        if error is not None and os.getpid() != self._pid:  # a child that the work forked
            return run
        code = exit_code(error) if isinstance(error, SystemExit) else 0
        if isinstance(error, SystemExit) and not code:  # a signal handler can exit at any point of the work
            log.warning("key %r is not completed, because its work called sys.exit: return to complete it", run.key)
            error.code = EXIT_NOT_COMPLETED  # a scheduler would not retry after 0
            return run
        if error is not None:
            result = {"failed": True, "exit_code": code, "reason": type(error).__name__}  # its text may hold secrets
            try:
                return self._finish(run, result) if self.remaining() else run
            except Error as cause:
                log.warning("cannot record the failure of %r: %s", run.key, cause)
                return run
        self.check()  # the work may have ended early because the lease was lost
        try:
            return self._finish(run, {"failed": False})
        except BaseException as err:
            log.warning("the work for %r succeeded, but may not be recorded as completed: %r", run.key, err)
            raise

    def _record_timeout(self, run: Run) -> None:
        """Record an interruption that counts as a failure. Both the work's thread and the renewal thread may."""
        result = {"attempt": run.attempt, "failed": True, "interrupted": True, "reason": self._end_reason}
        with contextlib.suppress(LeaseLost):  # another holder has started the key
            self._transport.call("/v1/run/finish", self._proof(run.key) | result, check=gevent_threads.check)

    def _finish(self, run: Run, result: Json) -> Run:
        """Record a result, however long it takes. Giving up would let another holder repeat the work."""
        if os.getpid() != self._pid:
            self.check()
        self._unrecorded[run.key] = run, result
        body = self._proof(run.key) | {"attempt": run.attempt} | result
        purpose = f"record the result of key {run.key!r} before releasing the lease"
        found = self._call("/v1/run/finish", body, purpose, math.inf, after_expiry=True)
        self._unrecorded.pop(run.key, None)
        return decode_run(found["run"])

    def _time_to_wait(self) -> float:
        return max(0, self._wait_until - now()) + self._transport.timeout

    def _proof(self, key: str) -> Json:
        return {"lease": self.name, "key": key, "token": self.token, "proof": self._grant["proof"]}

    def _call(
        self, path: str, body: Json | None, purpose: str, timeout: float | None = None, after_expiry: bool = False
    ) -> Json:
        """Make a call as the holder. With after_expiry, neither the deadline nor a denial ends it."""

        def final(err: Error) -> bool:
            if err.code == "GRACE":  # the call needs a reclaim first
                self._renew_now = True
                self._timer.wake()
            return err.code == "EXHAUSTED" and not path.startswith("/v1/run/")

        def check() -> None:
            self._check_canceled()
            if not after_expiry:
                self.check()

        try:
            return self._transport.call(
                path,
                body,
                purpose=purpose,
                timeout=timeout,
                check=check,
                final=final,
                spare=self._idle if after_expiry and not uses_gevent() else None,  # a result outranks renewals
                redial_after=REDIAL_AFTER,
                max_denials=math.inf if after_expiry else MAX_DENIED_DIALS,
            ).body
        except LeaseLost as err:
            if err.code:
                self._end(str(err))
            raise

    def _end(self, reason: str) -> None:
        with self._lock:
            self._end_reason = self._end_reason or reason
        self._timer.wake()

    def _acquire(self) -> bool:
        """Make one attempt. Return False if it ended unused, and another may succeed."""
        requests = 0

        def request() -> Json:
            nonlocal requests
            requests += 1
            wait_ms = math.ceil(min(max(0, self._wait_until - now()) * 1000, WAIT_FOREVER_MS))
            return self._id | self._terms | {"attempt": self._attempt, "wait_ms": wait_ms}

        sent = now()  # a retry returns the same grant without extending it
        self._needs_release = True
        try:
            # A resent request keeps its place in the queue, and gets past a frozen member.
            self._grant = self._transport.call(
                "/v1/acquire",
                request,
                purpose=f"acquire lease {self.name!r}",
                timeout=self._time_to_wait(),
                check=self._check_canceled,
                idle=None if uses_gevent() else self._idle,  # gevent ties a socket to its thread
            ).body
        except LeaseLost:
            return False
        except Error as err:
            self._needs_release = requests > 1 or isinstance(err, Unavailable) or not err.code
            raise
        self.token = int(self._grant["token"])
        self._set_ttl(self._grant["ttl_ms"] / 1000)
        self._set_interval(self._grant, 0)
        self._epoch = (self.token >> 32) + 1
        confirm = self._grant["waited"]
        give_up = now() + self._transport.timeout
        while confirm or sent + self._validity - now() < self._ttl / 2:
            try:
                confirm, sent = False, self._renew(give_up - now(), self._check_canceled)
            except (LeaseLost, Unavailable):  # includes GRACE: this grant must not be reclaimed
                return False
        with self._lock:
            self._deadline = sent + self._validity
        spawn(lambda: self._keep(sent))
        return True

    def _renew(self, timeout: float, check: Callable[[], None], reclaim: bool = False) -> float:
        """Renew or reclaim, and return when the successful request was sent."""
        path, body, epoch = "/v1/renew", self._id | {"token": self.token}, self._epoch
        if reclaim:
            path, epoch = "/v1/reclaim", epoch + 1
            body |= self._terms | {k: self._grant[k] for k in ("ttl_ms", "proof", "acquired_at_unix_ms")}
            body["epoch"] = self._epoch

        def final(err: Error) -> bool:
            self._renew_error = err
            # A reclaim is useless once its epoch has ended, so return to renewing if members keep rejecting it.
            # A timeout would discard a slow reclaim, and with it the connection.
            if reclaim and err.code not in ("", "NO_QUORUM") and now() > began + max(self._ttl / 4, SLOW_RESPONSE):
                return True
            return err.code == "GRACE" and err.details["epoch"] >= epoch

        idle = self._idle if self._deadline or not uses_gevent() else None
        began, reserve = now(), RECLAIM_RESERVE if reclaim else RENEW_RESERVE
        response = self._transport.call(
            path,
            body,
            timeout=timeout,
            resend_after=self._resend_after,
            check=check,
            final=final,
            idle=idle,
            standby=self._standby,
            patient_until=min(now() + MAX_PATIENCE, self._deadline - reserve),
            urgent_from=self._deadline - URGENT_RESERVE if self._deadline else math.inf,
            tick=min(self._timer.limit, max(TICK, self._resend_after)) if self._deadline else TICK,
        )
        self._set_interval(response.body, now() - began)
        if now() - began < self._resend_after / 2:  # otherwise it would add to an overload
            self._check_standby()
            self._transport.start_discovery(None if uses_gevent() else idle)
        return response.request.sent

    def _set_ttl(self, ttl: float) -> None:
        self._ttl, self._validity = ttl, ttl * (1 - MAX_CLOCK_DRIFT)
        self._interval = ttl / 4  # between renewals
        self._resend_after = min(1.0, ttl / 16)
        self._timer = Timer(min(ttl / 8, 2.5))  # of the renewal thread

    def _set_interval(self, response: Json, took: float) -> None:
        """Renew early if the cluster asks for it. After a slow response, that could add to an overload."""
        early_ms, interval = response.get("renew_interval_ms"), self._ttl / 4
        if isinstance(early_ms, int) and early_ms > 0 and took <= early_ms / 1000 / 4:
            interval = min(interval, max(early_ms / 1000, self._ttl / 10))
        self._interval = interval

    def _check_standby(self) -> None:
        if self._deadline and self._ttl <= MAX_STANDBY_TTL and not uses_gevent():
            self._transport.start_check(self._standby)

    def _keep(self, sent: float) -> None:
        """Renew until the lease ends. Only a rejection, the deadline or the time limit ends it.

        This thread must not log, because a handler can block.
        """
        due, reclaim, denials = sent + self._interval, False, 0
        skew = time.time() - time.monotonic()

        def check() -> None:
            gevent_threads.check()
            self.check()

        self._timer.sleep(min(STANDBY_DELAY, due - now()))
        if self.remaining() and now() < sent + 2 * STANDBY_DELAY:  # otherwise the cluster may be overloaded
            with contextlib.suppress(MemoryError):
                self._check_standby()
        while self.remaining() and not gevent_threads.stopping:
            last_skew, skew = skew, time.time() - time.monotonic()
            if now() < due and not self._renew_now and skew - last_skew < MIN_CLOCK_STEP:
                self._timer.sleep(due - now())
                continue
            self._renew_now = False
            try:
                sent = self._renew(self._ttl, check, reclaim)
            except LeaseLost as err:
                if self.remaining():
                    self._end(str(err))
            except Error as err:
                self._renew_error = err
                if isinstance(err, AccessDenied):
                    denials += 1
                    if denials <= MAX_DENIED_DIALS or self.remaining() < RENEW_RESERVE:
                        close_all(self._idle)
                reclaim = err.code == "GRACE" and err.details["epoch"] >= self._epoch + reclaim
                if reclaim:
                    self._epoch = err.details["epoch"]
                due = now() + (0 if reclaim else self._resend_after)
            except Exception as err:  # such as MemoryError
                self._renew_error, due = err, now() + self._resend_after
            else:
                with self._lock:
                    if self.remaining():  # a late response must not revive the lease
                        self._deadline, self._renew_error = sent + self._validity, None
                due, reclaim, denials = sent + self._interval, False, 0
        close_all(self._idle)
        self._standby.close()

        # Work that hangs records nothing. It may still be running, so the lease expires instead of being released.
        if self._timed_out:
            for run in list(self._working.values()):
                with contextlib.suppress(Error, RuntimeError):  # the latter if the process exits under gevent
                    self._record_timeout(run)


def run_blocking(start: Callable[[], Run], work: Callable[[ActiveRun], object], at_most: float = math.inf) -> Run:
    check_synchronous(work)
    run = start()
    if not isinstance(run, ActiveRun):
        return run
    try:
        with run.lease._limit_work(at_most):
            check_finished(work(run))
    except BaseException as err:
        run.lease._record(run, err)
        raise
    return run.lease._record(run, None)


def exit_code(exit: SystemExit) -> int:
    """Return 0 for a successful exit, and otherwise a code from 1 to 255."""
    if exit.code is None or exit.code == 0:
        return 0
    return exit.code % 256 or 1 if isinstance(exit.code, int) else 1
