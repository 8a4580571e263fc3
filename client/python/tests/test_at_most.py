import asyncio
import math
from collections.abc import Callable

import pytest
from harness import PATIENCE, Cluster, Json, Proxy, Reply, eventually

import coordd

TIMED_OUT = "RUN_OUTCOME_INTERRUPTED", 1


def records(cluster: Cluster, name: str) -> list[tuple[str, int]]:
    return [(run["outcome"], run["failures"]) for run in cluster.get(f"/v1/runs?lease={name}")["runs"]]


def test_hung_work_is_recorded_and_loses_its_lease(
    client: coordd.Client, cluster: Cluster, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    def hang(run: coordd.ActiveRun) -> None:
        eventually(lambda: records(cluster, name) == [TIMED_OUT])
        eventually(lambda: not cluster.lease(name)["held"])

    with pytest.raises(coordd.LeaseLost, match="limit of 0.1 s"):
        client.run(name, hang, key="k", ttl=5, at_most=0.1)

    assert records(cluster, name) == [TIMED_OUT]
    assert "cannot record" not in caplog.text


def test_async_work_is_canceled(client: coordd.Client, cluster: Cluster, name: str) -> None:
    async def hang(_: object) -> None:
        await asyncio.sleep(PATIENCE)
        pytest.fail("the work was not canceled")

    async def block() -> None:
        async with client.lease(name, at_most=0.1) as lease:
            await hang(lease)

    for main in block(), client.run_async(name, hang, key="k", at_most=0.1):
        with pytest.raises(coordd.LeaseLost, match="ran longer"):
            asyncio.run(main)
        assert not cluster.lease(name)["held"]

    assert records(cluster, name) == [TIMED_OUT]


def test_limit_of_a_block_outlasts_its_runs(client: coordd.Client, name: str, advance: Callable[[float], None]) -> None:
    with pytest.raises(coordd.LeaseLost, match="ran longer"), client.lease(name, ttl=100, at_most=50) as lease:
        lease.run_once("k", print)
        advance(50)

    assert [r.outcome for r in client.runs(name)] == ["completed"]


def test_delayed_result_is_not_limited(proxy: Proxy, name: str, advance: Callable[[float], None]) -> None:
    runs = list[coordd.ActiveRun]()
    lost = []

    def delay(body: Json, forward: Callable[[], Reply]) -> Reply:
        advance(50)
        lost.append(runs[0].lease.lost.is_set())
        return forward()

    proxy.once("run/finish", delay)
    run = coordd.Client(proxy.url).run(name, runs.append, key="k", ttl=100, at_most=50)
    assert (run.outcome, lost) == ("completed", [False])


@pytest.mark.parametrize("at_most", [0, -1, math.nan])
def test_invalid_limit(client: coordd.Client, at_most: float) -> None:
    with pytest.raises(ValueError, match="at_most"):
        client.lease("a", at_most=at_most)
