import base64
from collections.abc import Callable

import pytest
from harness import Cluster, Json, Proxy, Reply, error, lose_response, request

import coordd


def test_next_holder_resumes(client: coordd.Client, cluster: Cluster, name: str) -> None:
    previous = None
    for value in b"row 1", b"", b"coordd-positions/ is data", bytes(1 << 20), None, b"again":
        with client.lease(name) as lease:
            checkpoint = lease.checkpoint(confirm="all")
            assert checkpoint.data == previous
            checkpoint.put(b"draft")
            checkpoint.delete() if value is None else checkpoint.put(value)
            assert checkpoint.data == value
        previous = value
    assert not cluster.get(f"/v1/checkpoint?lease={name}&key=checkpoint")["checkpoint"]["others"]
    pytest.raises(coordd.LeaseLost, checkpoint.put, b"late")


def test_retried_put_leaves_no_conflict(proxy: Proxy, cluster: Cluster, name: str) -> None:
    with coordd.Client([proxy.url, *cluster.addr.split(",")[1:]]).lease(name) as lease:
        checkpoint = lease.checkpoint("k")
        proxy.once("checkpoint/put", lose_response)
        checkpoint.put(b"1")
        checkpoint.put(b"2")
        assert lease.checkpoint("k").data == b"2"
    found = cluster.get(f"/v1/checkpoint?lease={name}&key=k&complete=true")
    assert not found["checkpoint"]["others"]


def test_positions_of_the_go_client_are_not_data(proxy: Proxy, name: str) -> None:
    with coordd.Client(proxy.url).lease(name) as lease:
        value = base64.b64encode(b'coordd-positions/1 {"stock":""}\nrow 7').decode()

        def add_header(body: Json, forward: Callable[[], Reply]) -> Reply:
            body["data"] = value
            return forward()

        proxy.once("checkpoint/put", add_header)
        lease.checkpoint().put(b"")
        assert lease.checkpoint().data == b"row 7"


def test_incomplete_read_is_not_empty(proxy: Proxy, name: str) -> None:
    def incomplete(body: Json, forward: Callable[[], Reply]) -> Reply:
        return 200, forward()[1] | {"complete": False, "missing": ["n3"]}

    with coordd.Client(proxy.url, timeout=2).lease(name) as lease:
        proxy.once("checkpoint", incomplete)
        assert lease.checkpoint().data is None
        proxy.rules["checkpoint"] = incomplete
        with pytest.raises(coordd.Unavailable, match="n3"):
            lease.checkpoint()


def test_missing_arbiter_is_logged(proxy: Proxy, name: str, caplog: pytest.LogCaptureFixture) -> None:
    def put(body: Json, forward: Callable[[], Reply]) -> Reply:
        return 200, {"receipt": forward()[1]["receipt"] | {"missing": ["the arbiter"]}}

    with coordd.Client(proxy.url).lease(name) as lease:
        checkpoint = lease.checkpoint(confirm="local")
        checkpoint.put(b"recorded")
        proxy.rules["checkpoint/put"] = put
        checkpoint.put(b"1")
        checkpoint.put(b"2")
    assert caplog.text.count("would go undetected") == 1


def test_lost_state_is_not_empty(proxy: Proxy, name: str) -> None:
    def lost(body: Json, forward: Callable[[], Reply]) -> Reply:
        found = forward()[1]
        found["checkpoint"]["n"] = "7"
        return 200, found | {"complete": False, "lost": True}

    proxy.rules["checkpoint"] = lost
    with coordd.Client(proxy.url).lease(name) as lease:
        pytest.raises(coordd.StateLost, lease.checkpoint)
        lease.checkpoint(accept_loss=True).put(b"x")
    assert proxy.sent("checkpoint/put")[0]["n"] == 8


def test_stale_put_ends_the_lease(
    client: coordd.Client, proxy: Proxy, cluster: Cluster, name: str
) -> None:
    with pytest.raises(coordd.LeaseLost), coordd.Client(proxy.url).lease(name, ttl=100) as old:
        checkpoint = old.checkpoint()
        body = {"name": name, "session": proxy.sent("acquire")[0]["session"], "token": old.token}
        request(cluster.port, "/v1/release", body)
        with client.lease(name) as new:
            new.checkpoint(confirm="all").put(b"new")
        with pytest.raises(coordd.LeaseLost, match="stale"):
            checkpoint.put(b"old")
        assert old.lost.is_set()


def test_put_in_a_grace_period_reclaims_at_once(proxy: Proxy, name: str) -> None:
    with coordd.Client(proxy.url).lease(name, ttl=100) as lease:
        grace = error(503, "GRACE", epoch=(lease.token >> 32) + 1)
        accepted: Reply = 200, {}
        proxy.rules["reclaim"] = lambda *_: accepted
        for path in "renew", "checkpoint/put":
            proxy.rules[path] = lambda _, forward: forward() if proxy.sent("reclaim") else grace
        lease.checkpoint().put(b"x")


def test_put_is_retried_until_the_arbiter_records_it(proxy: Proxy, name: str) -> None:
    with coordd.Client(proxy.url).lease(name) as lease:
        checkpoint = lease.checkpoint()
        proxy.once("checkpoint/put", lambda *_: error(504, "UNCONFIRMED", missing=["the arbiter"]))
        checkpoint.put(b"1")
        assert lease.checkpoint().data == b"1"


@pytest.mark.parametrize("winner, merged", [(b"b", b"ab"), (None, None)])
def test_conflicts_are_shown_and_merged(
    client: coordd.Client, name: str, winner: bytes | None, merged: bytes | None
) -> None:
    with client.lease(name) as lease:
        writers = [lease.checkpoint(confirm="all") for _ in range(3)]
        for writes, (writer, value) in enumerate(zip(writers, [None, b"a", winner]), 1):
            for _ in range(writes):  # with equal tokens, the highest write counter wins
                writer.delete() if value is None else writer.put(value)
        assert lease.checkpoint().data == winner

        checkpoint = lease.checkpoint(merge=lambda a, b: bytes(sorted({*a, *b})))
        assert [v.data for v in checkpoint.conflicts] == [winner, b"a", None]
        assert checkpoint.data == merged

        checkpoint.put(b"resolved")
        assert checkpoint.conflicts == lease.checkpoint().conflicts == ()
