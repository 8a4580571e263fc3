package e2e

import (
	"maps"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/config/storeurl"
	"github.com/coordd/coordd/internal/protocol/authority"
	fake "github.com/coordd/coordd/internal/testing/emulator/fakedynamo"
)

func rootOf(table *fake.Table) fake.Item { return table.Get(authority.RootKey) }

// editRoot replaces the root register's data, even while a member writes it.
func editRoot(t *testing.T, at table, edit func([]byte) []byte) {
	t.Helper()
	store, err := (&flagset.Arbiter{URLs: flagset.URLList{at.url()}}).Open(t.Context(), nil)
	if err != nil {
		t.Fatal(err)
	}
	defer storeurl.Close(store)
	eventually(t, 20*time.Second, "the root register is replaced", func() bool {
		reg, err := store.Load(t.Context(), authority.RootKey)
		return err == nil && store.CompareAndSwap(t.Context(), authority.RootKey, reg.Version,
			arbiter.Write{Nonce: arbiter.NewNonce(), Data: edit(reg.Data)}) == nil
	})
}

// startWithArbiter starts a single member at a new address, and does not wait for it.
func startWithArbiter(t *testing.T, at table, flags ...string) (m *process, addr string) {
	t.Helper()
	c := newCluster(t, clusterConfig{size: 1, arbiter: at, electionTimeout: testElection, flags: flags})
	c.start(0)
	return c.members[0], c.addrs[0]
}

// The node must not overwrite the register. It does not serve, and reports what it found.
func TestUnreadableRootRegisterIsPreserved(t *testing.T) {
	integration(t, light)
	for name, c := range map[string]struct {
		data       string
		attributes fake.Item
		want       string
	}{
		"not JSON":        {"<xml/>", nil, `cannot parse "<xml/>"`},
		"other JSON":      {`{"owner":"me"}`, nil, `cannot parse "{\"owner\":\"me\"}"`},
		"empty":           {"", nil, `cannot parse ""`},
		"a later release": {`{"format":2,"new":true}`, nil, "root register of version 2: this release reads up to 1"},
		"not a register":  {"{}", fake.Item{"Version": {"S": "seven"}}, "another program wrote it"},
		"damaged":         {"{}", fake.Item{"Checksum": {"S": "00000000"}}, "coordd arbiter recover"},
	} {
		t.Run(name, func(t *testing.T) {
			at, table := emptyTable(t, quickSettings...)
			editRoot(t, at, func([]byte) []byte { return []byte(c.data) })
			item, keys := rootOf(table), table.Keys()
			maps.Copy(item, c.attributes)
			table.Put(item)
			m, addr := startWithArbiter(t, at)
			m.waitOutput("cannot use the arbiter", 20*time.Second)
			wantNotServing(t, addr, []string{c.want})
			if got := rootOf(table); !reflect.DeepEqual(got, item) || !slices.Equal(table.Keys(), keys) {
				t.Errorf("got %v and keys %q, want the unchanged %v and %q", got, table.Keys(), item, keys)
			}
			m.signal(syscall.SIGTERM)
			if got := m.wait(10 * time.Second); got != 0 {
				t.Errorf("got code %d after a SIGTERM, want 0", got)
			}
		})
	}
}

// wantNotServing checks that the node at addr grants nothing and that status explains why.
func wantNotServing(t *testing.T, addr string, wantText []string) {
	t.Helper()
	got := command(t, "status", "--addr", addr)
	for _, words := range wantText {
		if got.code != cli.ExitUnavailable || !strings.Contains(got.stderr, words) {
			t.Errorf("status: got %+v, want code %d and %q", got, cli.ExitUnavailable, words)
		}
	}
	if got := command(t, "run", "--addr", addr, "--timeout", "1s", "job", "true"); got.code != cli.ExitUnavailable {
		t.Errorf("run: got %+v, want code %d", got, cli.ExitUnavailable)
	}
}

// This applies both to a running member and to one that restarts with its data.
func TestForeignRootRegisterStopsServing(t *testing.T) {
	integration(t, light)
	data := []string{"--data-dir", filepath.Join(t.TempDir(), "n1")}
	at, table := emptyTable(t, quickSettings...)
	m, addr := startWithArbiter(t, at, data...)
	eventually(t, 20*time.Second, "leases are granted", func() bool { _, ok := clusterStatus(t, addr); return ok })

	var wantText []string
	editRoot(t, at, func(data []byte) []byte {
		root, err := authority.DecodeRoot(data)
		if err != nil {
			t.Fatal(err)
		}
		own := root.Cluster
		root.Cluster[0]++
		root.Epoch += 5
		wantText = []string{
			"DynamoDB table registers in us-east-1", "does not belong to this cluster", "it has cluster ID " +
				root.Cluster.String(), "this node has " + own.String(), "check --arbiter and --arbiter-id",
		}
		return root.Encode()
	})
	foreign := rootOf(table)
	m.waitOutput(wantText[2], 20*time.Second)
	eventually(t, 20*time.Second, "nothing is granted", func() bool { _, ok := clusterStatus(t, addr); return !ok })
	wantNotServing(t, addr, wantText)
	m.signal(syscall.SIGTERM)
	if got := m.wait(10 * time.Second); got != 0 {
		t.Errorf("got code %d after a SIGTERM, want 0", got)
	}

	again, addr := startWithArbiter(t, at, data...)
	again.waitOutput(wantText[2], 20*time.Second)
	wantNotServing(t, addr, wantText)
	if got := rootOf(table); !reflect.DeepEqual(got, foreign) {
		t.Errorf("got %v, want the unchanged %v", got, foreign)
	}
}
