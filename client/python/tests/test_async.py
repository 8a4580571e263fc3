import asyncio
import contextlib
import itertools
import math
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import pytest
from harness import PATIENCE, Cluster, Json, Proxy, Reply, error, eventually

import coordd
from coordd import _holder


async def never(run: coordd.Run) -> None:
    pytest.fail("the work ran")


async def cancel_when(task: "asyncio.Task[object]", condition: Callable[[], object]) -> None:
    await asyncio.to_thread(eventually, condition)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


def test_async_with(client: coordd.Client, cluster: Cluster, name: str) -> None:
    async def wait() -> None:
        async with client.lease(name, wait=math.inf):
            pytest.fail("the block ran")

    async def main() -> None:
        async with client.lease(name) as lease:
            assert lease.token == int(cluster.lease(name)["token"])
            await cancel_when(asyncio.create_task(wait()), lambda: cluster.waiters(name))
            assert not cluster.waiters(name)
        assert not cluster.lease(name)["held"]

    asyncio.run(main())


def test_end_of_asyncio_ends_a_wait_in_a_thread(client: coordd.Client, cluster: Cluster, name: str) -> None:
    worked = threading.Event()

    def work(run: coordd.Run) -> None:
        worked.set()
        eventually(_holder.asyncio_has_ended)

    async def main(until: Callable[[], object]) -> None:
        await cancel_when(asyncio.create_task(asyncio.to_thread(client.run, name, work, key="k", wait=20)), until)

    with client.lease(name):
        began = time.monotonic()
        asyncio.run(main(lambda: cluster.waiters(name)))
        assert time.monotonic() - began < 15 and not cluster.waiters(name)
    asyncio.run(main(worked.is_set))  # work that has started is still recorded
    assert [r.outcome for r in client.runs(name)] == ["completed"]


def test_grant_during_cancellation_is_released(proxy: Proxy, cluster: Cluster, name: str) -> None:
    def late(body: Json, forward: Callable[[], Reply]) -> Reply:
        reply = forward()
        proxy.thawed.wait()
        return reply

    async def main() -> None:
        task = asyncio.create_task(coordd.Client(proxy.url).run_async(name, never, key="k"))
        await asyncio.to_thread(eventually, lambda: cluster.lease(name)["held"])
        while task.cancel():  # also cancels the cleanup
            await asyncio.sleep(0)
        proxy.thawed.set()

    proxy.rules["acquire"] = late
    asyncio.run(main())
    eventually(lambda: not cluster.lease(name)["held"])


@pytest.mark.parametrize("swallow", [False, True])
def test_canceled_work_is_completed_only_if_it_returns(client: coordd.Client, name: str, swallow: bool) -> None:
    started = []

    async def work(run: coordd.ActiveRun) -> None:
        started.append(run)
        with contextlib.suppress(*[asyncio.CancelledError] * swallow):
            await asyncio.Event().wait()

    async def main() -> None:
        task = asyncio.create_task(client.run_async(name, work, key="k"))
        await asyncio.to_thread(eventually, lambda: started)
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled() != swallow

    asyncio.run(main())
    assert [r.outcome for r in client.runs(name)] == ["completed" if swallow else "interrupted"]


def test_cancellation_does_not_discard_a_result(proxy: Proxy, client: coordd.Client, name: str) -> None:
    async def main() -> None:
        task = asyncio.create_task(coordd.Client(proxy.url).run_async(name, lambda _: asyncio.sleep(0), key="k"))

        def cancel(body: Json, forward: Callable[[], Reply]) -> Reply:
            task.get_loop().call_soon_threadsafe(task.cancel)
            eventually(task.cancelling)
            return error(503, "UNAVAILABLE")

        proxy.once("run/finish", cancel)
        await task

    pytest.raises(asyncio.CancelledError, asyncio.run, main())
    assert [r.outcome for r in client.runs(name)] == ["completed"]


