package main

import (
	"fmt"
	"hash/crc32"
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
	"github.com/coordd/coordd/internal/protocol/authority"
	fake "github.com/coordd/coordd/internal/testing/emulator/fakedynamo"
	"github.com/coordd/coordd/internal/testing/ports"
)

func rootOf(table *fake.Table) fake.Item { return table.Get(authority.RootKey) }

func rootItem(data string) fake.Item {
	return withChecksum(fake.Item{
		fake.Key:  {"S": authority.RootKey},
		"Version": {"N": "7"},
		"Nonce":   {"S": strings.Repeat("ab", 16)},
		"Value":   {"S": data},
	})
}

func withChecksum(i fake.Item) fake.Item {
	covered := fmt.Sprintln(i[fake.Key]["S"], i["Version"]["N"], i["Nonce"]["S"]) + i["Value"]["S"]
	i["Checksum"] = fake.Value{"S": fmt.Sprintf("%08x", crc32.ChecksumIEEE([]byte(covered)))}
	return i
}

func startWithArbiter(t *testing.T, at table, more ...string) (m *process, addr string) {
	t.Helper()
	addr = ports.Loopback(freePorts(t, 1))
	return launch(t, append([]string{
		"serve", "--name", "n1", "--listen", addr, "--arbiter", "dynamodb", "--arbiter-endpoint", at.endpoint,
		"--shards", "8",
		"--authority-lease", "1s", "--election-timeout", "300ms",
	}, more...)...), addr
}

// The node must not overwrite the register. It does not serve, and reports what it found.
func TestUnreadableRootRegisterIsPreserved(t *testing.T) {
	integration(t, light)
	another := rootItem("{}")
	another["Version"] = fake.Value{"S": "seven"}
	for name, c := range map[string]struct {
		item     fake.Item
		wantText []string
	}{
		"not JSON":   {rootItem("<xml/>"), []string{`cannot parse "<xml/>"`}},
		"other JSON": {rootItem(`{"owner":"me"}`), []string{`cannot parse "{\"owner\":\"me\"}"`}},
		"empty":      {rootItem(""), []string{`cannot parse ""`}},
		"a later release": {
			rootItem(`{"format":2,"new":true}`), []string{"root register of version 2: this release reads up to 1"},
		},
		"not a register": {another, []string{"attribute Version is", "another program wrote it"}},
	} {
		t.Run(name, func(t *testing.T) {
			at, table := emptyTable(t)
			table.Put(c.item)
			m, addr := startWithArbiter(t, at)
			m.waitOutput("cannot use the arbiter", 20*time.Second)
			wantNotServing(t, addr, append(c.wantText, "use a different"))
			if got := rootOf(table); !reflect.DeepEqual(got, c.item) || len(clusterKeys(table)) != 1 {
				t.Errorf("got %v and keys %q, want only the unchanged %v", got, clusterKeys(table), c.item)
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
	at, table := emptyTable(t)
	m, addr := startWithArbiter(t, at, data...)
	eventually(t, 20*time.Second, "leases are granted", func() bool { _, ok := clusterStatus(t, addr); return ok })

	foreign := maps.Clone(rootOf(table))
	root, err := authority.DecodeRoot([]byte(foreign["Value"]["S"]))
	if err != nil {
		t.Fatal(err)
	}
	own := root.Cluster
	root.Cluster[0]++
	root.Epoch += 5
	foreign["Value"], foreign["Version"] = fake.Value{"S": string(root.Encode())}, fake.Value{"N": "1000"}
	table.Put(withChecksum(foreign))
	wantText := []string{
		"DynamoDB table registers in local", "does not belong to this cluster", "it has cluster ID " +
			root.Cluster.String(), "this node has " + own.String(), "check the cluster name and arbiter table",
	}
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
	if keys := clusterKeys(table); slices.ContainsFunc(keys, func(k string) bool {
		return strings.Contains(k, root.Cluster.String())
	}) {
		t.Errorf("got the keys %q, want none of the other cluster's", keys)
	}
}

func TestArbiterRecover(t *testing.T) {
	integration(t, light)
	at, table := emptyTable(t)
	run := func(code int, text string, args ...string) {
		t.Helper()
		got := command(t, append([]string{"arbiter", "recover", "--endpoint", at.endpoint, "--max-ttl", "1s"},
			args...)...)
		if got.code != code || !strings.Contains(got.stdout+got.stderr, text) {
			t.Fatalf("%q: got %+v, want code %d and %q", args, got, code, text)
		}
	}
	known := []string{
		"--last-epoch", "7", "--members", "n1", "--shards", "2", "--authority-lease", "1s", "--min-grace-period", "1s",
	}
	run(cli.ExitUsage, "--last-epoch", "--yes")
	run(cli.ExitUsage, "canceled", known...)
	run(cli.ExitUsage, "creates two clusters", known...)
	run(cli.ExitUsage, "shards", append(known, "--shards", "0", "--yes")...)
	run(0, "1031", append(known, "--check")...)
	if keys := clusterKeys(table); len(keys) > 0 {
		t.Fatalf("got items %q, want none yet", keys)
	}
	run(0, "1031", append(known, "--yes")...)

	run(cli.ExitUsage, `only ["coordd"]`, append(known, "--name", "warned", "--yes")...)
	allow := []string{"arbiter", "init", "--endpoint", at.endpoint, "--allow-cluster", "warned,long"}
	if got := command(t, allow...); got.code != 0 {
		t.Fatalf("got %+v, want two more names", got)
	}
	run(0, "creates two clusters", "--name", "warned", "--last-epoch", "7", "--members", "n1", "--shards", "2", "--yes")
	run(0, "(--max-ttl plus clock drift;", "--check")
	run(0, "1031", append(known, "--name", "long", "--max-ttl", "5m", "--yes")...)
	run(0, "5m3s without new leases (the TTL ceiling is 5m0s", "--name", "long", "--check")

	damaged := maps.Clone(rootOf(table))
	damaged["Value"] = fake.Value{"S": strings.ReplaceAll(damaged["Value"]["S"], "1031", "1030")}
	table.Put(damaged)
	m, addr := startWithArbiter(t, at)
	m.waitOutput("checksum; run coordd arbiter recover", 20*time.Second)
	run(0, "2055", "--yes", "-o", "json")
	eventually(t, time.Minute, "leases are granted in a later epoch", func() bool {
		view, ok := clusterStatus(t, addr)
		return ok && view.Authority.Epoch > 2055
	})

	standby := launch(t, "run", "job", "--addr", addr, "--elect", "--checkpoint-dir", t.TempDir(),
		"--restore-wait", "1s", "--", "echo", "restored")
	standby.waitOutput("has paused restores until coordd runs resume; campaigning again", time.Minute)
	for _, text := range []string{"resumed runs and restores", "nothing to resume"} {
		if got := command(t, "runs", "resume", "--addr", addr); got.code != 0 || !strings.Contains(got.stdout, text) {
			t.Fatalf("got %+v, want %q", got, text)
		}
	}
	standby.waitOutput("restored\n", time.Minute)
}

func clusterKeys(table *fake.Table) []string {
	return slices.DeleteFunc(table.Keys(), func(key string) bool { return key == arbiter.InitKey })
}
