#!/usr/bin/env python3
"""Bills customers once a night, while it holds a lease of coordd, and writes fenced.

    python3 billing.py --store sqlite --at billing.db
    python3 billing.py --store http --at http://127.0.0.1:8480

It needs Python 3.8 or later and nothing else; SQLite is 3.24 or later. The lease is
that of worker.py, over HTTP (COORDD_URL); here is how its token gets to what is written.

Exit codes: 0 all are billed; 2 a flag is wrong; 64 a value is wrong; 65 the database's
fence is lost, and somebody has to repair it; 69 no node, or not the service or the
database, has done what it was asked for, or that is not known: run it again; 75 somebody
else holds the lease; 76 the lease was lost, or the store has seen a newer holder.
"""
import argparse
import contextlib
import datetime
import http.client
import json
import os
import pathlib
import signal
import sqlite3
import sys
import urllib.parse

sys.path.append(str(pathlib.Path(__file__).resolve().parents[2] / "docs" / "examples"))
import worker  # examples/http-worker/worker.py; to copy this, put it beside

CUSTOMERS = 6  # from 1 on


class Stale(Exception):
    """A newer holder has been there. Nothing was written."""

    def __init__(self, seen):
        super().__init__(f"{seen} has been there")


class FenceLost(Exception):
    """The fence is below where it was: nobody is refused that should be. Nothing was written."""


class SQLite:
    """A database, whose fence is a row for each lease in the table coordd_fence."""

    def __init__(self, at, lease, night):
        self.scope, self.night = lease.name, night
        self.token = int(lease.token)
        # With isolation_level None transactions begin and end where it says so here.
        self.db = sqlite3.connect(f"file:{at}" if "file:" not in at else at, uri=True, timeout=10, isolation_level=None)
        self.db.execute("""CREATE TABLE IF NOT EXISTS coordd_fence (
            scope TEXT NOT NULL PRIMARY KEY,
            token INTEGER NOT NULL CHECK (typeof(token) = 'integer' AND token BETWEEN 1 AND 9007199254740991))""")
        self.db.execute("""CREATE TABLE IF NOT EXISTS invoice (
            night TEXT NOT NULL, customer INTEGER NOT NULL, billed_by TEXT NOT NULL, token INTEGER NOT NULL)""")

    def __str__(self):
        return "SQLite, by its table coordd_fence"

    def claim(self):
        """Raise the fence, never lower it. From here on no older token writes."""
        self.db.execute("""INSERT INTO coordd_fence AS f (scope, token) VALUES (?, ?)
            ON CONFLICT (scope) DO UPDATE SET token = excluded.token WHERE f.token < excluded.token""", (self.scope, self.token))
        if self.seen() != self.token:
            self.refuse()

    def seen(self):
        found = self.db.execute("SELECT token FROM coordd_fence WHERE scope = ?", (self.scope,)).fetchone()
        return found[0] if found else 0

    def refuse(self):
        seen = self.seen()
        if seen > self.token:
            raise Stale(seen)
        raise FenceLost(f"the fence of {self.scope} is lost: it is at {seen or 'nothing'}, and was at {self.token}: it was deleted, or "
                        "set back by a backup; see Repair in docs/guides/guards.md")

    @contextlib.contextmanager
    def fenced(self):
        """A transaction under the fence: its first statement writes to the fence's row, if
        that is at our token exactly, and so has the database's lock to its end."""
        self.db.execute("BEGIN")
        try:
            mine = self.db.execute("UPDATE coordd_fence SET token = token WHERE scope = ? AND token = ?", (self.scope, self.token))
            if mine.rowcount != 1:
                self.refuse()
            yield self.db
            self.db.execute("COMMIT")
        except BaseException:
            if self.db.in_transaction:
                self.db.execute("ROLLBACK")
            raise

    def next(self):
        self.claim()  # before the read
        return self.db.execute("SELECT COALESCE(MAX(customer), 0) + 1 FROM invoice WHERE night = ?", (self.night,)).fetchone()[0]

    def bill(self, customer, name):
        with self.fenced() as db:
            db.execute("INSERT INTO invoice (night, customer, billed_by, token) VALUES (?, ?, ?, ?)", (self.night, customer, name, self.token))


