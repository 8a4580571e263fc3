"""Leases with fencing tokens, run-once and checkpoints from a coordd cluster.

    with coordd.Client().lease("billing", wait=60) as lease:
        lease.run_once("2026-12-25", lambda run: bill(lease.token))

Durations are in seconds. Warnings go to the logger "coordd".
"""

from ._checkpoint import Checkpoint
from ._client import Client
from ._errors import AccessDenied, Error, Held, LeaseLost, RetryRefused, StateLost, Unavailable
from ._lease import Lease
from ._run import Run

__all__ = [
    "AccessDenied",
    "Checkpoint",
    "Client",
    "Error",
    "Held",
    "Lease",
    "LeaseLost",
    "RetryRefused",
    "Run",
    "StateLost",
    "Unavailable",
]

for _name in __all__:  # keep the private modules out of tracebacks
    globals()[_name].__module__ = __name__
