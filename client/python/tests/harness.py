"""Real coordd processes, and a proxy that injects faults."""

import contextlib
import http.client
import http.server
import json
import os
import random
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

Json = dict[str, Any]
Reply = tuple[int, Json]

PACKAGE = Path(__file__).resolve().parents[1]
BINARY = PACKAGE.parents[1] / "bin" / "coordd"
DEAD = "http://127.0.0.1:1"
PATIENCE = 30.0  # limits every wait, with room for a loaded machine


def eventually(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.02)


def free_ports() -> int:
    """Return the first of 22 free ports, below the range that the kernel assigns."""
    while True:
        first = random.randrange(2000, 9000)
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            for port in range(first, first + 22):
                # Without SO_REUSEADDR, which some of the tests' servers lack, a port in TIME_WAIT is not free.
                stack.enter_context(socket.socket()).bind(("127.0.0.1", port))
            return first


def command(*args: object) -> None:
    subprocess.run([BINARY, *map(str, args)], check=True, timeout=PATIENCE)


@contextlib.contextmanager
def server(*args: object) -> Iterator[None]:
    with subprocess.Popen([BINARY, *map(str, args)]) as process:
        try:
            yield
        finally:
            process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(2)
            process.kill()


@contextlib.contextmanager
def python(script: str, *args: str) -> Iterator["subprocess.Popen[str]"]:
    env = os.environ | {"PYTHONPATH": str(PACKAGE / "src")}
    argv = [sys.executable, "-uc", "import coordd, os, signal, sys\n" + script, *args]
    pipe = subprocess.PIPE
    with subprocess.Popen(argv, env=env, text=True, stdin=pipe, stdout=pipe) as process:
        try:
            yield process
        finally:
            process.kill()


def request(port: int, path: str, body: Json | None = None) -> Reply:
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, PATIENCE)) as conn:
        text = None if body is None else json.dumps(body)
        conn.request("POST" if text else "GET", path, text, {"Content-Type": "application/json"})
        response = conn.getresponse()
        return response.status, json.load(response)


def error(status: int, code: str, **details: object) -> Reply:
    return status, {"error": {"code": code, "message": f"injected {code}", "details": details}}


class Cluster:
    def __init__(self, port: int) -> None:
        self.addr = ",".join(f"127.0.0.1:{port + i}" for i in (0, 10, 20))
        self.port = port + 1  # of the first member's JSON API
        self.url = f"http://127.0.0.1:{self.port}"

    def get(self, path: str) -> Json:
        status, body = request(self.port, path)
        assert status == 200, body
        return body

    def lease(self, name: str) -> Json:
        return dict(self.get(f"/v1/lease?name={name}")["lease"])

    def waiters(self, name: str) -> list[str]:
        return [w["id"] for w in self.get(f"/v1/queue?name={name}")["waiters"]]


Rule = Callable[[Json, Callable[[], Reply]], Reply | None]


class Proxy(http.server.ThreadingHTTPServer):
    """Forwards to a member. A path's rule gets the body and a function that forwards it, and
    returns the reply, or None to close the connection."""

    def __init__(self, port: int) -> None:
        # Without the status, clients cannot discover a way around the proxy.
        self.rules: dict[str, Rule] = {"status": lambda *_: error(403, "PERMISSION_DENIED")}
        self.requests: list[tuple[str, Json]] = []
        self.thawed = threading.Event()
        proxy = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                text = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                body = json.loads(text) if text else None
                path = self.path.partition("?")[0].removeprefix("/v1/")
                proxy.requests.append((path, body or {}))
                rule = proxy.rules.get(path, lambda _, forward: forward())
                with contextlib.suppress(OSError):
                    if reply := rule(body or {}, lambda: request(port, self.path, body)):
                        self.send_response_only(reply[0])
                        self.end_headers()
                        self.wfile.write(json.dumps(reply[1]).encode())

            do_GET = do_POST

        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"

    def sent(self, path: str) -> list[Json]:
        return [body for p, body in self.requests if p == path]

    def freeze(self, body: Json, forward: Callable[[], Reply]) -> None:
        self.thawed.wait()

    def once(self, path: str, rule: Rule) -> None:
        def first(body: Json, forward: Callable[[], Reply]) -> Reply | None:
            self.rules.pop(path, None)
            return rule(body, forward)

        self.rules[path] = first


def lose_response(body: Json, forward: Callable[[], Reply]) -> None:
    forward()
