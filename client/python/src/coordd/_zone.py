"""Detects a time zone in the environment that a schedule ignores."""

import os
import re
import time


def zone_warning(schedule: str) -> str:
    """Return a warning, or "". Only members can compute times, so this rules out just the common harmless cases."""
    variable = "CRON_TZ" if os.environ.get("CRON_TZ") else "TZ"
    zone, schedule = os.environ.get(variable, ""), " ".join(schedule.split())
    if zone in ("", "UTC", "Etc/UTC", "GMT") or schedule.startswith(("CRON_TZ=", "TZ=")):
        return ""
    period = 3600 if re.fullmatch(r"@hourly|[^;]*( \*){4}", schedule) else 86400
    if variable == "TZ" and time.timezone % period == time.altzone % period == 0:
        return ""
    return f"schedule {schedule!r} is in UTC and ignores {variable}={zone}: start it with CRON_TZ=ZONE or CRON_TZ=UTC"
