"""Leases with fencing tokens, run-once and checkpoints from a coordd cluster.

    coordd.Client().run("billing", lambda run: bill(run.key, run.token), schedule="0 2 * * *")

That handles the time that is due, and returns. It does not wait for the next one.

Durations are in seconds. Warnings go to the logger "coordd".
"""

from . import guard as guard
from ._checkpoint import Checkpoint, Version
from ._client import Client
from ._errors import AccessDenied, Error, Held, Interrupted, LeaseLost, Paused, RetryRefused, StateLost, Unavailable
from ._lease import ActiveRun, Lease
from ._run import Run
from ._topics import Message

__all__ = [
    "AccessDenied",
    "ActiveRun",
    "Checkpoint",
    "Client",
    "Error",
    "Held",
    "Interrupted",
    "Lease",
    "LeaseLost",
    "Message",
    "Paused",
    "RetryRefused",
    "Run",
    "StateLost",
    "Unavailable",
    "Version",
]

for _name in __all__:  # keep the private modules out of tracebacks
    globals()[_name].__module__ = __name__
