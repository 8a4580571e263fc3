package dynamodb

import (
	"errors"
	"testing"

	"github.com/coordd/coordd/internal/testing/emulator/dynamolocal"
	"github.com/coordd/coordd/internal/testing/python"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

func TestPythonGuard(t *testing.T) {
	python.TestStore(t, "test_dynamodb.py", dynamolocal.Endpoint(t))
}

// pythonAppend prints an item's data, and appends "p" to it.
const pythonAppend = `
import boto3
url, table, id, token = sys.argv[1:]
db = boto3.resource("dynamodb", "eu-central-1", endpoint_url=url, aws_access_key_id="dummy", aws_secret_access_key="dummy")
try:
    fence = coordd.guard.dynamodb(db, table, coordd.guard.Fence("billing", int(token)))
    item = fence.get(table, {"id": id})
    data = bytes(item["data"]) if item else b""
    fence.transact([{"Put": {"TableName": table, "Item": {"id": id, "data": data + b"p"}}}])
    print(data.decode() if item else "missing")
except coordd.LeaseLost:
    print("stale")
`

func TestPythonAndGoShareTheFence(t *testing.T) {
	const id = "cobrança-7"
	l := newLocal(t)
	g := l.guard("billing")

	inPython := func(token tokens.Token, want string) {
		t.Helper()
		if got := python.Run(t, pythonAppend, l.endpoint, l.table, id, token.String()); got != want {
			t.Errorf("Python with token %v: got %s, want %s", token, got, want)
		}
	}

	if err := g.Put(withToken(t, "billing", 1), id, []byte("g")); err != nil {
		t.Fatal(err)
	}
	inPython(2, "g")
	if err := g.Put(withToken(t, "billing", 1), id, nil); !errors.Is(err, guard.ErrStale) {
		t.Errorf("Go after Python's claim: got %v, want guard.ErrStale", err)
	}

	if got, err := g.Get(withToken(t, "billing", 3), id); string(got) != "gp" || err != nil {
		t.Errorf("Go: got %q, %v, want gp", got, err)
	}
	inPython(2, "stale")

	if err := g.Delete(withToken(t, "billing", 3), id); err != nil {
		t.Fatal(err)
	}
	inPython(4, "missing")
}
