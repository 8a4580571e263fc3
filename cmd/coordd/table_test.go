package main

import (
	"net/http/httptest"
	"os"
	"strings"
	"testing"

	"github.com/coordd/coordd/internal/testing/dynamolocal"
	fake "github.com/coordd/coordd/internal/testing/fakedynamo"
	"github.com/coordd/coordd/internal/testing/tier"
)

// table locates a test's arbiter.
type table struct{ endpoint string }

// eachStore runs a test with a table of internal/testing/fakedynamo and with one of DynamoDB
// Local: make test has the first of them, make test-stores the second.
func eachStore(t *testing.T, test func(t *testing.T, at table)) {
	t.Run("registers", func(t *testing.T) {
		at, _ := emptyTable(t)
		test(t, at)
	})
	t.Run("DynamoDB Local", func(t *testing.T) {
		tier.Require(t, tier.Integration)
		useDynamoDBLocal(t)
		if got := command(t, "arbiter", "create-table", "--emulator"); got.code != 0 {
			t.Fatalf("got %+v, want a table", got)
		}
		test(t, table{dynamolocal.Endpoint(t)})
	})
}

// emptyTable returns a table that the test may look into, for its processes.
func emptyTable(t *testing.T) (table, *fake.Table) {
	t.Helper()
	const name = "registers"
	t.Setenv("COORDD_ARBITER_REGION", "local")
	t.Setenv("COORDD_ARBITER_TABLE", name)
	t.Setenv("AWS_ACCESS_KEY_ID", "local")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "local")
	t.Setenv("AWS_CONFIG_FILE", os.DevNull)
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", os.DevNull)
	empty := fake.New(name)
	server := httptest.NewServer(empty)
	t.Cleanup(server.Close)
	return table{server.URL}, empty
}

// useDynamoDBLocal points the test's processes at their own, not yet created, table in DynamoDB
// Local.
func useDynamoDBLocal(t *testing.T) {
	t.Helper()
	t.Setenv("COORDD_ARBITER_ENDPOINT", dynamolocal.Endpoint(t))
	t.Setenv("COORDD_ARBITER_REGION", "local")
	t.Setenv("COORDD_ARBITER_TABLE", strings.NewReplacer("/", "-").Replace(t.Name()))
	t.Setenv("AWS_ACCESS_KEY_ID", "local")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "local")
	t.Setenv("AWS_CONFIG_FILE", os.DevNull)
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", os.DevNull)
}
