#!/usr/bin/env python3
"""Run a job only while holding a coordd lease, using the HTTP API.

    python3 worker.py nightly

Requires Python 3.8 or later. Put your job in work(). Use small steps, start each only if
lease.remaining() is long enough, and pass the token with every write. For a job that cannot check
the time, use `coordd run`, which stops it before the lease expires.

Exit codes: 0 success, 64 invalid argument, 69 cluster unavailable or in a grace period, 75 lease
held by another client, 76 lease lost.
"""
import argparse
import http.client
import json
import os
import secrets
import signal
import sys
import threading
import time
import urllib.parse

MAX_CLOCK_DRIFT = 0.01  # the largest allowed difference between clock rates


def now():
    """Return monotonic seconds. On Linux this includes time spent suspended."""
    if hasattr(time, "CLOCK_BOOTTIME"):
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    return time.monotonic()


class Rejected(Exception):
    """The cluster definitely rejected the request. The code attribute gives the reason."""

    def __init__(self, error):
        super().__init__(error["message"])
        self.code = error["code"]


class UnknownOutcome(Exception):
    """The request may have taken effect, or may still do so."""


class Grace(Exception):
    """A takeover started a grace period. Holders must reclaim, and new grants are paused."""

    def __init__(self, error):
        super().__init__(error["message"])
        self.epoch = error["details"]["epoch"]
        self.remaining = error["details"]["grace_remaining_ms"] / 1000


class Lost(Exception):
    """The lease has ended or is about to expire."""


class Nodes:
    """A cluster's HTTP addresses. After a failure, the next request uses the next node."""

    def __init__(self, urls):
        self.hosts = [urllib.parse.urlsplit(url).netloc for url in urls]
        self.index = 0  # index of the current node

    def post(self, path, body, timeout):
        index = self.index
        conn = http.client.HTTPConnection(self.hosts[index], timeout=timeout)
        try:
            conn.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
            response = conn.getresponse()
            status, body = response.status, json.loads(response.read())
        except (OSError, http.client.HTTPException, ValueError) as err:
            self.index = (index + 1) % len(self.hosts)
            raise UnknownOutcome(f"{self.hosts[index]}: {err}") from err
        finally:
            conn.close()
        if status == 200:
            return body
        if body["error"]["code"] == "GRACE":
            raise Grace(body["error"])
        if status in (500, 503, 504):
            self.index = (index + 1) % len(self.hosts)
            raise UnknownOutcome(f'{self.hosts[index]}: {body["error"]["message"]}')
        raise Rejected(body["error"])


class Lease:
    """A granted lease, as returned by acquire()."""

    def __init__(self, nodes, name, session, grant, ttl, deadline):
        self.nodes, self.name, self.session, self.token, self.ttl = nodes, name, session, grant["token"], ttl
        self.granted = {k: grant[k] for k in ("proof", "ttl_ms", "acquired_at_unix_ms")}  # for reclaims
        self.lock = threading.Lock()  # guards deadline and end_reason
        self.deadline = deadline
        self.end_reason = None  # set once the lease is no longer valid
        self.done = threading.Event()  # stops the heartbeat
        self.heartbeat = threading.Thread(target=self.renew_loop, daemon=True)

    def remaining(self):
        """Return the seconds of validity left, without a network call. Once 0, it stays 0."""
        with self.lock:
            if self.end_reason is None and now() >= self.deadline:
                self.end_reason = "the lease was not renewed in time"
            return 0 if self.end_reason else self.deadline - now()

    def body(self):
        return {"name": self.name, "session": self.session, "token": self.token}

    def renew_or_reclaim(self):
        """Renew the lease, or reclaim it after a takeover. Return whether that succeeded."""
        try:
            return self.extend("/v1/renew", self.body())
        except Grace as grace:
            request = dict(self.body(), epoch=grace.epoch, **self.granted)
        if self.remaining() == 0:
            return False  # an expired lease must not be reclaimed
        try:
            return self.extend("/v1/reclaim", request)
        except Grace:
            return False  # another takeover; the next renewal returns its epoch

    def extend(self, path, body):
        """Send a renew or reclaim request. Return whether it extended the deadline."""
        sent = now()  # the deadline counts from before the request
        try:
            self.nodes.post(path, body, timeout=min(2, self.ttl / 8))
        except UnknownOutcome:
            return False
        except Rejected as err:
            if err.code == "NOT_HELD":
                with self.lock:
                    self.end_reason = self.end_reason or str(err)
            return False
        if self.remaining() == 0:
            return False  # the response came too late
        with self.lock:
            self.deadline = sent + self.ttl * (1 - MAX_CLOCK_DRIFT)
        return True

    def renew_loop(self):
        pause = self.ttl / 4
        while not self.done.wait(pause) and self.remaining() > 0:
            pause = self.ttl / 4 if self.renew_or_reclaim() else min(0.5, self.ttl / 20)

    def release(self):
        """Invalidate the lease locally, then release it. Safe to repeat, even if it was lost."""
        with self.lock:
            self.end_reason = self.end_reason or "the lease was released"
        self.done.set()
        if self.heartbeat.is_alive():
            self.heartbeat.join()  # a late reclaim would revive the released lease
        post_best_effort(self.nodes, "/v1/release", self.body())


