package cosmos

import (
	"encoding/json"
	"errors"
	"fmt"
	"testing"

	"github.com/coordd/coordd/internal/testing/emulator/cosmoslocal"
	"github.com/coordd/coordd/internal/testing/python"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

func TestPythonGuard(t *testing.T) {
	python.TestStore(t, "test_cosmos.py", cosmoslocal.Endpoint(t))
}

// pythonAdd adds 1 to a document's balance, and prints the result.
const pythonAdd = `
from azure.cosmos import CosmosClient
url, key, database, container, partition, name, id, token = sys.argv[1:]
container = CosmosClient(url, key).get_database_client(database).get_container_client(container)
try:
    accounts = coordd.guard.cosmos(container, coordd.guard.Fence(name, int(token)), partition=partition or None)
    print(accounts.update(id, lambda account: {"balance": (account["balance"] if account else 0) + 1})["balance"])
except coordd.LeaseLost:
    print("stale")
`

func TestPythonAndGoShareTheFence(t *testing.T) {
	for _, c := range []struct {
		container, partition string
		option               Option
	}{{byID, "", PerDocument()}, {byMonth, onePartition, Partition(onePartition)}} {
		t.Run(c.container, func(t *testing.T) {
			scope, id := uniqueName("billing/é?"), uniqueName("cobrança|7+%41")
			g := New(connect(t, c.container, noRetries, nil), scope, c.option)

			inPython := func(token tokens.Token, want string) {
				t.Helper()
				got := python.Run(t, pythonAdd, cosmoslocal.Endpoint(t), cosmoslocal.Key,
					database, c.container, c.partition, scope, id, token.String())
				if got != want {
					t.Errorf("Python with token %v: got %s, want %s", token, got, want)
				}
			}

			inPython(1, "1")
			if err := g.Put(withToken(t, scope, 2), id, fmt.Appendf(nil, `{"id": %q, "balance": 10}`, id)); err != nil {
				t.Fatal(err)
			}
			inPython(1, "stale")

			inPython(3, "11")
			if err := g.Put(withToken(t, scope, 2), id, nil); !errors.Is(err, guard.ErrStale) {
				t.Errorf("Go after Python's claim: got %v, want guard.ErrStale", err)
			}

			var account struct{ Balance int }
			data, err := g.Get(withToken(t, scope, 4), id)
			if err != nil || json.Unmarshal(data, &account) != nil || account.Balance != 11 {
				t.Errorf("Go: got %s, %v, want a balance of 11", data, err)
			}

			if err := g.Delete(withToken(t, scope, 4), id); err != nil {
				t.Fatal(err)
			}
			inPython(5, "1")
		})
	}
}
