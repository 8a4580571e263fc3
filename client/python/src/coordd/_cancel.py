"""Cancels asynchronous work when its lease is lost."""

import asyncio

from ._lease import Lease
from ._threads import TICK
from ._transport import log


class CancelOnLoss:
    """Cancels the current task once, and turns that cancellation into LeaseLost. Only the loop's thread uses it."""

    def __init__(self, lease: Lease) -> None:
        task = asyncio.current_task()
        if task is None:
            raise RuntimeError("an asynchronous lease must be held inside an asyncio task")

        self._lease = lease
        self._task = task
        self._earlier_cancellations = task.cancelling()
        self._canceled = False

    def __enter__(self) -> None:
        self._timer = self._task.get_loop().call_soon(self._poll)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._timer.cancel()
        if not self._canceled:
            return

        canceled_by_others = self._task.uncancel() > self._earlier_cancellations
        if isinstance(error, asyncio.CancelledError) and not canceled_by_others:
            self._lease.check()

    def _poll(self) -> None:
        # After a pause, the loop may run before the renewal thread does, so it reads the clock itself.
        if remaining := self._lease.remaining():
            self._timer = self._task.get_loop().call_later(min(remaining, TICK), self._poll)
            return

        if self._lease._released_in_time:
            return

        self._canceled = self._task.cancel()
        log.warning("canceling task %r: %s", self._task.get_name(), self._lease._end_reason)
