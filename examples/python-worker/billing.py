#!/usr/bin/env python3
"""Bill customers while holding a coordd lease, with a fencing token on every write.

    python3 billing.py --store sqlite --at billing.db
    python3 billing.py --store http --at http://127.0.0.1:8480

Requires Python 3.8 and SQLite 3.24 or later. worker.py acquires and renews the lease over HTTP
(COORDD_URL). This file shows how to pass its token to a data store.

Exit codes: 0 success; 2 invalid flag; 64 invalid value; 65 the fence is lost and needs repair;
69 the cluster or the store is unavailable, so run it again; 75 another client holds the lease;
76 the lease was lost or its token is stale.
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

sys.path.append(str(pathlib.Path(__file__).resolve().parents[1] / "http-worker"))
import worker  # if you copy this file, copy worker.py next to it

CUSTOMERS = 6  # numbered from 1


class Stale(Exception):
    """The store has seen a higher token. Nothing was written."""

    def __init__(self, seen):
        super().__init__(f"fence is at {seen}")


class FenceLost(Exception):
    """The fence was lowered or deleted, so it no longer protects the data. Nothing was written."""


class SQLite:
    """A SQLite ledger. The table coordd_fence has one fence per lease name."""

    def __init__(self, at, lease, night):
        self.scope, self.night = lease.name, night
        self.token = int(lease.token)
        # isolation_level=None disables implicit transactions.
        self.db = sqlite3.connect(f"file:{at}" if "file:" not in at else at, uri=True, timeout=10, isolation_level=None)
        self.db.execute("""CREATE TABLE IF NOT EXISTS coordd_fence (
            scope TEXT NOT NULL PRIMARY KEY,
            token INTEGER NOT NULL CHECK (typeof(token) = 'integer' AND token BETWEEN 1 AND 9007199254740991))""")
        self.db.execute("""CREATE TABLE IF NOT EXISTS invoice (
            night TEXT NOT NULL, customer INTEGER NOT NULL, billed_by TEXT NOT NULL, token INTEGER NOT NULL)""")

    def __str__(self):
        return "SQLite"

    def claim(self):
        """Raise the fence to our token, which locks out earlier holders."""
        self.db.execute("""INSERT INTO coordd_fence AS f (scope, token) VALUES (?, ?)
            ON CONFLICT (scope) DO UPDATE SET token = excluded.token WHERE f.token < excluded.token""", (self.scope, self.token))
        if self.seen() != self.token:
            self.reject()

    def seen(self):
        found = self.db.execute("SELECT token FROM coordd_fence WHERE scope = ?", (self.scope,)).fetchone()
        return found[0] if found else 0

    def reject(self):
        seen = self.seen()
        if seen > self.token:
            raise Stale(seen)
        raise FenceLost(f"the fence of {self.scope} is lost: found {seen or 'no token'}, expected {self.token}; it was deleted or "
                        "restored from a backup (see Repair in docs/reference/guards.md)")

    @contextlib.contextmanager
    def fenced(self):
        """Run a fenced transaction. Its first statement updates the fence only if it equals our
        token, and takes the database's write lock until the transaction ends."""
        self.db.execute("BEGIN")
        try:
            mine = self.db.execute("UPDATE coordd_fence SET token = token WHERE scope = ? AND token = ?", (self.scope, self.token))
            if mine.rowcount != 1:
                self.reject()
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
    """A client of a guarded HTTP service, such as `nightly-billing serve`."""

    STALE = "https://pkg.go.dev/github.com/coordd/coordd/tokens/guard/http#TypeStale"

    CONNECTIONS = {"http": http.client.HTTPConnection, "https": http.client.HTTPSConnection}

    def __init__(self, at, lease, night):
        self.at, self.url = at, urllib.parse.urlsplit(at)
        self.headers = {"Fencing-Token": lease.token, "Fencing-Scope": urllib.parse.quote(lease.name)}

    def __str__(self):
        return f"the service at {self.at}"

    def request(self, method, path, body=None):
        conn = self.CONNECTIONS[self.url.scheme](self.url.netloc, timeout=30)
        try:
            conn.request(method, self.url.path.rstrip("/") + path, json.dumps(body) if body else None, dict(self.headers, **{"Content-Type": "application/json"}))
            response = conn.getresponse()
            status, content = response.status, response.read()
        except (OSError, http.client.HTTPException) as err:
            raise worker.UnknownOutcome(f"{self.at}: {err}") from err  # outcome unknown; the next run rereads the ledger
        finally:
            conn.close()
        try:
            data = json.loads(content)
        except ValueError:
            data = None
        if status == 412 and isinstance(data, dict) and data.get("type") == self.STALE:
            raise Stale(data.get("seen") or "a higher token")
        if status != 200 or data is None:
            raise worker.UnknownOutcome(f"{self.at}: {status} {content.decode(errors='replace')}")
        return data

    def next(self):
        return self.request("GET", "/next")

    def bill(self, customer, name):
        self.request("POST", "/invoices", {"customer": customer, "by": name})


