"""What all guards share. The tests that need a store are in the directory stores."""

from typing import Any

import pytest

import coordd
from coordd.guard import Fence
from coordd.guard._fence import Writer


def test_takes_the_token_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ValueError, match="pass a lease, or start this program with coordd run"):
        Writer(None)

    monkeypatch.setenv("COORDD_LEASE", "billing")
    monkeypatch.setenv("COORDD_FENCING_TOKEN", "4294967297")
    writer = Writer(None)
    assert (writer.name, writer.token) == ("billing", 4294967297)


@pytest.mark.parametrize("token", [0, 2**53, "7", 7.0, True])
def test_rejects_an_invalid_token(token: Any) -> None:
    with pytest.raises(ValueError, match="invalid token"):
        Fence("billing", token)


def test_notices_the_end_of_its_lease(client: coordd.Client, name: str) -> None:
    with client.lease(name) as lease:
        writer = Writer(lease)
        writer.check()

    with pytest.raises(coordd.LeaseLost):
        writer.check()


@pytest.mark.parametrize("stored", ["9", 0, -1, 1.5, True, 2**53, float("nan")])
def test_does_not_overwrite_an_invalid_stored_token(stored: object) -> None:
    with pytest.raises(coordd.Error, match="repair it"):
        Writer(Fence("billing", 7)).verify("ann", {"last_fencing_token": stored})


def test_does_not_overwrite_the_data_of_another_lease() -> None:
    with pytest.raises(coordd.Error, match="guarded by lease 'backup'"):
        Writer(Fence("billing", 7)).verify("ann", {"last_fencing_token": 1, "last_fencing_scope": "backup"})
