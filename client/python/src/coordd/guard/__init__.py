"""Guards make a data store reject the writes of a worker that has lost its lease.

    fence = coordd.guard.postgres(connection, lease)
    with fence.transaction() as cursor:
        cursor.execute("UPDATE accounts SET balance = balance + 10")

Each guard takes the caller's own connection or SDK object, and uses its timeouts. It also takes a
Lease or a Fence. Without one, it uses the token that coordd run or coordd cron has put into the
environment. The guards block, and share their fences with the Go guards.

A stale token raises coordd.LeaseLost. A write that raises has changed no data, unless the exception
is UnknownOutcome.
"""

from ._cosmos import CosmosGuard, cosmos
from ._dynamodb import DynamoDBGuard, dynamodb
from ._errors import ConditionFailed, UnknownOutcome
from ._fence import Fence
from ._postgres import PostgresGuard, postgres

__all__ = [
    "ConditionFailed",
    "CosmosGuard",
    "DynamoDBGuard",
    "Fence",
    "PostgresGuard",
    "UnknownOutcome",
    "cosmos",
    "dynamodb",
    "postgres",
]

for _name in __all__:  # keep the private modules out of tracebacks
    globals()[_name].__module__ = __name__