def bill_all(lease, ledger, name, pause):
    for customer in range(ledger.next(), CUSTOMERS + 1):
        if lease.remaining() < 1:  # last check of the lease before the write
            raise worker.Lost(lease.end_reason or "the lease is about to expire")
        if customer == pause:
            print(f"worker {name} is about to bill customer {customer}", flush=True)
            sys.stdin.readline()
        ledger.bill(customer, name)
        print(f"worker {name} billed customer {customer}", flush=True)
    print(f"worker {name} billed all customers", flush=True)


def run(args):
    nodes = worker.Nodes(os.environ.get("COORDD_URL", "http://127.0.0.1:7421").split(","))
    print(f'worker {args.name} is waiting for lease "{args.lease}"', flush=True)
    lease = worker.acquire(nodes, args.lease, args.ttl, args.wait)
    try:
        print(f"worker {args.name} acquired the lease with token {lease.token}", flush=True)
        ledger = {"sqlite": SQLite, "http": Service}[args.store](args.at, lease, args.night)
        try:
            bill_all(lease, ledger, args.name, args.pause)
        except Stale as err:
            print(f"worker {args.name} was REJECTED by {ledger}: token {lease.token} is stale ({err})", flush=True)
            raise
    finally:
        lease.release()


def is_service(at):
    try:
        url = urllib.parse.urlsplit(at)
        return url.scheme in Service.CONNECTIONS and bool(url.hostname) and url.port != 0
    except ValueError:
        return False


def validate(args):
    """Return an error message for an invalid flag value, or None."""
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
    parser.add_argument("--ttl", type=float, default=20, help="lease TTL in seconds")
    parser.add_argument("--wait", type=float, default=60, help="seconds to wait for the lease")
    parser.add_argument("--store", choices=["sqlite", "http"], default="sqlite")
    parser.add_argument("--at", default="billing.db", help="path of the database, or URL of the service")
    parser.add_argument("--night", default=datetime.date.today().isoformat(), help="the night to bill (ignored with --store http)")
    parser.add_argument("--name", default="A")
    parser.add_argument("--pause", type=int, default=0, help="wait for a line on standard input before billing this customer")
    args = parser.parse_args()
    if problem := validate(args):
        print(f"billing: {problem}", file=sys.stderr)
        return 64
    for sig in signal.SIGINT, signal.SIGTERM:
        signal.signal(sig, lambda n, _: sys.exit(128 + n))  # runs the finally block that releases the lease
    try:
        run(args)
        return 0
    except worker.Rejected as err:
        code = {"HELD": 75, "EXHAUSTED": 69}.get(err.code, 64)
        print(f"billing: {err}", file=sys.stderr)
    except (worker.UnknownOutcome, worker.Grace, sqlite3.Error) as err:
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
