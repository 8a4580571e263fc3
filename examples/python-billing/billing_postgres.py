"""Charge each customer once per night in PostgreSQL. Usage: billing_postgres.py CUSTOMER...

Set DATABASE_URL, and prepare the database:

    coordd fence schema postgresql | cat - schema.sql | psql -v ON_ERROR_STOP=1 "$DATABASE_URL"
"""
import os, sys
import coordd, psycopg

def charge(cursor, date, customer):
    cursor.execute("INSERT INTO invoices VALUES (%s, %s, 10) ON CONFLICT DO NOTHING", (date, customer))
    if cursor.rowcount == 1:  # otherwise an earlier attempt charged this customer
        cursor.execute("INSERT INTO accounts VALUES (%s, 10) "
                       "ON CONFLICT (customer) DO UPDATE SET balance = accounts.balance + 10", (customer,))

def bill(run):
    print(f"billing {run.key}, attempt {run.attempt}, token {run.token}", flush=True)
    date = run.key[:10]  # the key is the scheduled time in UTC, such as 2026-12-25T02:00:00Z
    with psycopg.connect(os.environ["DATABASE_URL"]) as connection:
        fence = coordd.guard.postgres(connection, run.lease)
        for customer in sys.argv[1:]:
            with fence.transaction() as cursor:
                charge(cursor, date, customer)

if len(sys.argv) < 2:
    sys.exit(__doc__)
run = coordd.Client().run("billing", bill, schedule="0 2 * * *", wait=600)
if run.outcome == "completed":  # otherwise a new schedule has not reached its first time
    print(f"{run.key} was already billed by {run.owner}" if run.skipped else f"billed {run.key}")
