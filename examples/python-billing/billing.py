"""Charge each customer once per night. Usage: billing.py CUSTOMER..."""
import os, sys, uuid
import boto3, coordd

db = boto3.resource("dynamodb", endpoint_url=os.environ.get("AWS_ENDPOINT_URL")).meta.client
TABLE = {"TableName": "billing"}
FENCE = TABLE | {"Key": {"id": "coordd-fence:billing"}}

def claim(token):
    try:
        db.update_item(**FENCE,
            UpdateExpression="SET last_fencing_token = :t, last_fencing_scope = :s, last_fencing_write = :w",
            ConditionExpression="attribute_not_exists(last_fencing_token) OR last_fencing_token <= :t",
            ExpressionAttributeValues={":t": token, ":s": "billing", ":w": f"claim-{uuid.uuid4()}"})
    except db.exceptions.ConditionalCheckFailedException:
        raise coordd.LeaseLost(f"the store rejected stale token {token}")

def charge(token, date, customer):
    try:
        db.transact_write_items(TransactItems=[
            {"ConditionCheck": FENCE | {"ConditionExpression": "last_fencing_token = :t",
                                        "ExpressionAttributeValues": {":t": token}}},
            {"Put": TABLE | {"Item": {"id": f"invoice:{date}:{customer}", "amount": 10},
                             "ConditionExpression": "attribute_not_exists(id)"}},
            {"Update": TABLE | {"Key": {"id": f"account:{customer}"}, "UpdateExpression": "ADD balance :n",
                                "ExpressionAttributeValues": {":n": 10}}}])
    except db.exceptions.TransactionCanceledException as err:
        fence, invoice, _ = (r["Code"] for r in err.response["CancellationReasons"])
        if fence == "ConditionalCheckFailed":
            raise coordd.LeaseLost(f"the store rejected stale token {token}")
        if invoice != "ConditionalCheckFailed":  # otherwise an earlier attempt charged this customer
            raise

def bill(run):
    print(f"billing {run.key}, attempt {run.attempt}, token {run.token}", flush=True)
    date = run.key[:10]  # the key is the scheduled time in UTC, such as 2026-12-25T02:00:00Z
    claim(run.token)
    for customer in sys.argv[1:]:
        run.lease.check()
        charge(run.token, date, customer)

if len(sys.argv) < 2:
    sys.exit(__doc__)
run = coordd.Client().run("billing", bill, schedule="0 2 * * *", wait=600)
if run.outcome == "completed":  # otherwise a new schedule has not reached its first time
    print(f"{run.key} was already billed by {run.owner}" if run.skipped else f"billed {run.key}")
