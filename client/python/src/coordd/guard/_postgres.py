"""The PostgreSQL guard. It calls the functions that coordd fence schema postgresql prints."""

import contextlib
import inspect
import math
from collections.abc import Iterator
from typing import Any

from .._errors import Error
from .._lease import Lease
from ._errors import unknown_outcome
from ._fence import Fence, Writer, attempts, busy

# SQLSTATE codes.
STALE = "CD001"
NOT_CLAIMED = "CD002"
UNDEFINED_FUNCTION = "42883"
CONFLICTS = "40001", "40P01", "55P03"

# libpq's transaction statuses.
IDLE = 0
IN_TRANSACTION = 2
FAILED = 3

MARKER = "coordd.guarded"  # a setting that lasts as long as the guarded transaction


def postgres(connection: Any, lease: Lease | Fence | None = None, *, idle_timeout: float = 30) -> "PostgresGuard":
    """Claim the lease's fence in a PostgreSQL database, and return its guard.

    connection is from psycopg 2 or 3, or wraps such a connection as Django and SQLAlchemy's pool do.
    It must not be in a transaction. The claim waits for the open transactions of former holders.
    After it, none of them can commit a guarded transaction.

    The server ends a guarded transaction that is idle for idle_timeout seconds, so that a paused
    worker cannot block its successor. Zero keeps the connection's own setting.

    Raises LeaseLost if a newer holder has claimed the fence. It is safe to repeat after any error.
    """
    if not 0 <= idle_timeout <= 2_000_000:
        raise ValueError(f"invalid idle_timeout {idle_timeout!r}: want 0 to 2000000 seconds")

    guard = PostgresGuard(connection, Writer(lease), math.ceil(idle_timeout))
    guard._claim()
    return guard


class PostgresGuard:
    """Guards transactions for one token. Get one from postgres().

    Its methods use the connection of the claim, unless they get another one to the same database.
    Threads can share a guard, but each needs its own connection.
    """

    def __init__(self, connection: Any, writer: Writer, idle_seconds: int) -> None:
        self._connection = connection
        self._writer = writer
        self._idle_seconds = idle_seconds

    def _claim(self) -> None:
        connection = driver_connection(self._connection)

        for _ in attempts():
            self._writer.check()
            try:
                with new_transaction(connection) as cursor:
                    self._call(cursor, "SELECT coordd_claim(%s::text, %s::bigint)")
                    end_transaction(connection, "COMMIT")
                return
            except Exception as err:
                if sqlstate(err) not in CONFLICTS:
                    raise

        raise busy(f"claim the fence of lease {self._writer.name!r}")

    @contextlib.contextmanager
    def transaction(self, connection: Any = None) -> Iterator[Any]:
        """Run a with block in a guarded transaction, and give it a cursor.

        The connection must be psycopg's own, and not in a transaction. All statements on it are
        guarded until the block ends. The block must not commit or roll back. An exception rolls back.

        Raises LeaseLost, UnknownOutcome if COMMIT gets no response, and the driver's errors. It does
        not retry conflicts.
        """
        connection = self._connection if connection is None else connection
        if driver_connection(connection) is not connection:
            raise TypeError("this connection manages its own transactions: begin one with it, and call protect")

        with new_transaction(connection) as cursor:
            self._protect(cursor)

            try:
                yield cursor
            except Exception:
                if connection.closed:  # the server disconnects a holder that pauses
                    self._writer.check()
                raise

            self._writer.check()
            check_still_guarded(connection)

            try:
                end_transaction(connection, "COMMIT")
            except Exception as err:
                if connection.closed:
                    raise unknown_outcome("the transaction") from err
                raise

    def protect(self, connection: Any = None) -> None:
        """Guard the transaction that the caller has begun. Call it first in every transaction.

        Raises LeaseLost for a stale token, and the transaction then cannot commit. It is safe to
        call before every statement, and does nothing in a transaction that has failed.
        """
        connection = driver_connection(self._connection if connection is None else connection)
        if connection.info.transaction_status == FAILED:  # let the caller roll back to a savepoint
            return

        with connection.cursor() as cursor:
            self._protect(cursor)

    def _protect(self, cursor: Any) -> None:
        query = f"SELECT coordd_guard(%s::text, %s::bigint, %s::integer), set_config('{MARKER}', 'on', true)"
        self._call(cursor, query, self._idle_seconds)

        if cursor.connection.info.transaction_status != IN_TRANSACTION:
            raise ValueError("the connection is in autocommit mode, so nothing is guarded: begin a transaction first")

        # This comes last, so that the transaction is guarded even if the caller ignores the exception.
        self._writer.check()

    def _call(self, cursor: Any, query: str, *arguments: object) -> None:
        """Call one of the two SQL functions with the lease, the token and the arguments."""
        try:
            cursor.execute(query, (self._writer.name, self._writer.token, *arguments))
        except Exception as err:
            code = sqlstate(err)
            if code == STALE:
                raise self._writer.stale(getattr(err, "diag").message_detail) from err
            if code == NOT_CLAIMED:
                raise self._writer.fence_lost() from err
            if code == UNDEFINED_FUNCTION:
                raise Error(
                    "the database lacks the guard's functions: apply the output of coordd fence schema postgresql"
                ) from err
            raise


def driver_connection(connection: Any) -> Any:
    """Return the psycopg connection that connection is or wraps."""
    unsupported = TypeError(
        f"cannot guard a {type(connection).__name__}: pass a synchronous connection of psycopg or Django, "
        "or the attribute connection of SQLAlchemy's"
    )
    if not hasattr(connection, "cursor") or inspect.iscoroutinefunction(getattr(connection, "close", None)):
        raise unsupported

    with contextlib.closing(connection.cursor()) as cursor:
        driver = getattr(cursor, "connection", None)

    if not hasattr(getattr(driver, "info", None), "transaction_status"):
        raise unsupported

    return driver


@contextlib.contextmanager
def new_transaction(connection: Any) -> Iterator[Any]:
    """Begin a transaction and return a cursor. An exception rolls it back, and the caller commits it."""
    if connection.info.transaction_status != IDLE:
        raise ValueError("the connection is in a transaction: commit it or roll it back first")

    with connection.cursor() as cursor:
        try:
            if connection.autocommit:
                cursor.execute("BEGIN")
            yield cursor
        except BaseException:
            with contextlib.suppress(Exception):  # the server rolls back if the connection is broken
                end_transaction(connection, "ROLLBACK")
            raise


def end_transaction(connection: Any, statement: str) -> None:
    if connection.autocommit:  # psycopg 2 does not know that a transaction has begun
        with connection.cursor() as cursor:
            cursor.execute(statement)
    elif statement == "COMMIT":
        connection.commit()
    else:
        connection.rollback()


def check_still_guarded(connection: Any) -> None:
    """Raise an error if the guarded transaction has ended or failed. COMMIT would report success in both cases."""
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT 1 AS guarded WHERE current_setting('{MARKER}', true) = 'on'")
        if cursor.rowcount != 1:
            raise Error("the block ended its transaction, so later statements were not guarded: do not commit in it")


def sqlstate(err: Exception) -> str | None:
    return getattr(getattr(err, "diag", None), "sqlstate", None)
