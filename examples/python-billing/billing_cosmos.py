"""Charge each customer once per night in Cosmos DB. Usage: billing_cosmos.py CUSTOMER...

The container billing/accounts is partitioned by /id. Set COSMOS_ENDPOINT and COSMOS_KEY.
"""
import base64, email.utils, hmac, json, os, sys, urllib.error, urllib.parse, urllib.request, uuid
import coordd

CONTAINER = "dbs/billing/colls/accounts"

def authorization(key, method, kind, link, date):
    text = f"{method.lower()}\n{kind}\n{link}\n{date.lower()}\n\n"
    signature = base64.b64encode(hmac.digest(base64.b64decode(key), text.encode(), "sha256"))
    return urllib.parse.quote(f"type=master&ver=1.0&sig={signature.decode()}", safe="")

def cosmos(method, id, doc=None):
    """Read, create or replace a document. Return None if it is missing, exists or has changed."""
    link = CONTAINER if method == "POST" else f"{CONTAINER}/docs/{id}"
    path = urllib.parse.quote(f"{link}/docs" if method == "POST" else link)
    date = email.utils.formatdate(usegmt=True)
    headers = {"Authorization": authorization(os.environ["COSMOS_KEY"], method, "docs", link, date),
               "x-ms-date": date, "x-ms-version": "2018-12-31", "Content-Type": "application/json",
               "x-ms-documentdb-partitionkey": json.dumps([id])}
    if method == "PUT":
        headers["If-Match"] = doc["_etag"]
    request = urllib.request.Request(f"{os.environ['COSMOS_ENDPOINT'].rstrip('/')}/{path}",
                                     doc and json.dumps(doc).encode(), headers, method=method)
    try:
        with urllib.request.urlopen(request, timeout=60) as response:
            return json.load(response)
    except urllib.error.HTTPError as err:
        if err.code != {"GET": 404, "POST": 409, "PUT": 412}[method]:
            raise

def charge(lease, date, customer):
    while True:
        lease.check()
        account = cosmos("GET", customer) or {"id": customer, "balance": 0, "billed": []}
        if account.get("last_fencing_scope", lease.name) != lease.name:
            raise RuntimeError(f"{customer} is guarded by another lease")
        if account.get("last_fencing_token", 0) > lease.token:
            raise coordd.LeaseLost(f"the store rejected stale token {lease.token}")
        if account.pop("last_fencing_deleted", False):  # the Go guard's tombstone has only the token
            account |= {"balance": 0, "billed": []}
        if date in account["billed"]:  # an earlier attempt charged this customer
            return
        account |= {"balance": account["balance"] + 10, "billed": account["billed"] + [date],
                    "last_fencing_token": lease.token, "last_fencing_scope": lease.name,
                    "last_fencing_write": uuid.uuid4().hex}
        if cosmos("PUT" if "_etag" in account else "POST", customer, account):
            return

def bill(run):
    print(f"billing {run.key}, attempt {run.attempt}, token {run.token}", flush=True)
    date = run.key[:10]  # the key is the scheduled time in UTC, such as 2026-12-25T02:00:00Z
    for customer in sys.argv[1:]:
        charge(run.lease, date, customer)

if len(sys.argv) < 2:
    sys.exit(__doc__)
run = coordd.Client().run("billing", bill, schedule="0 2 * * *", wait=600)
if run.outcome == "completed":  # otherwise a new schedule has not reached its first time
    print(f"{run.key} was already billed by {run.owner}" if run.skipped else f"billed {run.key}")
