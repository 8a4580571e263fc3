"""Charge each customer once per night. Usage: billing.py CUSTOMER..."""
import os, sys
import boto3, coordd

db = boto3.resource("dynamodb", endpoint_url=os.environ.get("AWS_ENDPOINT_URL"))

def charge(fence, date, customer):
    invoice = {"TableName": "billing", "Item": {"id": f"invoice:{date}:{customer}", "amount": 10},
               "ConditionExpression": "attribute_not_exists(id)"}
    account = {"TableName": "billing", "Key": {"id": f"account:{customer}"},
               "UpdateExpression": "ADD balance :n", "ExpressionAttributeValues": {":n": 10}}
    try:
        fence.transact([{"Put": invoice}, {"Update": account}])
    except coordd.guard.ConditionFailed:
        pass  # an earlier attempt charged this customer

def bill(run):
    print(f"billing {run.key}, attempt {run.attempt}, token {run.token}", flush=True)
    date = run.key[:10]  # the key is the scheduled time in UTC, such as 2026-12-25T02:00:00Z
    fence = coordd.guard.dynamodb(db, "billing", run.lease)
    for customer in sys.argv[1:]:
        charge(fence, date, customer)

if len(sys.argv) < 2:
    sys.exit(__doc__)
run = coordd.Client().run("billing", bill, schedule="0 2 * * *", wait=600)
if run.outcome == "completed":  # otherwise a new schedule has not reached its first time
    print(f"{run.key} was already billed by {run.owner}" if run.skipped else f"billed {run.key}")