def test_run_async(client: coordd.Client, name: str) -> None:
    async def fail(run: coordd.Run) -> None:
        raise OSError

    async def work(run: coordd.ActiveRun) -> None:
        with contextlib.suppress(ExceptionGroup):  # the group cancels its parent task
            async with asyncio.TaskGroup() as group:
                group.create_task(fail(run))
        run.lease.check()

    pytest.raises(OSError, asyncio.run, client.run_async(name, fail, key="k"))
    run = asyncio.run(client.run_async(name, work, key="k"))
    assert (run.outcome, run.previous) == ("completed", "failed")
    assert asyncio.run(client.run_async(name, never, key="k")).skipped


def test_plain_function_is_not_repeated(client: coordd.Client, name: str) -> None:
    calls = list[coordd.Run]()
    plain: Any = calls.append
    for _ in range(2):
        assert asyncio.run(client.run_async(name, plain, key="k")).outcome == "completed"
    asyncio.run(client.run_async(name, lambda run: asyncio.to_thread(plain, run), key="l"))
    assert [r.key for r in calls] == ["k", "l"]


def generator(run: coordd.Run) -> Iterator[None]:
    yield


async def async_generator(run: coordd.Run) -> AsyncIterator[None]:
    yield


@pytest.mark.filterwarnings("ignore:coroutine 'never' was never awaited")
@pytest.mark.parametrize("hidden", [False, True])
@pytest.mark.parametrize(
    "method, work",
    [("run", never), *itertools.product(["run", "run_async"], [generator, async_generator])],
)
def test_work_that_would_not_run(client: coordd.Client, name: str, method: str, work: Any, hidden: bool) -> None:
    """It is refused before it starts, unless a lambda hides its kind."""
    with pytest.raises(TypeError, match="async function|run_async"):
        result = getattr(client, method)(name, (lambda run: work(run)) if hidden else work, key="k")
        if method == "run_async":
            asyncio.run(result)
    assert [r.outcome for r in client.runs(name)] == ["failed"] * hidden


def test_misuse_is_loud(client: coordd.Client, name: str, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(TypeError, match="not a decorator"):
        client.lease(name)(never)  # type: ignore[arg-type]
    with pytest.warns(RuntimeWarning, match="never acquired"):
        client.lease(name)
    with (holder := client.lease(name)), pytest.raises(RuntimeError, match="only once"), holder:
        pass
    asyncio.run(asyncio.to_thread(client.run, name, print, key="k", wait=1))
    assert "canceling a task cannot end the wait" in caplog.text


def test_lease_outlives_its_dropped_context_manager(client: coordd.Client, cluster: Cluster, name: str) -> None:
    lease = client.lease(name).__enter__()
    assert cluster.lease(name)["held"] and lease.remaining()
    lease.release()


@pytest.mark.parametrize("form", ["block", "run"])
@pytest.mark.parametrize("reaction", ["none", "swallow", "also canceled"])
def test_loss_cancels_the_work(
    client: coordd.Client,
    name: str,
    advance: Callable[[float], None],
    caplog: pytest.LogCaptureFixture,
    form: str,
    reaction: str,
) -> None:
    async def main() -> None:
        task = asyncio.current_task()
        assert task
        cancel = task.cancel

        async def work(_: object) -> None:
            advance(21)
            with pytest.raises(asyncio.CancelledError) as canceled:
                await asyncio.sleep(PATIENCE)

            if reaction == "also canceled":
                cancel()
                await asyncio.sleep(0)
            if reaction == "none":
                raise canceled.value

        also_canceled = reaction == "also canceled"
        with pytest.raises(asyncio.CancelledError if also_canceled else coordd.LeaseLost):
            if form == "run":
                await client.run_async(name, work, key="k")
            else:
                async with client.lease(name) as lease:
                    await work(lease)
        assert task.cancelling() == also_canceled

    asyncio.run(main())
    assert caplog.text.count("was not renewed in time") == 1
    assert [r.outcome for r in client.runs(name)] == ["interrupted"] * (form == "run")


def test_early_release_does_not_cancel(client: coordd.Client, name: str) -> None:
    async def main() -> None:
        async with client.lease(name) as lease:
            lease.release()
            await asyncio.sleep(0.01)

    asyncio.run(main())
