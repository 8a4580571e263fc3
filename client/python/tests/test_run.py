import math
import re
import time
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path

import pytest
from harness import Cluster, Json, Proxy, Reply, error, lose_response, request

import coordd


def never(run: coordd.Run) -> None:
    pytest.fail("the work ran")


def test_readme_example_runs_once(proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:
    readme = (Path(__file__).parents[3] / "README.md").read_text()
    [program] = re.findall(r"```python\n(.*?)```", readme, re.DOTALL)
    monkeypatch.setenv("COORDD_ADDR", proxy.url)

    keys = list[str]()
    for _ in range(2):
        exec(program, {"bill": lambda key, token: keys.append(key)})
    assert len(keys) == len(set(keys)) > 0  # there are two keys if 02:00 has passed in between


def test_completed_key_is_skipped(proxy: Proxy, name: str) -> None:
    client, calls = coordd.Client(proxy.url), list[coordd.Run]()
    proxy.once("run/start", lose_response)
    proxy.once("run/finish", lose_response)
    with client.lease(name) as first:
        done = first.run_once("day 1", calls.append)
    assert [(r.attempt, r.previous) for r in calls] == [(1, None)]
    assert (done.outcome, done.skipped) == ("completed", False)
    with client.lease(name) as second:
        run = second.run_once("day 1", never, retry=False)
        assert (run.skipped, run.token) == (True, first.token)
        assert run.owner and run.finished_at
        assert not second.run_once("day 2", calls.append).skipped


def test_run_outlasts_a_denial(proxy: Proxy, cluster: Cluster, name: str) -> None:
    def deny(path: str, times: int, status: int = 403, code: str = "PERMISSION_DENIED") -> None:
        times += len(proxy.sent(path))
        proxy.rules[path] = lambda _, forward: error(status, code) if len(proxy.sent(path)) <= times else forward()

    deny("run/start", 2)
    deny("run/finish", 7)
    assert coordd.Client(proxy.url).run(name, print, key="k").outcome == "completed"
    deny("run/finish", 7, 400, "INVALID")  # a member without --arbiter that has just joined
    assert coordd.Client(proxy.url).run(name, print, key="k2").outcome == "completed"
    deny("run/start", 100)
    with pytest.raises(coordd.AccessDenied):
        coordd.Client(proxy.url).run(name, never, key="other")
    for status, code in (403, "PERMISSION_DENIED"), (401, "UNAUTHENTICATED"):
        deny("acquire", 100, status, code)
        assert coordd.Client([proxy.url, cluster.url]).run(name, print, key=code).outcome == "completed"


def test_runs_reads_every_page(client: coordd.Client, proxy: Proxy, name: str) -> None:
    keys = [f"day {i}" for i in range(30)]
    with client.lease(name) as lease:
        for key in keys:
            lease.run_once(key, lambda _: None)
    assert sorted(r.key for r in coordd.Client(proxy.url).runs(name)) == sorted(keys)
    assert sum(path.startswith("runs") for path, _ in proxy.requests) == 2


@pytest.mark.parametrize(
    "exception, previous",
    [
        (OSError(), "failed"),
        (KeyboardInterrupt(), "interrupted"),
        (coordd.LeaseLost(""), "interrupted"),
        (coordd.Interrupted(""), "interrupted"),
    ],
)
def test_retry(client: coordd.Client, name: str, exception: BaseException, previous: str) -> None:
    def work(run: coordd.Run) -> None:
        raise exception

    with pytest.raises(type(exception)), client.lease(name) as lease:
        lease.run_once("day", work)
    calls = list[coordd.Run]()
    with client.lease(name) as lease:
        with pytest.raises(coordd.RetryRefused):
            lease.run_once("day", never, retry=False)
        lease.run_once("day", calls.append)
    assert [(r.attempt, r.previous) for r in calls] == [(2, previous)]


def test_pause_is_reported(proxy: Proxy, name: str) -> None:
    proxy.once("run/start", lambda *_: error(409, "PAUSED"))
    with coordd.Client(proxy.url).lease(name) as lease, pytest.raises(coordd.Paused):
        lease.run_once("day", never)


def test_canceled_time_is_not_retried(proxy: Proxy, cluster: Cluster, name: str) -> None:
    client = coordd.Client(proxy.url, site="aws")
    pytest.raises(ValueError, client.run, name, lambda _: int("secret"), schedule="@daily")
    assert proxy.sent("job/schedule")[0]["site"] == "aws"
    assert proxy.sent("run/finish")[0]["reason"] == "ValueError"
    request(cluster.port, "/v1/job/cancel", {"lease": name})
    run = client.run(name, never, schedule="@daily")
    assert (run.skipped, run.outcome) == (True, "canceled")
    pytest.raises(coordd.RetryRefused, client.run, name, never, key=run.key).match("operator has canceled")


def test_retry_under_the_same_lease(client: coordd.Client, name: str) -> None:
    with client.lease(name) as lease:
        with pytest.raises(ZeroDivisionError):
            lease.run_once("day", lambda _: 1 / 0)
        run = lease.run_once("day", lambda _: None)
    assert (run.outcome, run.attempt, run.previous) == ("completed", 2, "failed")


def test_return_after_expiry_is_not_a_success(
    client: coordd.Client, name: str, advance: Callable[[float], None]
) -> None:
    with pytest.raises(coordd.LeaseLost), client.lease(name) as lease:
        lease.run_once("day", lambda _: advance(20))
    assert [r.finished_at for r in client.runs(name)] == [None]


def test_failure_is_not_recorded_after_expiry(
    proxy: Proxy, name: str, advance: Callable[[float], None]
) -> None:
    def work(run: coordd.Run) -> None:
        advance(20)
        raise OSError("the store rejected a write")

    with pytest.raises(OSError), coordd.Client(proxy.url).lease(name) as lease:
        lease.run_once("day", work)
    assert not proxy.sent("run/finish")


def test_overtaken_run_is_lost(
    client: coordd.Client, proxy: Proxy, cluster: Cluster, name: str
) -> None:
    def overtake(run: coordd.Run) -> None:
        body = {"name": name, "session": proxy.sent("acquire")[0]["session"], "token": run.token}
        request(cluster.port, "/v1/release", body)
        with client.lease(name) as successor, pytest.raises(ZeroDivisionError):
            successor.run_once("day", lambda _: 1 / 0)

    with pytest.raises(coordd.LeaseLost), coordd.Client(proxy.url).lease(name, ttl=100) as lease:
        lease.run_once("day", overtake)
    assert [(r.attempt, r.outcome) for r in client.runs(name)] == [(2, "failed")]


def test_does_not_run_without_the_arbiter(
    proxy: Proxy, name: str, advance: Callable[[float], None]
) -> None:
    proxy.rules["run/start"] = lambda *_: advance(5) or error(503, "UNAVAILABLE")
    with coordd.Client(proxy.url).lease(name, ttl=100) as lease:
        pytest.raises(coordd.Unavailable, lease.run_once, "day", never)


def test_work_that_has_not_finished_is_not_completed(client: coordd.Client, name: str) -> None:
    with client.lease(name) as lease:
        with pytest.raises(TypeError, match="unfinished generator"):
            lease.run_once("k", lambda _: (x for x in "ab"))
        with pytest.raises(TypeError, match="unfinished Future"):
            lease.run_once("k", lambda _: Future())
        with pytest.raises(TypeError, match="key must be a str"):
            lease.run_once(20261225, never)  # type: ignore[arg-type]
        with pytest.raises(coordd.LeaseLost):
            lease.run_once("k", lambda _: lease.release())
    assert [r.outcome for r in client.runs(name)] == ["interrupted"]


def test_second_call_under_one_lease_is_a_retry(client: coordd.Client, name: str) -> None:
    def stop(run: coordd.Run) -> None:
        raise KeyboardInterrupt

    with client.lease(name) as lease:
        with pytest.raises(KeyboardInterrupt):
            lease.run_once("k", stop, retry=False)
        with pytest.raises(coordd.RetryRefused):
            lease.run_once("k", never, retry=False)


def away(
    proxy: Proxy, path: str, advance: Callable[[float], None], seconds: int, step: int = 20
) -> None:
    """Make a call fail for that long."""

    def rule(body: Json, forward: Callable[[], Reply]) -> Reply:
        if len(proxy.sent(path)) * step > seconds:
            return forward()
        advance(step)
        return error(503, "UNAVAILABLE")

    proxy.rules[path] = rule


def test_keeps_the_lease_until_the_result_is_recorded(
    proxy: Proxy, name: str, advance: Callable[[float], None], caplog: pytest.LogCaptureFixture
) -> None:
    away(proxy, "run/finish", advance, 100)
    assert coordd.Client(proxy.url).run(name, print, key="k", ttl=300).outcome == "completed"
    paths = [path for path, _ in proxy.requests]
    assert "run/finish" not in paths[paths.index("release") :]
    assert "waiting to record the result of key 'k'" in caplog.text


@pytest.mark.parametrize("path", ["job/schedule", "acquire", "run/start"])
def test_wait_covers_an_outage(proxy: Proxy, name: str, advance: Callable[[float], None], path: str) -> None:
    away(proxy, path, advance, 60)  # a lease that was granted expires meanwhile
    run = coordd.Client(proxy.url).run(name, lambda r: r.lease.check(), schedule="@daily", wait=math.inf)
    assert run.outcome == "completed"
    assert len({r["at_unix_ms"] for r in proxy.sent("job/schedule")}) == 1
    assert (proxy.sent("job/schedule")[-1]["waited_ms"] >= 60_000) == (path == "job/schedule")


def test_schedule_with_a_wrong_clock(
    proxy: Proxy, cluster: Cluster, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    request(cluster.port, "/v1/job/schedule", {"lease": name, "schedule": "@daily", "waited_ms": 3 * 86400_000})
    client, real = coordd.Client(proxy.url, timeout=1), time.time
    monkeypatch.setattr(time, "time", lambda: real() - 2 * 86400)
    pytest.raises(coordd.Error, client.run, name, never, schedule="@daily").match("correct the clock")
    monkeypatch.setattr(time, "time", lambda: real() + 2 * 86400)
    pytest.raises(coordd.Unavailable, client.run, name, never, schedule="@daily").match("not due")
    assert not proxy.sent("acquire")


def test_first_call_skips_an_old_time(proxy: Proxy, name: str, caplog: pytest.LogCaptureFixture) -> None:
    month = time.gmtime(time.time() - 40 * 86400).tm_mon
    run = coordd.Client(proxy.url).run(name, never, schedule=f"0 0 1 {month} *")
    assert (run.skipped, run.outcome) == (True, "missed")
    assert f"--once {run.key}" in caplog.text
    assert not proxy.sent("acquire")


def test_schedule(
    cluster: Cluster, name: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("COORDD_SITE", "aws")
    client = coordd.Client(cluster.addr, label="bill")
    run = client.run(name, print, schedule="CRON_TZ=Asia/Tokyo 0 2 * * *")
    assert run.key.endswith("T17:00:00Z")
    assert (run.site, run.owner.split()[0]) == ("aws", "bill")
    assert client.run(name, never, schedule="CRON_TZ=Asia/Tokyo 0 2 * * *").skipped
    assert "Asia/Tokyo" not in caplog.text
    client.run(name, print, schedule="@daily")
    assert [m.count(name) for m in caplog.messages if "Asia/Tokyo" in m] == [1]
    pytest.raises(coordd.Error, client.run, name, never, schedule="daily").match("crontab")
    pytest.raises(TypeError, client.run, name, never)
    pytest.raises(ValueError, client.run, name, never, key=" k")
