"""Renewal while the process, its network or its first member is in trouble."""

import errno
import json
import math
import socket
import ssl
import sys
import threading
import types
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from harness import DEAD, PATIENCE, Cluster, Json, Proxy, Reply, error, eventually, free_ports, python, server

import coordd
from coordd import _addresses, _request, _threads, _transport

Advance = Callable[[float], None]


def renews(lease: coordd.Lease, advance: Advance) -> None:
    advance(6)
    eventually(lambda: lease.remaining() > 15 or lease.lost.is_set())
    lease.check()


def fail(error: Exception) -> Callable[..., Any]:
    def call(*args: object, **kwargs: object) -> None:
        raise error

    return call


@pytest.mark.parametrize("fault", ["fails", "hangs"])
def test_dns(proxy: Proxy, name: str, advance: Advance, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    resolve = socket.getaddrinfo

    def broken(host: str, *args: Any, **kwargs: Any) -> Any:
        if host != "localhost":
            return resolve(host, *args, **kwargs)
        if fault == "hangs":
            proxy.thawed.wait()
        raise socket.gaierror(socket.EAI_AGAIN, "no DNS")

    # The proxy closes each connection.
    with coordd.Client(f"http://localhost:{proxy.server_port}").lease(name) as lease:
        monkeypatch.setattr(socket, "getaddrinfo", broken)
        renews(lease, advance)
        monkeypatch.setattr(socket, "getaddrinfo", resolve)


def test_no_descriptors_or_threads(client: coordd.Client, name: str, advance: Advance) -> None:
    with client.lease(name) as lease, pytest.MonkeyPatch.context() as patch:
        patch.setattr(socket, "create_connection", fail(OSError("too many open files")))
        patch.setattr(threading.Thread, "start", fail(RuntimeError("can't start new thread")))
        renews(lease, advance)
        renews(lease, advance)


def test_gevent(cluster: Cluster, name: str) -> None:
    script = """
from gevent import monkey
monkey.patch_all()
import time
with coordd.Client(sys.argv[1]).lease(sys.argv[2], ttl=8) as lease:
    renewed = time.monotonic() + 9
    while time.monotonic() + lease.remaining() < renewed:  # never yields
        lease.check()
    lease.run_once("k", lambda run: None)
while len(os.listdir("/dev/fd")) > 12:
    time.sleep(0.02)
lease = coordd.Client(sys.argv[1]).lease(sys.argv[2]).__enter__()
import atexit
atexit._run_exitfuncs()  # a thread that is left would crash some exits
assert not coordd._threads.gevent_threads.running
"""
    with python(script, cluster.addr, name) as process:
        assert process.wait(PATIENCE) == 0


def test_gevent_outlasts_a_hung_token_file(tmp_path: Path) -> None:
    script = """
from gevent import monkey
monkey.patch_all()
coordd._tls.read_ca = lambda _: None
coordd._tls.Credentials._load_context = lambda *_: __import__("ssl").create_default_context()
credentials = coordd._tls.Credentials(os.devnull, "", "", sys.argv[1])
os.unlink(sys.argv[1])
os.mkfifo(sys.argv[1])
credentials.refresh()
assert credentials.headers()
"""
    (tmp_path / "token").write_text("a.b.c")
    with python(script, str(tmp_path / "token")) as process:
        assert process.wait(PATIENCE) == 0


def test_eventlet_is_refused(client: coordd.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    patcher: Any = types.SimpleNamespace(is_monkey_patched=lambda module: module == "thread")
    monkeypatch.setitem(sys.modules, "eventlet.patcher", patcher)
    pytest.raises(RuntimeError, client.lease, "job")


def test_slow_renewal_is_not_abandoned(proxy: Proxy, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def slow(body: Json, forward: Callable[[], Reply]) -> Reply:
        proxy.rules["renew"] = proxy.freeze
        eventually(lambda: len(proxy.sent("renew")) > _transport.MAX_OPEN_REQUESTS + 1)
        return forward()

    proxy.rules["renew"] = slow
    body = {"name": name, "session": "0" * 31 + "1", "token": 1}
    with pytest.raises(coordd.LeaseLost):  # the response to the first request
        _transport.Transport([proxy.url], None, 3).call("/v1/renew", body, resend_after=0.01)


def test_discovers_members(proxy: Proxy, name: str, advance: Advance) -> None:
    del proxy.rules["status"]
    client = coordd.Client(proxy.url)
    with client.lease(name) as lease:
        eventually(lambda: len(client._transport._discovered) == 3)
        proxy.rules["renew"] = lambda *_: None
        renews(lease, advance)


def test_unreachable_members_are_dialed_rarely(proxy: Proxy, advance: Advance, monkeypatch: pytest.MonkeyPatch) -> None:
    del proxy.rules["status"]
    transport = coordd.Client(proxy.url)._transport
    transport._discover_at = math.inf
    failed: list[_request.Member] = []
    connect = _request.Member.connect

    def only_balancer(member: _request.Member, timeout: float) -> socket.socket:
        if member.listed and member.pin is transport._pin:
            failed.append(member)
            raise TimeoutError
        return connect(member, timeout)

    monkeypatch.setattr(_request.Member, "connect", only_balancer)
    for pause, want in (0, 3), (30, 3), (300, 6):
        advance(pause)
        transport._discover()
        assert len(failed) == want


def test_one_member_does_not_hide_the_others(
    proxy: Proxy, cluster: Cluster, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_transport, "MAX_REFUSED_BACKOFF", 0.01)
    proxy.rules["acquire"] = lambda *_: error(429, "EXHAUSTED", resource=_transport.CLIENT_LIMIT)
    with coordd.Client([proxy.url, cluster.url]).lease(name):
        assert len(proxy.sent("acquire")) == 4
    del proxy.rules["status"]
    proxy.rules["acquire"] = lambda *_: error(403, "PERMISSION_DENIED")
    client = coordd.Client(proxy.url)
    client._transport._discover()
    with client.lease(name):
        pass


def test_retries_reuse_connections_to_members(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    transport = coordd.Client(cluster.addr)._transport
    transport._discover_at = math.inf
    transport._discover()
    opened, statuses = count_connections(monkeypatch), [503] * 9

    def round_trip(_: object, conn: object, path: str, body: object) -> tuple[int, bytes]:
        if path == "/v1/status":
            return 200, json.dumps(cluster.get(path)).encode()
        return statuses.pop() if statuses else 200, b"{}"

    monkeypatch.setattr(_request.Request, "_round_trip", round_trip)
    idle: list[_request.Connection] = []
    transport.call("/v1/renew", {}, resend_after=PATIENCE, idle=idle)
    kept = len(idle)
    _request.close_all(idle)
    assert (len(opened), kept) == (3, 1)


def test_renewal_leaves_a_failing_member_behind_a_balancer(proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:
    opened = count_connections(monkeypatch)
    monkeypatch.setattr(_request.Request, "_round_trip", lambda *_: (503 if len(opened) < 3 else 200, b"{}"))
    idle: list[_request.Connection] = []
    _transport.Transport([proxy.url], None, 5).call("/v1/renew", {}, idle=idle, patient_until=0)
    _request.close_all(idle)


def test_renewal_returns_to_a_failing_member_if_the_balancer_is_silent(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    used: list[_request.Connection] = []

    def round_trip(_: object, conn: _request.Connection, *request: object) -> tuple[int, bytes]:
        used.append(conn)
        if conn is not used[0]:
            raise TimeoutError
        return 503 if len(used) == 1 else 200, b"{}"

    monkeypatch.setattr(_request.Request, "_round_trip", round_trip)
    idle: list[_request.Connection] = []
    transport = _transport.Transport([proxy.url], None, 5)
    transport.call("/v1/renew", {}, resend_after=PATIENCE, idle=idle, patient_until=0)
    _request.close_all(idle)
    assert len(used) == 3


def test_reclaim_needs_no_new_connection_to_a_balancer(proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:
    opened = count_connections(monkeypatch)
    replies = {"/v1/renew": (503, json.dumps(error(503, "GRACE")[1]).encode()), "/v1/reclaim": (200, b"{}")}
    monkeypatch.setattr(_request.Request, "_round_trip", lambda _, conn, path, body: replies[path])
    member = _request.Member(proxy.url, False)
    idle: list[_request.Connection] = []
    for path in replies:
        _request.Request(member, None, idle).send(path, b"{}", PATIENCE)
    _request.close_all(idle)
    assert len(opened) == 1  # another might lead to the lost site


@pytest.mark.parametrize("listed", [True, False])
def test_busy_member_gets_one_request(proxy: Proxy, listed: bool) -> None:
    proxy.rules["renew"] = proxy.freeze
    transport = _transport.Transport([proxy.url], None, 1.5)
    transport._configured[0].listed = listed  # otherwise it may be a load balancer
    with pytest.raises(coordd.Unavailable):
        transport.call("/v1/renew", {}, resend_after=0.4, patient_until=0)
    eventually(lambda: len(proxy.sent("renew")) > (0 if listed else 1))
    assert not listed or len(proxy.sent("renew")) == 1


@pytest.mark.parametrize("holds", [True, False], ids=["holds", "frozen"])
def test_renewal_stays_with_a_slow_member_at_first(proxy: Proxy, cluster: Cluster, holds: bool) -> None:
    def hold(*_: object) -> Reply:
        proxy.thawed.wait(0.3 if holds else None)
        return error(503, "NO_QUORUM")

    proxy.rules["renew"] = hold
    transport = _transport.Transport([proxy.url, cluster.url], None, PATIENCE)
    transport._configured[0].listed = True
    body, start = {"name": "free", "session": "0" * 31 + "1", "token": 1}, _threads.now()
    with pytest.raises(coordd.LeaseLost):  # the response of the second member
        transport.call("/v1/renew", body, resend_after=0.2, patient_until=start + 1)
    assert _threads.now() - start >= 1


def test_renewal_stays_with_a_member_that_holds_it_behind_a_balancer(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened, replies = count_connections(monkeypatch), [(0, 200), (0.5, 503), (0.5, 200)]

    def round_trip(*_: object) -> tuple[int, bytes]:
        delay, status = replies.pop(0) if replies else (0, 200)
        proxy.thawed.wait(delay)
        return status, json.dumps(error(status, "NO_QUORUM")[1]).encode()

    monkeypatch.setattr(_request.Request, "_round_trip", round_trip)
    monkeypatch.setattr(_request.Request, "exchange_quickly", lambda *_: None)
    transport = _transport.Transport([proxy.url], None, PATIENCE)
    idle: list[_request.Connection] = []
    for resend_after in PATIENCE, 0.3:
        transport.call("/v1/renew", {}, resend_after=resend_after, idle=idle, patient_until=math.inf)
    _request.close_all(idle)
    assert len(opened) == 1


@pytest.mark.parametrize("expects_delay", [True, False])
def test_late_renewal_waits_only_for_an_explained_delay(expects_delay: bool) -> None:
    request = _request.Request(_request.Member("balancer:7420", False), None)
    request.connected, request.connection = True, _request.Connection(request.member, None)
    request.connection.last_read, request.connection.expects_delay = _threads.now(), expects_delay
    assert bool(_transport.busy_members([request], PATIENCE, patient=False)) == expects_delay


def test_urgent_renewal_dials_a_balancer_often_and_keeps_slow_requests(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    def slow(*_: object) -> Reply:
        eventually(lambda: len(proxy.sent("renew")) > 2 * _transport.MAX_OPEN_REQUESTS)
        return 200, {}

    monkeypatch.setattr(_transport, "URGENT_RESEND", 0.02)
    monkeypatch.setattr(_transport, "SLOW_RESPONSE", 0)
    replies = iter([slow])
    proxy.rules["renew"] = lambda *request: next(replies, proxy.freeze)(*request)
    transport = _transport.Transport([proxy.url], None, PATIENCE / 2)
    transport.call("/v1/renew", {}, resend_after=PATIENCE, patient_until=0, urgent_from=0)


def test_holder_redials_a_balancer_that_leaves_handshakes_unanswered(
    client: coordd.Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    unlucky, done, connect = list(range(9)), threading.Event(), _request.Request._open

    def open_silently(request: _request.Request, conn: _request.Connection, timeout: float) -> None:
        if unlucky:
            unlucky.pop()
            request.connected, conn.context = True, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            done.wait(PATIENCE)
            raise TimeoutError
        connect(request, conn, timeout)

    client._transport._discover_at = math.inf
    with client.lease(name, ttl=100) as lease:
        checkpoint = lease.checkpoint()
        monkeypatch.setattr(_request.Request, "_open", open_silently)
        checkpoint.put(b"1")  # at the usual interval, it would time out
    done.set()


def count_connections(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    opened: list[str] = []
    connect = _request.Member.connect

    def counted(member: _request.Member, timeout: float) -> socket.socket:
        opened.append(str(member))
        return connect(member, timeout)

    monkeypatch.setattr(_request.Member, "connect", counted)
    return opened


def test_holder_discovers_on_its_own_connection(
    client: coordd.Client, name: str, advance: Advance, monkeypatch: pytest.MonkeyPatch
) -> None:
    transport = client._transport
    transport._discover_at = math.inf
    with client.lease(name, ttl=100):
        opened, transport._discover_at = count_connections(monkeypatch), 0
        advance(30)
        eventually(lambda: all(member.listed for member in transport._configured))
        assert not opened


def test_renewal_needs_no_new_thread(client: coordd.Client, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    client._transport._discover_at = math.inf
    with client.lease(name, ttl=100) as lease, monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", lambda _: pytest.fail("a thread was started"))
        lease._renew(PATIENCE, lease.check)


def test_closed_connection_is_replaced_at_the_same_member(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    transport, opened = coordd.Client(cluster.addr)._transport, count_connections(monkeypatch)
    idle: list[_request.Connection] = []
    for _ in range(2):
        transport.call("/v1/status", resend_after=PATIENCE, idle=idle, patient_until=0)
        idle[0].sock.shutdown(socket.SHUT_RDWR)
    _request.close_all(idle)
    assert opened == [str(transport._configured[0])] * 2


def test_result_is_recorded_without_a_free_descriptor(client: coordd.Client, name: str) -> None:
    def refuse(*_: object) -> socket.socket:
        raise OSError(errno.EMFILE, "Too many open files")

    def work(run: coordd.ActiveRun) -> None:
        patch.setattr(socket, "create_connection", refuse)

    with client.lease(name) as lease, pytest.MonkeyPatch.context() as patch:
        assert lease.run_once("key", work).outcome == "completed"


def test_ignores_members_of_another_cluster(proxy: Proxy, name: str) -> None:
    def other(body: Json, forward: Callable[[], Reply]) -> Reply:
        return 200, {"cluster": forward()[1]["cluster"] | {"cluster": "other"}}

    proxy.rules["status"] = other
    transport = coordd.Client(proxy.url)._transport
    transport._discover()
    assert not transport._discovered


def test_denial_by_a_stranger_does_not_end_a_call(cluster: Cluster, proxy: Proxy, name: str) -> None:
    def electing(body: Json, forward: Callable[[], Reply]) -> Reply:
        return forward() if len(proxy.sent("acquire")) > 3 else error(503, "NO_QUORUM")

    with Proxy(cluster.port) as stranger:
        threading.Thread(target=stranger.serve_forever, args=(0.02,), daemon=True).start()
        proxy.rules["acquire"], stranger.rules["acquire"] = electing, lambda *_: error(403, "PERMISSION_DENIED")
        client = coordd.Client([stranger.url, proxy.url])
        with client.lease(name):
            pass
        proxy.rules["acquire"] = stranger.rules["acquire"]
        with pytest.raises(coordd.AccessDenied), client.lease(name):
            pass
        stranger.shutdown()


def test_asks_a_silent_address_again(cluster: Cluster, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_addresses, "RECHECK_AFTER", 0)
    other = f"127.0.0.1:{free_ports()}"
    client = coordd.Client(f"{cluster.addr},{other}")
    with client.lease(name):
        pass
    with server("dev", "--listen", other):
        with coordd.Client(other, timeout=PATIENCE).lease(name):
            pass  # it serves
        with pytest.raises(coordd.Error, match="two clusters"), client.lease(name):
            pass
    with pytest.raises(coordd.Error, match="two clusters"), client.lease(name):
        pass  # it may only be restarting
    client._transport._address_check._error_ends = 0
    with client.lease(name):
        pass


def test_stays_with_one_cluster(cluster: Cluster, proxy: Proxy, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    port, ran = free_ports(), list[coordd.ActiveRun]()
    with server("dev", "--listen", f"127.0.0.1:{port}"):
        other = f"127.0.0.1:{port}"
        with coordd.Client(other, timeout=PATIENCE).lease(name):
            pass  # it serves
        with pytest.raises(coordd.Error, match="two clusters"):
            coordd.Client(f"{cluster.addr},{other}").run(name, ran.append, key="key")
        assert not ran
        assert not cluster.lease(name)["held"]

        client = coordd.Client(f"{cluster.addr},{other}")
        client._transport._address_check._silent.clear()  # as if the other cluster were silent for the check
        client.run(name, ran.append, key="key")
        client._transport._preferred = client._transport._configured[-1]  # as after a failover
        assert client.run(name, ran.append, key="key").skipped
        with client.lease(name), pytest.raises(coordd.Held):  # a queued acquire is sent to the next address too
            coordd.Client(f"{cluster.url},{other}").run(name, ran.append, key="key", wait=3)

        own = cluster.get("/v1/status")["cluster"]["cluster"]
        monkeypatch.setenv("COORDD_JOB_CLUSTER", f"{own}@{cluster.addr},{other}")
        assert coordd.Client(f"{other},{cluster.addr}").run(name, ran.append, key="key").skipped
        with coordd.Client(other).lease(name):
            pass  # it does not apply to other addresses

        monkeypatch.delenv("COORDD_JOB_CLUSTER")
        monkeypatch.setenv("COORDD_CLUSTER_ID", own)
        assert coordd.Client(f"{other},{cluster.addr}").run(name, ran.append, key="key").skipped
        with pytest.raises(coordd.Unavailable, match="wrong cluster"):
            coordd.Client(other, timeout=0.5).run(name, ran.append, key="key")
    with pytest.raises(coordd.Unavailable, match="too old"):  # the proxy drops all headers
        coordd.Client(proxy.url, timeout=0.5).run(f"{name}-2", ran.append, key="key")
    chosen = coordd.Client(proxy.url)._transport
    with client.lease(name) as lease:  # a holder keeps its lease at such a member
        monkeypatch.setattr(lease, "_transport", chosen)
        proxy.once("renew", lambda *_: error(409, "NOT_HELD"))  # as from another cluster
        lease._renew(PATIENCE, lease.check)
        assert len(proxy.sent("renew")) >= 2
    assert len(ran) == 1
    for invalid in "staging", "":
        with pytest.raises(ValueError, match="cluster_id"):
            coordd.Client(cluster_id=invalid)


@pytest.mark.parametrize("is_default", [True, False])
def test_says_what_it_waits_for(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, is_default: bool
) -> None:
    monkeypatch.setattr(_transport, "WARN_AFTER", 0.2)
    if is_default:
        monkeypatch.setattr(_transport, "DEFAULT_ADDR", DEAD)
    with pytest.raises(coordd.Unavailable) as caught, coordd.Client(DEAD, timeout=0.5).lease("job"):
        pass
    assert "waiting to acquire lease 'job'" in caplog.text
    assert ("coordd dev" in str(caught.value)) == is_default
    assert ("check that a member is running" in str(caught.value)) != is_default
    assert "HTTP port of" not in str(caught.value)


def test_explains_the_port_that_it_derived() -> None:
    port = free_ports()
    with pytest.raises(coordd.Unavailable) as caught:
        list(coordd.Client(f"127.0.0.1:{port}", timeout=1).runs("job"))
    assert f"127.0.0.1:{port + 1} (the HTTP port of 127.0.0.1:{port}): " in str(caught.value)


def test_timer_sleeps_until_it_is_woken() -> None:
    timer = _threads.Timer(PATIENCE)
    sleeper = threading.Thread(target=timer.sleep, args=(math.inf,))
    sleeper.start()
    sleeper.join(2 * _threads.TICK)
    assert sleeper.is_alive()
    timer.wake()
    sleeper.join(PATIENCE / 2)
    assert not sleeper.is_alive()


def test_slow_renewal_starts_no_discovery(client: coordd.Client, name: str, advance: Advance) -> None:
    transport = client._transport
    transport._discover_at = math.inf
    with client.lease(name, ttl=100) as lease:
        transport._discover_at = 0
        lease._renew(PATIENCE, lambda: advance(0.6))
        assert transport._discover_at == 0
