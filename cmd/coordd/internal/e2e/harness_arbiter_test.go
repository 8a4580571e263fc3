package e2e

import (
	"crypto/rand"
	"encoding/json"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/emulator/dynamolocal"
	fake "github.com/coordd/coordd/internal/testing/emulator/fakedynamo"
	"github.com/coordd/coordd/internal/testing/tier"
)

// testGracePeriod is that of the test clusters that have an arbiter.
const testGracePeriod = 3 * time.Second

// quickSettings are the flags of arbiter init that shorten a takeover.
var quickSettings = []string{
	"--shards", "8", "--min-grace-period", testGracePeriod.String(),
}

// table locates a test's arbiter.
type table struct{ endpoint, name, id string }

// url names a real region. For any other, the AWS SDK compiles regular expressions in every call.
func (at table) url() string {
	return "dynamodb://" + at.name + "?region=us-east-1&endpoint=" + at.endpoint
}

// flags returns args and the flags that select the arbiter.
func (at table) flags(args ...string) []string {
	return slices.Concat(args, []string{"--arbiter", at.url(), "--arbiter-id", at.id})
}

// via returns the same arbiter at another endpoint.
func (at table) via(endpoint string) table { return table{endpoint, at.name, at.id} }

// initialize runs arbiter init, and returns the table with its ID.
func (at table) initialize(t *testing.T, settings ...string) table {
	t.Helper()
	at.id = initArbiter(t, binary(t), append([]string{"--arbiter", at.url()}, settings...)...)
	return at
}

// initArbiter runs arbiter init with the binary at path, and returns the ID.
func initArbiter(t *testing.T, path string, flags ...string) string {
	t.Helper()
	var view struct {
		ID string `json:"arbiter_id"`
	}
	var stderr strings.Builder
	cmd := commandOf(t, path, append([]string{"arbiter", "init", "-o", "json"}, flags...)...)
	cmd.Stderr = &stderr
	if out, err := cmd.Output(); err != nil || json.Unmarshal(out, &view) != nil || view.ID == "" {
		t.Fatalf("arbiter init: %v\n%s%s", err, out, &stderr)
	}
	return view.ID
}

// arbiterTable returns a new arbiter: in DynamoDB Local in the soak tier, and in the cheaper fake otherwise.
func arbiterTable(t *testing.T, settings ...string) table {
	t.Helper()
	if tier.Enabled(tier.Soak) {
		return localTable(t).initialize(t, settings...)
	}
	at, _ := emptyTable(t, settings...)
	return at
}

// emptyTable returns a new arbiter in a fake DynamoDB table that the test can inspect.
func emptyTable(t *testing.T, settings ...string) (table, *fake.Table) {
	t.Helper()
	const name = "registers"
	empty := fake.New(name)
	server := httptest.NewServer(empty)
	t.Cleanup(server.Close)
	return table{endpoint: server.URL, name: name}.initialize(t, settings...), empty
}

// localTable returns a table in DynamoDB Local that does not exist yet.
func localTable(t *testing.T) table {
	t.Helper()
	return table{endpoint: dynamolocal.Endpoint(t), name: rand.Text()}
}
