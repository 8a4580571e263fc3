from dataclasses import dataclass
from datetime import UTC, datetime

from ._transport import Json


@dataclass(frozen=True)
class Run:
    """The cluster's record of the latest attempt to run a key. Times are only informational."""

    key: str
    outcome: str  # "started", "completed", "failed" or "interrupted"
    attempt: int  # 1 for the first; a higher number is a retry
    previous: str | None  # the outcome of the attempt before this one
    token: int
    owner: str
    started_at: datetime | None
    finished_at: datetime | None
    skipped: bool = False  # run_once found the key completed and did not call the function


def decode_run(run: Json, skipped: bool = False) -> Run:
    def outcome(name: str) -> str:
        return name.removeprefix("RUN_OUTCOME_").lower()

    def time(ms: str) -> datetime | None:
        return datetime.fromtimestamp(int(ms) / 1000, UTC) if int(ms) else None

    owner = run["owner"] or {}
    return Run(
        key=run["key"],
        outcome=outcome(run["outcome"]),
        attempt=int(run["attempt"]),
        previous=None if run["previous"].endswith("UNSPECIFIED") else outcome(run["previous"]),
        token=int(run["token"]),
        owner=" on ".join(filter(None, (owner.get("label"), owner.get("host")))),
        started_at=time(run["started_at_unix_ms"]),
        finished_at=time(run["finished_at_unix_ms"]),
        skipped=skipped,
    )
