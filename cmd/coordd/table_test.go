package main

import (
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/coordd/coordd/internal/testing/emulator/dynamolocal"
	fake "github.com/coordd/coordd/internal/testing/emulator/fakedynamo"
	"github.com/coordd/coordd/internal/testing/tier"
)

// table locates a test's arbiter.
type table struct{ endpoint string }

// arbiterTable points the test's processes at an empty table: in DynamoDB Local in the soak tier,
// and in the cheaper fake otherwise.
func arbiterTable(t *testing.T) table {
	t.Helper()
	if !tier.Enabled(tier.Soak) {
		at, _ := emptyTable(t)
		return at
	}
	useDynamoDBLocal(t)
	if got := command(t, "arbiter", "create-table", "--emulator"); got.code != 0 {
		t.Fatalf("got %+v, want a table", got)
	}
	return table{dynamolocal.Endpoint(t)}
}

// emptyTable points the test's processes at a fake DynamoDB table that the test can inspect.
func emptyTable(t *testing.T) (table, *fake.Table) {
	t.Helper()
	const name = "registers"
	setenv(t, "COORDD_ARBITER_REGION", "local")
	setenv(t, "COORDD_ARBITER_TABLE", name)
	empty := fake.New(name)
	server := httptest.NewServer(empty)
	t.Cleanup(server.Close)
	if got := command(t, "arbiter", "init", "--endpoint", server.URL); got.code != 0 {
		t.Fatalf("got %+v, want an initialized table", got)
	}
	return table{server.URL}, empty
}

// useDynamoDBLocal points the test's processes at their own, not yet created, table in DynamoDB
// Local.
func useDynamoDBLocal(t *testing.T) {
	t.Helper()
	setenv(t, "COORDD_ARBITER_ENDPOINT", dynamolocal.Endpoint(t))
	setenv(t, "COORDD_ARBITER_REGION", "local")
	setenv(t, "COORDD_ARBITER_TABLE", strings.NewReplacer("/", "-").Replace(t.Name()))
}
