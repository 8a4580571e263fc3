"""Charge each customer once per night in Cosmos DB. Usage: billing_cosmos.py CUSTOMER...

The container billing/accounts is partitioned by /id. Set COSMOS_ENDPOINT and COSMOS_KEY.
"""
import os, sys
import coordd
from azure.cosmos import CosmosClient

cosmos = CosmosClient(os.environ["COSMOS_ENDPOINT"], os.environ["COSMOS_KEY"])
container = cosmos.get_database_client("billing").get_container_client("accounts")

def charge(account, date):
    account = account or {"balance": 0, "billed": []}
    if date not in account["billed"]:  # otherwise an earlier attempt charged this customer
        account["balance"] += 10
        account["billed"].append(date)
    return account

def bill(run):
    print(f"billing {run.key}, attempt {run.attempt}, token {run.token}", flush=True)
    date = run.key[:10]  # the key is the scheduled time in UTC, such as 2026-12-25T02:00:00Z
    accounts = coordd.guard.cosmos(container, run.lease)
    for customer in sys.argv[1:]:
        accounts.update(customer, lambda account: charge(account, date))

if len(sys.argv) < 2:
    sys.exit(__doc__)
run = coordd.Client().run("billing", bill, schedule="0 2 * * *", wait=600)
if run.outcome == "completed":  # otherwise a new schedule has not reached its first time
    print(f"{run.key} was already billed by {run.owner}" if run.skipped else f"billed {run.key}")
