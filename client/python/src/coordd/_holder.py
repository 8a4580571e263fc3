"""Waits for a lease and releases it, in blocking or asynchronous code."""

import asyncio
import concurrent.futures
import functools
import inspect
import math
import threading
import time
import warnings
import weakref
from collections.abc import Awaitable, Callable
from typing import NoReturn, TypeVar

from ._cancel import CancelOnLoss
from ._errors import Error, LeaseLost, Unavailable
from ._lease import ActiveRun, Lease, run_blocking
from ._request import Json
from ._run import Run, check_asynchronous, check_finished, check_key, decode_run
from ._threads import TICK, now, uses_gevent
from ._transport import Transport, log
from ._zone import zone_warning

T = TypeVar("T")
MIN_RETENTION = 3600  # of run records, in seconds


class Holder:
    """The result of Client.lease. Use it once, in a with or async with statement."""

    def __init__(
        self, transport: Transport, name: str, ttl: float | None, wait: float, at_most: float, owner: Json
    ) -> None:
        self._transport, self._name, self._ttl, self._owner = transport, name, ttl, owner
        self._wait, self._wait_until = wait, 0.0
        self._at_most = at_most
        self._lease: Lease | None = None
        self._used = self._granted = False
        self._cancel_at = math.inf  # when to end the call of a thread whose asynchronous caller has left
        self._busy = threading.Lock()  # held by the thread that works for an asynchronous caller

    def __enter__(self) -> Lease:
        self._begin(blocking=True)
        try:
            lease = self._acquire()
            lease._set_time_limit(self._at_most)
            return lease
        except BaseException:
            self._release()
            raise

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._release()
        if self._lease and error is None and not self._lease._released_in_time:
            self._lease.check()

    async def __aenter__(self) -> Lease:
        self._begin(blocking=False)
        try:
            lease = await self._in_thread(self._acquire)
            lease._set_time_limit(self._at_most)

            self._cancel_on_loss = CancelOnLoss(lease)
            self._cancel_on_loss.__enter__()
            return lease
        except BaseException:
            await self._release_async()
            raise

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        try:
            self._cancel_on_loss.__exit__(kind, error, traceback)
        finally:
            await self._in_thread(lambda: self.__exit__(kind, error, traceback))

    def __call__(self, function: NoReturn) -> NoReturn:
        self._used = True
        raise TypeError("Client.lease is not a decorator: use with or async with inside the function")

    def __del__(self) -> None:
        if not self._used:
            message = f"lease {self._name!r} was never acquired: use Client.lease in a with statement"
            warnings.warn(message, RuntimeWarning, stacklevel=2)

    def _run(self, work: Callable[[ActiveRun], object], key: str | None, schedule: str | None, retry: bool) -> Run:
        self._begin(blocking=True)
        try:
            return run_blocking(lambda: self._start(key, schedule, retry), work, self._at_most)
        finally:
            self._release()

    async def _run_async(
        self, work: Callable[[ActiveRun], Awaitable[object]], key: str | None, schedule: str | None, retry: bool
    ) -> Run:
        self._begin(blocking=False)
        check_asynchronous(work)
        run = None
        try:
            run = await self._in_thread(lambda: self._start(key, schedule, retry))
            if not isinstance(run, ActiveRun):
                return run
            with run.lease._limit_work(self._at_most), CancelOnLoss(run.lease):
                result = work(run)  # a plain function has now done its work, which must not be repeated
                check_finished(await result if inspect.isawaitable(result) else result)
        except BaseException as err:
            if isinstance(run, ActiveRun):
                await self._in_thread(functools.partial(run.lease._record, run, err))
            raise
        else:
            return await self._in_thread(functools.partial(run.lease._record, run, None))
        finally:  # a cancellation must not discard a result that is being recorded
            await self._release_async(self._transport.timeout if run else 0)

    def _begin(self, blocking: bool) -> None:
        if self._used:
            raise RuntimeError("the result of Client.lease can be used only once: call it again")
        self._used, self._wait_until = True, now() + self._wait
        if blocking and self._wait and in_asyncio():
            log.warning("canceling a task cannot end the wait for lease %r: use async with or run_async", self._name)

    def _check_canceled(self) -> None:
        # After the grant, the work may have a result, which must be recorded even as the program ends.
        if now() >= self._cancel_at or not self._granted and asyncio_has_ended():
            raise Error("canceled")

    def _acquire(self) -> Lease:
        while True:
            lease = Lease(self._transport, self._name, self._ttl, self._owner, self._wait_until, self._check_canceled)
            self._lease, self._granted = lease, False
            if lease._acquire():
                self._transport.check_addresses(None if uses_gevent() else lease._idle, self._check_canceled)
                self._check_canceled()
                self._granted = True
                return lease
            lease.release()
            if now() >= self._wait_until + self._transport.timeout:
                raise Unavailable(f"timed out: lease {self._name!r} ended before it could be used")
            time.sleep(TICK)

    def _start(self, key: str | None, schedule: str | None, retry: bool) -> Run:
        """Acquire the lease and start the key. Until the wait ends, a lost lease is acquired again."""
        if (key is None) == (schedule is None):
            raise TypeError("pass either key or schedule")
        if schedule is not None:
            due = self._due(schedule)
            if not (key := due["key"]):
                return decode_run(due["skipped"], skipped=True)
        key = check_key(key)
        while True:
            lease = self._acquire()
            try:
                return lease._start(key, retry, scheduled=schedule is not None)
            except LeaseLost:
                if now() >= self._wait_until:
                    raise
            lease.release()
            time.sleep(TICK)

    def _due(self, schedule: str) -> Json:
        def ask(at: float) -> Json:
            body = {"lease": self._name, "schedule": schedule, "at_unix_ms": int(at * 1000), "site": self._owner["site"]}
            return self._transport.call(
                "/v1/job/schedule",
                lambda: body | {"waited_ms": int((now() - began) * 1000)},
                purpose=f"record the schedule of {self._name!r}",
                timeout=self._wait + self._transport.timeout,
                check=self._check_canceled,
            ).body

        if warning := zone_warning(schedule):
            log.warning("%s", warning)
        started, began = time.time(), now()
        found = ask(started)
        # The wall clock may have been set since the start, so the elapsed time comes from the monotonic one.
        behind = int(found.get("now_unix_ms", 0)) / 1000 - (started + now() - began)
        if behind > MIN_RETENTION and ask(started + behind)["key"] != found["key"]:
            raise Error(
                f"the scheduler's clock is {behind:.0f} s behind the cluster's, "
                f"so it would run the old key {found['key']!r}: correct the clock"
            )
        for warning in found["job"]["warnings"]:
            log.warning("%s", warning)
        return found

    def _release(self) -> None:
        if self._lease:
            self._lease.release()

    async def _release_async(self, grace: float = 0) -> None:
        self._cancel_at = now() + grace
        await self._in_thread(self._release)

    async def _in_thread(self, call: Callable[[], T]) -> T:
        """Run call after earlier ones. It has its own thread, because waiters could fill a pool."""
        future: concurrent.futures.Future[T] = concurrent.futures.Future()
        future.set_running_or_notify_cancel()

        def run() -> None:
            try:
                with self._busy:
                    future.set_result(call())
            except Exception as err:
                future.set_exception(err)

        try:
            threading.Thread(target=run, name="coordd", daemon=True).start()
        except RuntimeError:  # without a free thread, block the loop rather than lose a result
            run()
        return await asyncio.wrap_future(future)


def in_asyncio() -> bool:
    """Report whether the caller is a coroutine, or was started by asyncio.to_thread."""
    return bool(asyncio._get_running_loop()) or threading.current_thread().name.startswith("asyncio_")


def asyncio_has_ended() -> bool:
    """Report whether asyncio.run, which has canceled its tasks, is waiting for the caller's thread to end.

    No public API shows that. A worker's first argument is a weak reference to its executor.
    """
    thread = threading.current_thread()
    args = getattr(thread, "_args", ()) if thread.name.startswith("asyncio_") else ()
    return any(isinstance(a, weakref.ref) and getattr(a(), "_shutdown", False) for a in args)
