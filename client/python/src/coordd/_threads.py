"""The clock, and threads that run whatever the application's own code does."""

import _thread
import atexit
import collections
import contextlib
import math
import os
import queue
import signal
import sys
import threading
import time
from collections.abc import Callable

# Timers stop while the machine is suspended, so no wait lasts longer than this, or a Timer's limit.
TICK = 0.25


def now() -> float:
    """Return monotonic seconds. On Linux and macOS they include time spent suspended."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    elif sys.platform == "darwin":
        return time.clock_gettime(time.CLOCK_MONOTONIC)
    else:
        return time.monotonic()


def native_lock() -> threading.RLock:
    """Return a reentrant lock that gevent does not replace. Its holder must not block."""
    lock: threading.RLock = getattr(_thread, "RLock")()
    return lock


def uses_gevent() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return bool(monkey and monkey.is_anything_patched())


class Timer:
    """A sleep of at most limit seconds, which another thread or a signal handler can end.

    Polling at every TICK would use much of the CPU of a machine with many holders.
    """

    def __init__(self, limit: float) -> None:
        # gevent's queue does not work between threads.
        self._wakeups: queue.SimpleQueue[None] | None = None if uses_gevent() else queue.SimpleQueue()
        self.limit = TICK if self._wakeups is None else max(TICK, limit)

    def sleep(self, seconds: float) -> None:
        seconds = max(0, min(seconds, self.limit))
        if self._wakeups is None:
            time.sleep(seconds)
            return
        with contextlib.suppress(queue.Empty):
            self._wakeups.get(timeout=seconds)

    def wake(self) -> None:
        if self._wakeups is not None and self._wakeups.empty():
            self._wakeups.put(None)


def refuse_eventlet() -> None:
    patcher = sys.modules.get("eventlet.patcher")
    if patcher and patcher.is_monkey_patched("thread"):
        raise RuntimeError("cannot renew leases in eventlet's threads: use gevent or real threads")


class GeventThreads:
    """The threads that have a gevent hub. One that outlives the interpreter crashes the process."""

    def __init__(self) -> None:
        self.running: set[object] = set()
        self.stopping = False  # such threads must poll it
        atexit.register(self._stop)
        if sys.platform != "win32":
            os.register_at_fork(after_in_child=self.running.clear)

    def start(self, target: Callable[[], None]) -> None:
        def run() -> None:
            try:
                target()
            finally:
                sys.modules["gevent"].get_hub().destroy(destroy_loop=True)
                self.running.discard(run)

        _ = sys.modules["gevent"].get_hub().resolver  # two threads that load it at once stall for a second
        self.running.add(run)
        try:
            sys.modules["gevent.monkey"].get_original("_thread", "start_new_thread")(run, ())
        except RuntimeError:
            self.running.discard(run)
            raise

    def check(self) -> None:
        if self.stopping:
            raise RuntimeError("the process is exiting")

    def _stop(self) -> None:
        self.stopping, deadline = bool(self.running), now() + 5
        while self.running and now() < deadline:
            time.sleep(0.02)


gevent_threads = GeventThreads()


def call_off_hub(target: Callable[[], None]) -> None:
    """Call target, or with gevent only start it, in a thread without a hub. A file that hangs would stop the hub."""
    if uses_gevent():
        with contextlib.suppress(RuntimeError):  # no more threads can start
            sys.modules["gevent.monkey"].get_original("_thread", "start_new_thread")(target, ())
            return
    target()


def spawn(target: Callable[[], None]) -> None:
    """Start a daemon thread of the operating system. A greenlet would wait for busy code."""

    def run() -> None:
        if sys.platform != "win32":  # the application may have made SIGPIPE fatal
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGPIPE])
        target()
        note_exit()

    if uses_gevent():
        gevent_threads.start(run)
    else:
        threading.Thread(target=run, name="coordd", daemon=True).start()


discovering: dict[object, float] = {}  # for each thread of in_background, until when to wait for it
exiting: collections.deque[int] = collections.deque(maxlen=64)  # see note_exit


def note_exit() -> None:
    """Record that this thread is about to end. It then takes OpenSSL's locks, to free its state there."""
    if sys.platform == "linux" and not uses_gevent():
        exiting.append(threading.get_native_id())


def await_discovery() -> None:
    """Give handshakes and threads a moment to end. An exit during one can crash, and a fork can inherit its locks."""
    deadline = time.monotonic() + 1
    while time.monotonic() < min(deadline, max(list(discovering.values()), default=0)):
        time.sleep(0.005)
    for thread in list(exiting):
        while time.monotonic() < deadline and os.path.exists(f"/proc/self/task/{thread}"):
            time.sleep(0.001)
    exiting.clear()


atexit.register(await_discovery)
if sys.platform != "win32":
    os.register_at_fork(before=await_discovery, after_in_child=discovering.clear)


def in_background(work: Callable[[], None], awaited: float = math.inf) -> None:
    """Run work in a thread that await_discovery waits for in its first seconds. Without a free thread, skip it."""

    def run() -> None:
        try:
            work()
        finally:
            note_exit()  # before await_discovery stops waiting
            discovering.pop(run, None)

    discovering[run] = time.monotonic() + awaited
    try:
        spawn(run)
    except RuntimeError:
        discovering.pop(run, None)
