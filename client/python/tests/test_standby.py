"""The standby connection, behind a TCP load balancer."""

import contextlib
import os
import select
import socket
import socketserver
import threading
from collections.abc import Callable, Iterator

import pytest
from harness import Cluster, eventually

import coordd
from coordd import _lease, _request, _standby, _transport

Advance = Callable[[float], None]


class Balancer(socketserver.ThreadingTCPServer):
    """Leads each connection to the next member in picks, or else to the first member."""

    daemon_threads = True

    def __init__(self, cluster: Cluster) -> None:
        self.picks: list[int] = []
        self.faults: dict[int, str] = {}  # by member: "silent" or "closed"
        self.open: list[int] = []  # the member of each connection
        self.dials = 0
        balancer = self

        class Handler(socketserver.BaseRequestHandler):
            def handle(self) -> None:
                balancer.dials += 1
                member = balancer.picks.pop(0) if balancer.picks else 0
                balancer.open.append(member)
                with self.request, socket.create_connection(("127.0.0.1", cluster.port + 10 * member)) as back:
                    with contextlib.suppress(OSError):
                        balancer.copy(member, self.request, back)
                balancer.open.remove(member)

        super().__init__(("127.0.0.1", 0), Handler)
        self.client = coordd.Client(f"http://127.0.0.1:{self.server_address[1]}")

    def copy(self, member: int, front: socket.socket, back: socket.socket) -> None:
        while self.faults.get(member) != "closed":
            for source in select.select([front, back], [], [], 0.02)[0]:
                if not (data := source.recv(1 << 16)):
                    return
                if member not in self.faults:
                    (back if source is front else front).sendall(data)


@pytest.fixture
def balancer(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Balancer]:
    monkeypatch.setattr(_lease, "STANDBY_DELAY", 0)  # the tests start the checks
    with Balancer(cluster) as balancer:
        threading.Thread(target=balancer.serve_forever, args=(0.02,)).start()
        transport = balancer.client._transport
        transport._discover_at = float("inf")
        eventually(lambda: all(m["reachable"] for m in cluster.get("/v1/status")["cluster"]["members"]))
        transport._discover()
        transport._discovered = []  # only the balancer leads to the members
        transport._sites = dict(zip(sorted(transport._sites), "aab"))
        yield balancer
        balancer.shutdown()


def check(lease: coordd.Lease) -> None:
    lease._check_standby()
    eventually(lambda: not _transport.discovering)


@pytest.mark.parametrize("fault", ["silent", "closed"])
def test_holder_leaves_a_site_without_a_new_connection(
    balancer: Balancer, name: str, advance: Advance, fault: str
) -> None:
    with balancer.client.lease(name) as lease:
        balancer.picks = [0, 1, 2]
        check(lease)
        balancer.faults, balancer.dials = {0: fault, 1: fault}, 0
        eventually(lambda: balancer.open == ([0, 2] if fault == "silent" else [2]))
        for _ in range(2):
            deadline = lease._deadline
            advance(5)
            lease._timer.wake()
            eventually(lambda: lease._deadline > deadline)
        assert balancer.dials == 0
        balancer.faults = {}


def test_standby_is_closed_with_its_lease(balancer: Balancer, name: str) -> None:
    with balancer.client.lease(name) as lease:
        balancer.picks = [2]
        check(lease)
        assert 2 in balancer.open
    eventually(lambda: not balancer.open)


def test_lost_standby_is_replaced_later(balancer: Balancer, advance: Advance) -> None:
    transport = balancer.client._transport
    primary: list[_request.Connection] = []
    transport.call("/v1/status", idle=primary)
    standby = transport.new_standby(primary)

    def dials_after(seconds: float) -> int:
        advance(seconds)
        balancer.picks, balancer.dials = [2], 0
        transport.start_check(standby)
        eventually(lambda: not _transport.discovering)
        return balancer.dials

    assert [dials_after(0), dials_after(_standby.CHECK_EVERY)] == [1, 0]
    balancer.faults = {2: "closed"}
    eventually(lambda: 2 not in balancer.open)
    balancer.faults = {}
    assert [dials_after(_standby.CHECK_EVERY) for _ in range(3)] == [0, 0, 1]


def test_standby_leaves_descriptors_to_the_program(
    balancer: Balancer, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "sysconf", lambda _: 12)
    with balancer.client.lease(name) as lease:
        balancer.dials = 0
        check(lease)
        assert balancer.dials == 0
