import pytest

from coordd._zone import zone_warning


@pytest.mark.parametrize(
    ("variable", "zone", "schedule", "warns"),
    [
        ("CRON_TZ", "Europe/London", "0 2 * * *", True),
        ("CRON_TZ", "Europe/London", "CRON_TZ=UTC 0 2 * * *", False),
        ("CRON_TZ", "UTC", "0 2 * * *", False),
        ("TZ", "Europe/London", "0 2 * * *", True),
        ("TZ", "Europe/London", "*/5 * * * *", False),
        ("TZ", "", "0 2 * * *", False),
    ],
)
def test_zone_warning(monkeypatch: pytest.MonkeyPatch, variable: str, zone: str, schedule: str, warns: bool) -> None:
    monkeypatch.delenv("CRON_TZ", raising=False)
    monkeypatch.setenv(variable, zone)
    monkeypatch.setattr("time.timezone", 0)
    monkeypatch.setattr("time.altzone", -3600)
    assert bool(zone_warning(schedule)) == warns
