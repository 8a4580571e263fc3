import contextlib
import os
import secrets
import threading
from collections.abc import Callable, Iterator

import pytest
from harness import Cluster, Proxy, eventually, free_ports, request, server

import coordd
from coordd import _holder, _lease, _request, _standby, _threads, _transport

for variable in [v for v in os.environ if v.startswith("COORDD_")]:
    del os.environ[variable]


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    port = free_ports()

    def ready() -> bool:
        with contextlib.suppress(OSError):
            return all(request(port + i, "/readyz")[0] == 200 for i in (1, 11, 21))
        return False

    with server("dev", "--listen", f"127.0.0.1:{port}"):
        eventually(ready)
        yield Cluster(port)


@pytest.fixture
def client(cluster: Cluster) -> coordd.Client:
    return coordd.Client(cluster.addr)


@pytest.fixture
def proxy(cluster: Cluster) -> Iterator[Proxy]:
    with Proxy(cluster.port) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.02,)).start()
        yield proxy
        proxy.thawed.set()
        proxy.shutdown()


@pytest.fixture
def name() -> str:
    return secrets.token_hex(8)


@pytest.fixture
def advance(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Moves the client's clock forward without firing timers, as a suspend does."""
    real, jumps = _threads.now, [0.0]
    for module in _holder, _lease, _request, _standby, _transport:
        monkeypatch.setattr(module, "now", lambda: real() + sum(jumps))
    return jumps.append