class Service:
    """A service behind a guard, such as examples/nightly-billing runs by its command serve."""

    STALE = "https://pkg.go.dev/github.com/coordd/coordd/tokens/guard/http#TypeStale"

    CONNECTIONS = {"http": http.client.HTTPConnection, "https": http.client.HTTPSConnection}

    def __init__(self, at, lease, night):
        self.at, self.url = at, urllib.parse.urlsplit(at)
        self.headers = {"Fencing-Token": lease.token, "Fencing-Scope": urllib.parse.quote(lease.name)}

    def __str__(self):
        return f"the service at {self.at}"

    def ask(self, method, path, body=None):
        conn = self.CONNECTIONS[self.url.scheme](self.url.netloc, timeout=30)
        try:
            conn.request(method, self.url.path.rstrip("/") + path, json.dumps(body) if body else None, dict(self.headers, **{"Content-Type": "application/json"}))
            answer = conn.getresponse()
            status, content = answer.status, answer.read()
        except (OSError, http.client.HTTPException) as err:
            raise worker.Unanswered(f"{self.at}: {err}") from err  # it may have been billed: the next run looks
        finally:
            conn.close()
        try:
            said = json.loads(content)
        except ValueError:
            said = None
        if status == 412 and isinstance(said, dict) and said.get("type") == self.STALE:
            raise Stale(said.get("seen") or "a greater one")
        if status != 200 or said is None:
            raise worker.Unanswered(f"{self.at}: {status} {content.decode(errors='replace')}")
        return said

    def next(self):
        return self.ask("GET", "/next")

    def bill(self, customer, name):
        self.ask("POST", "/invoices", {"customer": customer, "by": name})


def bill_all(lease, ledger, name, pause):
    for customer in range(ledger.next(), CUSTOMERS + 1):
        if lease.left() < 1:  # the last look at the lease before it writes
            raise worker.Lost(lease.over or "too little of it is left")
        if customer == pause:
            print(f"worker {name} is about to bill customer {customer}", flush=True)
            sys.stdin.readline()
        ledger.bill(customer, name)
        print(f"worker {name} has billed customer {customer}", flush=True)
    print(f"worker {name} has billed all customers", flush=True)


def run(args):
    nodes = worker.Nodes(os.environ.get("COORDD_URL", "http://127.0.0.1:7421").split(","))
    print(f'worker {args.name} waits for the lease "{args.lease}"', flush=True)
    lease = worker.acquire(nodes, args.lease, args.ttl, args.wait)
    try:
        print(f"worker {args.name} holds the lease, under token {lease.token}", flush=True)
        ledger = {"sqlite": SQLite, "http": Service}[args.store](args.at, lease, args.night)
        try:
            bill_all(lease, ledger, args.name, args.pause)
        except Stale as err:
            print(f"worker {args.name} is REFUSED by {ledger}: it came with token {lease.token}, and {err}", flush=True)
            raise
    finally:
        lease.release()


def is_service(at):
    try:
        url = urllib.parse.urlsplit(at)
        return url.scheme in Service.CONNECTIONS and bool(url.hostname) and url.port != 0
    except ValueError:
        return False


def wrong(args):
    """What is wrong with the flags' values, if anything."""
    if not 1 <= args.ttl <= 300:
        return f"--ttl {args.ttl:g}: want 1 to 300 seconds"
    if not 0 <= args.wait <= 86400:
        return f"--wait {args.wait:g}: want 0 to 86400 seconds"
    if args.store == "http" and not is_service(args.at):
        return f"--at {args.at}: want the URL of the service, http://HOST:PORT or https://HOST:PORT"
    return None


def main():
    parser = argparse.ArgumentParser(description="Bill customers while holding a lease.")
    parser.add_argument("--lease", default="nightly-billing")
    parser.add_argument("--ttl", type=float, default=15, help="seconds for which the lease is good without a renewal")
    parser.add_argument("--wait", type=float, default=60, help="seconds to stand in line")
    parser.add_argument("--store", choices=["sqlite", "http"], default="sqlite")
    parser.add_argument("--at", default="billing.db", help="path of the database, or URL of the service")
    parser.add_argument("--night", default=datetime.date.today().isoformat(), help="that is billed; a service knows it itself")
    parser.add_argument("--name", default="A")
    parser.add_argument("--pause", type=int, default=0, help="wait for a line at the standard input before this customer")
    args = parser.parse_args()
    if why := wrong(args):
        print(f"billing: {why}", file=sys.stderr)
        return 64
    for sig in signal.SIGINT, signal.SIGTERM:
        signal.signal(sig, lambda n, _: sys.exit(128 + n))  # by way of finally
    try:
        run(args)
        return 0
    except worker.Refused as err:
        code = {"HELD": 75, "EXHAUSTED": 69}.get(err.code, 64)
        print(f"billing: {err}", file=sys.stderr)
    except (worker.Unanswered, worker.Grace, sqlite3.Error) as err:
        code = 69
        print(f"billing: {err}", file=sys.stderr)
    except (worker.Lost, Stale) as err:
        code = 76
        print(f"billing: {err}", file=sys.stderr)
    except FenceLost as err:
        code = 65
        print(f"billing: {err}", file=sys.stderr)
    return code


if __name__ == "__main__":
    sys.exit(main())
