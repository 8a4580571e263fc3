"""TestPythonGuard in tokens/guard/sql/sqltest runs this file."""

import asyncio
import contextlib
import os
import re
import secrets
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import django
import psycopg
import psycopg2
import pytest
import sqlalchemy
import sqlalchemy.orm
from django.conf import settings

import coordd
from coordd.guard import Fence, UnknownOutcome, postgres

URL = os.environ["COORDD_TEST_STORE"]
ROOT = Path(__file__).parents[4]
OLD, NEW = Fence("billing", 2**32 + 1), Fence("billing", 2**32 + 2)
CHARGE = "INSERT INTO charges VALUES (1)"

Connect = Callable[[], Any]


@pytest.fixture(autouse=True)
def admin(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Gives each test a schema, and returns an unguarded connection to it."""
    schema = "test_" + secrets.token_hex(8)
    monkeypatch.setenv("PGOPTIONS", f"-c search_path={schema} -c lock_timeout=20s")

    with psycopg.connect(URL, autocommit=True) as connection:
        connection.execute(f"CREATE SCHEMA {schema}; CREATE TABLE charges (n integer CHECK (n > 0))")
        connection.execute((ROOT / "tokens/guard/sql/postgresql.sql").read_text())
        yield connection


@pytest.fixture(params=["psycopg", "psycopg, autocommit", "psycopg2", "psycopg2, autocommit"])
def connect(request: pytest.FixtureRequest) -> Iterator[Connect]:
    with contextlib.ExitStack() as connections:

        def connect() -> Any:
            driver = psycopg2 if "2" in request.param else psycopg
            connection = connections.enter_context(contextlib.closing(driver.connect(URL)))
            connection.autocommit = "autocommit" in request.param
            return connection

        yield connect


def charges(admin: Any) -> int:
    return int(admin.execute("SELECT count(*) FROM charges").fetchone()[0])


def documented(framework: str) -> Any:
    """Return the function that the guide defines for a framework."""
    guide = (ROOT / "docs/guides/python-guards.md").read_text()
    names: dict[str, Any] = {}
    exec(re.findall(f"(?s)```python {framework}\n(.*?)```", guide)[0], names)
    return names["guarded"]


def test_commits_until_a_newer_holder_claims(connect: Connect, admin: Any) -> None:
    old = postgres(connect(), OLD)
    with old.transaction() as cursor:
        cursor.execute(CHARGE)

    new = postgres(connect(), NEW)
    with pytest.raises(coordd.LeaseLost, match=f"it has seen {NEW.token}"), old.transaction() as cursor:
        cursor.execute(CHARGE)
    with pytest.raises(coordd.LeaseLost):
        postgres(connect(), OLD)

    with new.transaction(connect()) as cursor:
        cursor.execute(CHARGE)
    assert charges(admin) == 2


def test_exception_rolls_back(connect: Connect, admin: Any) -> None:
    fence = postgres(connect(), OLD)
    with pytest.raises(KeyboardInterrupt), fence.transaction() as cursor:
        cursor.execute(CHARGE)
        raise KeyboardInterrupt

    with fence.transaction() as cursor:
        cursor.execute(CHARGE)
    assert charges(admin) == 1


def test_ignored_error_is_not_reported_as_a_commit(connect: Connect) -> None:
    with pytest.raises(Exception, match="transaction is aborted"), postgres(connect(), OLD).transaction() as cursor:
        with contextlib.suppress(Exception):
            cursor.execute("INSERT INTO charges VALUES (0)")


def test_commit_in_the_block_is_reported(connect: Connect) -> None:
    with pytest.raises(coordd.Error, match="not guarded"), postgres(connect(), OLD).transaction() as cursor:
        cursor.execute("COMMIT")
        cursor.execute(CHARGE)


def test_idle_holder_does_not_block_its_successor(connect: Connect, admin: Any) -> None:
    old = postgres(connect(), OLD, idle_timeout=1)
    with pytest.raises((psycopg.Error, psycopg2.Error)), old.transaction() as cursor:
        cursor.execute(CHARGE)
        postgres(connect(), NEW)

    assert charges(admin) == 0


@pytest.mark.parametrize("at_commit", ["PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(9)", "RAISE 'no'"])
def test_only_a_commit_without_a_response_is_unknown(connect: Connect, admin: Any, at_commit: str) -> None:
    admin.execute(
        f"CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {at_commit}; END $$;"
        "CREATE CONSTRAINT TRIGGER fail AFTER INSERT ON charges INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION fail()"
    )

    with pytest.raises(Exception) as raised, postgres(connect(), OLD).transaction() as cursor:
        cursor.execute(CHARGE)
    assert isinstance(raised.value, UnknownOutcome) == ("terminate" in at_commit)


def test_reports_a_lost_fence_and_missing_functions(connect: Connect, admin: Any) -> None:
    fence = postgres(connect(), OLD)
    admin.execute("DELETE FROM coordd_fence")
    with pytest.raises(coordd.Error, match="lost the claim"), fence.transaction():
        pass

    admin.execute("DROP FUNCTION coordd_claim")
    with pytest.raises(coordd.Error, match="coordd fence schema postgresql"):
        postgres(connect(), OLD)


def test_rejects_what_it_cannot_guard(admin: Any) -> None:
    fence = postgres(admin, OLD)
    with pytest.raises(ValueError, match="autocommit"):
        fence.protect()

    with admin.transaction():
        with pytest.raises(ValueError, match="in a transaction"):
            postgres(admin, OLD)
        with pytest.raises(ValueError, match="in a transaction"), fence.transaction():
            pass

    async def claim() -> None:
        async with await psycopg.AsyncConnection.connect(URL) as connection:
            postgres(connection, OLD)

    with pytest.raises(TypeError, match="synchronous"):
        asyncio.run(claim())


def test_django_guards_every_transaction(admin: Any) -> None:
    address = psycopg.conninfo.conninfo_to_dict(URL)
    database = {"NAME": address["dbname"], "USER": address["user"], "HOST": address["host"], "PORT": address["port"]}
    settings.configure(DATABASES={"default": database | {"ENGINE": "django.db.backends.postgresql"}})
    django.setup()

    from django.db import IntegrityError, connection, transaction

    def charge() -> None:
        connection.cursor().execute(CHARGE)

    with documented("django")(OLD):
        charge()
        with transaction.atomic():
            with pytest.raises(IntegrityError), transaction.atomic():
                connection.cursor().execute("INSERT INTO charges VALUES (0)")
            charge()
            with pytest.raises(Exception, match="adapt"):  # an error that leaves the transaction intact
                connection.cursor().execute("SELECT %s", [object()])

        def charge_after_unwrapped_call() -> None:
            connection.cursor().callproc("now")
            charge()

        connection.close()
        postgres(admin, NEW)
        atomic = transaction.atomic
        for write in charge, atomic(charge), atomic(atomic(charge)), atomic(charge_after_unwrapped_call):
            with pytest.raises(coordd.LeaseLost):
                write()

    assert charges(admin) == 2
    with pytest.raises(TypeError, match="call protect"), postgres(connection, NEW).transaction():
        pass


def test_sqlalchemy_guards_every_transaction(admin: Any) -> None:
    engine = sqlalchemy.create_engine(URL.replace("postgres:", "postgresql+psycopg2:"), future=True)

    with sqlalchemy.orm.Session(documented("sqlalchemy")(engine, OLD)) as session:

        def charge() -> None:
            session.execute(sqlalchemy.text(CHARGE))
            session.commit()

        charge()
        charge()

        postgres(admin, NEW)
        with pytest.raises(coordd.LeaseLost):
            charge()
        with pytest.raises(Exception):  # the caller has ignored the first error
            charge()

    assert charges(admin) == 2
    with engine.begin() as connection:  # the original engine has no guard
        connection.execute(sqlalchemy.text(CHARGE))


def test_sqlalchemy_commits_again_after_a_lost_connection(admin: Any) -> None:
    engine = sqlalchemy.create_engine(URL.replace("postgres:", "postgresql+psycopg2:"), future=True)

    with documented("sqlalchemy")(engine, OLD).connect() as connection:
        admin.execute("SELECT pg_terminate_backend(%s, 9000)", [connection.connection.get_backend_pid()])

        committed = 0
        for _ in range(5):
            try:
                connection.execute(sqlalchemy.text(CHARGE))
                connection.commit()
                committed += 1
            except Exception:
                with contextlib.suppress(Exception):
                    connection.rollback()

    assert charges(admin) == committed == 4
