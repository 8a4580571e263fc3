package main

import (
	"crypto/rand"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter/dynamodb"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/testing/emulator/dynamolocal"
)

func wantArbiter(t *testing.T, code int, text string, args ...string) {
	t.Helper()
	if got := command(t, append([]string{"arbiter"}, args...)...); got.code != code ||
		!strings.Contains(got.stdout+got.stderr, text) {
		t.Fatalf("%q: got %+v, want code %d and %q", args, got, code, text)
	}
}

// A member's configuration names a table that is missing or empty, as after a wipe.
func TestNewArbiterNeedsYesAfterAnEarlierCluster(t *testing.T) {
	integration(t, light)
	at, _ := emptyTable(t)
	data := t.TempDir()
	setenv(t, "COORDD_DATA_DIR", data)
	m, addr := startWithArbiter(t, at)
	eventually(t, 20*time.Second, "leases are granted", func() bool { _, ok := clusterStatus(t, addr); return ok })
	m.signal(syscall.SIGTERM)
	m.wait(10 * time.Second)
	self, _, err := identity.Peek(data)
	if err != nil {
		t.Fatal(err)
	}
	wantArbiter(t, 0, `cluster "coordd" has lost no`, "check", "--endpoint", at.endpoint)

	const refusal = "run coordd arbiter recover"
	t.Run("table", func(t *testing.T) {
		name := rand.Text()
		useDynamoDBLocal(t)
		setenv(t, "COORDD_ARBITER_TABLE", name)
		wantArbiter(t, cli.ExitUsage, refusal+" --create-table", "create-table", "--emulator")
		wantArbiter(t, cli.ExitUsage, "does not exist", "init")
		wantArbiter(t, 0, "Declaring a new arbiter", "create-table", "--emulator", "--table", rand.Text())
		if err := openLocalTable(t, name).Create(t.Context()); err != nil {
			t.Fatal(err)
		}
		wantArbiter(t, 0, "already exists", "create-table", "--emulator")
		wantArbiter(t, cli.ExitUsage, refusal, "init")
		wantArbiter(t, 0, "second cluster", "init", "--yes")
		wantArbiter(t, 0, "Nothing to change", "init")
	})
	t.Run("URL", func(t *testing.T) {
		setenv(t, "COORDD_ARBITER_TABLE", "")
		setenv(t, "COORDD_ARBITER_REGION", "")
		setenv(t, "COORDD_ARBITER", localURL(t, rand.Text()))
		wantArbiter(t, cli.ExitUsage, refusal, "init")
		wantArbiter(t, cli.ExitUnavailable, "not found", "check")
		wantArbiter(t, 0, self.Cluster.String(), "init", "--yes")
		wantArbiter(t, 0, "Nothing to change", "init")
		wantArbiter(t, 0, "Done.", "recover", "--yes", "--last-epoch", "7", "--members", "n1", "--shards", "2",
			"--cluster-id", self.Cluster.String())
	})
}

func TestNewArbiterIsConfirmedAtATerminal(t *testing.T) {
	integration(t, light)
	first, second := rand.Text(), rand.Text()
	for table, args := range map[string][]string{
		first: {"init", "--arbiter", localURL(t, first)},
		second: {
			"create-table", "--emulator", "--table", second, "--region", "local",
			"--endpoint", dynamolocal.Endpoint(t),
		},
	} {
		line := slices.Concat([]string{binary(t), "arbiter"}, args)
		for _, answer := range []string{"no", args[0]} {
			p := startOnPTY(t, line...)
			p.waitOutput("second cluster")
			p.waitOutput("to continue: ")
			p.send(answer + "\n")
			succeeded := p.wait().ExitStatus() == 0
			exists, err := openLocalTable(t, table).Exists(t.Context())
			if want := answer != "no"; err != nil || succeeded != want || exists != want {
				t.Fatalf("%s, %q: succeeded %v, table exists %v (%v)", args[0], answer, succeeded, exists, err)
			}
		}
		if got := startOnPTY(t, line...).wait(); got.ExitStatus() != 0 { // it changes nothing, so it does not ask
			t.Errorf("%s again: got %v, want code 0", args[0], got)
		}
	}
}

func openLocalTable(t *testing.T, name string) *dynamodb.Store {
	t.Helper()
	s, err := dynamodb.Open(
		t.Context(),
		dynamodb.Config{Table: name, Region: "local", Endpoint: dynamolocal.Endpoint(t)},
	)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(s.Close)
	return s
}

func localURL(t *testing.T, table string) string {
	return "dynamodb://" + table + "?region=local&endpoint=" + dynamolocal.Endpoint(t)
}
