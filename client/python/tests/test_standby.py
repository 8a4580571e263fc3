"""The standby connection, behind a TCP load balancer."""

import contextlib
import json
import os
import select
import socket
import socketserver
import threading
from collections.abc import Callable, Iterator

import pytest
from harness import Cluster, Proxy, error, eventually

import coordd
from coordd import _lease, _request, _standby, _transport

Advance = Callable[[float], None]


class Balancer(socketserver.ThreadingTCPServer):
    """Leads each connection to the next member in picks, or else to the first member."""

    daemon_threads = True

    def __init__(self, cluster: Cluster) -> None:
        self.picks: list[int] = []
        self.faults: dict[int, str] = {}  # by member: "silent", "closed" or an error code
        self.open: list[int] = []  # the member of each connection
        self.dials = self.rejections = 0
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
                if (code := self.faults.get(member, "")).isupper() and data.endswith(b"}"):
                    self.rejections += 1
                    body = json.dumps(error(503, code)[1]).encode()
                    front.sendall(b"HTTP/1.1 503 Error\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))
                if member not in self.faults:
                    (back if source is front else front).sendall(data)


@pytest.fixture
def balancer(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Balancer]:
    monkeypatch.setattr(_lease, "STANDBY_DELAY", 0)  # the tests start the checks
    monkeypatch.setattr(_transport, "in_background", lambda work, awaited: work())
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


def new_standby(transport: _transport.Transport) -> tuple[list[_request.Connection], _standby.Standby]:
    primary: list[_request.Connection] = []
    transport.call("/v1/status", idle=primary)
    return primary, transport.new_standby(primary)


@pytest.mark.parametrize("fault", ["silent", "closed", "PERMISSION_DENIED"])
def test_holder_leaves_a_site_without_a_new_connection(
    balancer: Balancer, name: str, advance: Advance, fault: str
) -> None:
    with balancer.client.lease(name) as lease:
        balancer.picks = [0, 1, 2]
        lease._check_standby()
        balancer.faults, balancer.dials = {0: fault, 1: fault}, 0
        eventually(lambda: balancer.open == ([2] if fault == "closed" else [0, 2]))
        for _ in range(2):
            deadline = lease._deadline
            advance(5)
            lease._timer.wake()
            eventually(lambda: lease._deadline > deadline)
            assert not lease._standby.request()  # it is now the primary connection
        assert balancer.dials == 0
        balancer.faults = {}


@pytest.mark.parametrize("code", ["GRACE", "NOT_HELD", "UNAVAILABLE", "PERMISSION_DENIED", "silent"])
def test_standby_ends_a_call_only_with_news_of_the_lease(balancer: Balancer, code: str) -> None:
    transport = balancer.client._transport
    primary, standby = new_standby(transport)
    balancer.picks = [2]
    transport.start_check(standby)
    balancer.faults = {0: "silent", 2: code}
    with pytest.raises(coordd.Error) as raised:
        transport.call("/v1/renew", {}, timeout=2, resend_after=0.2, final=bool, idle=primary, standby=standby)
    assert raised.value.code == (code if code in ("GRACE", "NOT_HELD") else "")
    if code == "silent":
        eventually(lambda: not balancer.open)
    else:
        assert 0 < balancer.rejections <= 10


def test_silent_standby_is_left_sooner_than_a_busy_member(balancer: Balancer, advance: Advance) -> None:
    primary, standby = new_standby(balancer.client._transport)
    balancer.picks = [2]
    balancer.client._transport.start_check(standby)
    _request.close_all(primary)
    member = standby.first_member()
    assert member
    request = _request.Request(member, None)
    member.listed, request.connected, request.connection = True, True, primary[0]
    assert _transport.busy_members([request], 1, patient=True)
    advance(_transport.HELD_INTERVALS)
    assert not _transport.busy_members([request], 1, patient=True)


def test_renewal_leaves_a_member_that_denies_it(proxy: Proxy, cluster: Cluster, name: str) -> None:
    proxy.rules["renew"] = lambda *_: error(403, "PERMISSION_DENIED")
    with coordd.Client([proxy.url, cluster.url]).lease(name, ttl=4) as lease:
        deadline = lease._deadline
        eventually(lambda: lease._deadline > deadline)


def test_denied_renewal_keeps_dialing_a_balancer(balancer: Balancer, name: str) -> None:
    with balancer.client.lease(name, ttl=6) as lease:
        lease._standby.close()
        deadline = lease._deadline
        balancer.picks, balancer.faults[0] = [0] * (_lease.MAX_DENIED_DIALS + 1) + [2, 2], "PERMISSION_DENIED"
        eventually(lambda: lease._deadline > deadline)
        balancer.faults.clear()


def test_session_affinity_causes_a_warning_and_fewer_dials(
    balancer: Balancer, advance: Advance, caplog: pytest.LogCaptureFixture
) -> None:
    _, standby = new_standby(balancer.client._transport)
    balancer.dials = 0
    for _minute in range(25):
        balancer.client._transport.start_check(standby)
        advance(60)
    assert (balancer.dials, caplog.text.count("session affinity")) == (33, 1)


@pytest.mark.parametrize("at_renewal", [False, True])
def test_lease_opens_and_closes_its_standby(
    balancer: Balancer, name: str, at_renewal: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_lease, "STANDBY_DELAY", 0 if at_renewal else 1)
    monkeypatch.setattr(_lease, "MAX_STANDBY_TTL", 200)
    balancer.picks = [0, 2]
    with balancer.client.lease(name, ttl=8 if at_renewal else 200) as lease:
        eventually(lease._standby.request)
    eventually(lambda: not balancer.open)


def test_lost_standby_is_replaced_later(balancer: Balancer, advance: Advance) -> None:
    transport = balancer.client._transport
    _, standby = new_standby(transport)

    def dials_after(seconds: float) -> int:
        advance(seconds)
        balancer.picks, balancer.dials = [2], 0
        transport.start_check(standby)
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
        lease._check_standby()
        assert balancer.dials == 0
