import sys

import pytest
from harness import PATIENCE, Cluster, python

import coordd


@pytest.mark.parametrize("handler, code, outcome", [("None", 0, "completed"), ("sys.exit(0)", 74, "interrupted")])
def test_only_a_return_completes_work_after_a_signal(
    client: coordd.Client, cluster: Cluster, name: str, handler: str, code: int, outcome: str
) -> None:
    script = f"""
signal.signal(signal.SIGTERM, lambda *_: {handler})
coordd.Client(sys.argv[1]).run(sys.argv[2], lambda _: signal.raise_signal(signal.SIGTERM), key="k")
"""
    with python(script, cluster.addr, name) as process:
        assert process.wait(PATIENCE) == code
    assert [(r.outcome, r.owner.split()[0]) for r in client.runs(name)] == [(outcome, "python")]


@pytest.mark.parametrize("code, recorded", [(3, 3), ("no", 1), (256, 1)])
def test_exit_with_an_error(client: coordd.Client, name: str, code: int | str, recorded: int) -> None:
    with pytest.raises(SystemExit) as caught:
        client.run(name, lambda _: sys.exit(code), key="k")
    assert caught.value.code == code
    assert [(r.outcome, r.exit_code) for r in client.runs(name)] == [("failed", recorded)]