def post_best_effort(nodes, path, body):
    for _ in range(5):
        try:
            return nodes.post(path, body, timeout=2)
        except Rejected:
            return None  # the lease has already ended
        except UnknownOutcome:
            time.sleep(0.2)
    return None  # the lease will expire


def acquire(nodes, name, ttl, wait):
    """Acquire the lease, queueing for at most wait seconds."""
    session, attempt = secrets.token_hex(16), secrets.token_hex(16)
    first = now()  # retries of the same attempt do not extend the deadline
    try:
        grant = attempt_until(nodes, first + wait, name=name, session=session, attempt=attempt, ttl_ms=int(ttl * 1000))
    except BaseException:  # a request may still have been granted
        post_best_effort(nodes, "/v1/withdraw", {"name": name, "session": session, "attempt": attempt})
        raise
    lease = Lease(nodes, name, session, grant, ttl, first + ttl * (1 - MAX_CLOCK_DRIFT))
    if grant["waited"] or lease.deadline - now() < ttl / 2:
        confirm(lease)
    lease.heartbeat.start()
    return lease


def attempt_until(nodes, end, **request):
    while True:
        wait = max(0, end - now())
        try:
            return nodes.post("/v1/acquire", dict(request, wait_ms=int(wait * 1000)), timeout=wait + 5)
        except UnknownOutcome:
            if now() >= end:
                raise
            time.sleep(0.2)
        except Grace as grace:
            if now() >= end:
                raise
            time.sleep(max(0.2, min(grace.remaining, end - now())))


def confirm(lease):
    """Renew a delayed grant before its first use, because it may be about to expire."""
    lease.deadline = now() + lease.ttl  # only limits the retries; the caller has no lease yet
    while lease.remaining() > 0:
        try:
            if lease.extend("/v1/renew", lease.body()):
                return
        except Grace:
            pass  # an unconfirmed grant must not be reclaimed
        time.sleep(0.05)
    lease.release()
    raise Lost(lease.end_reason)


def work(lease, steps, seconds):
    for step in range(steps):
        if lease.remaining() < seconds:
            raise Lost(lease.end_reason or "the lease is about to expire")
        print(f"step {step} under token {lease.token}", flush=True)  # pass the token to each write
        time.sleep(seconds)


def main():
    parser = argparse.ArgumentParser(description="Work in steps while holding a lease.")
    parser.add_argument("name")
    parser.add_argument("--ttl", type=float, default=20, help="seconds until the lease expires unless renewed")
    parser.add_argument("--wait", type=float, default=60, help="seconds to wait in the queue")
    parser.add_argument("--steps", type=int, default=10)
    parser.add_argument("--seconds", type=float, default=1, help="duration of one step")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # runs the finally block
    nodes = Nodes(os.environ.get("COORDD_URL", "http://127.0.0.1:7421").split(","))
    try:
        lease = acquire(nodes, args.name, args.ttl, args.wait)
    except Rejected as err:
        print(f"worker: {err}", file=sys.stderr)
        return {"HELD": 75, "EXHAUSTED": 69}.get(err.code, 64)
    except (UnknownOutcome, Grace) as err:
        print(f"worker: {err}", file=sys.stderr)
        return 69
    except Lost as err:
        print(f"worker: {err}", file=sys.stderr)
        return 76
    try:
        work(lease, args.steps, args.seconds)
    except Lost as err:
        print(f"worker: {err}", file=sys.stderr)
        return 76
    finally:
        lease.release()
    return 0


if __name__ == "__main__":
    sys.exit(main())
