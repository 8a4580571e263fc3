package admincmd

import (
	"encoding/json"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/config/storeurl"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/registers"
	"github.com/coordd/coordd/internal/testing/emulator/fakedynamo"
	"github.com/coordd/coordd/leases"
)

// fakeStores runs arbiter commands against fake DynamoDB tables.
type fakeStores struct {
	t      *testing.T
	tables []atomic.Pointer[fakedynamo.Table]
	urls   []string
	writes atomic.Int64
}

func newFakeStores(t *testing.T, n int) *fakeStores {
	t.Setenv("AWS_ACCESS_KEY_ID", "local")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "local")
	s := &fakeStores{t: t, tables: make([]atomic.Pointer[fakedynamo.Table], n)}
	for i := range n {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if op := r.Header.Get("X-Amz-Target"); strings.Contains(op, ".Put") || strings.Contains(op, ".Create") {
				s.writes.Add(1)
			}
			s.tables[i].Load().ServeHTTP(w, r)
		}))
		t.Cleanup(server.Close)
		s.urls = append(s.urls, fmt.Sprintf("dynamodb://table%d?region=us-east-1&endpoint=%s", i, server.URL))
	}
	s.wipe(n)
	return s
}

// wipe empties the first n tables.
func (s *fakeStores) wipe(n int) {
	for i := range n {
		s.tables[i].Store(fakedynamo.New(fmt.Sprint("table", i)))
	}
}

// run checks a command's exit code and that it prints text. It returns the standard output.
func (s *fakeStores) run(code int, text, line string, more ...string) string {
	s.t.Helper()
	var stdout, stderr strings.Builder
	args := slices.Concat(strings.Fields(line), more, []string{"--arbiter", strings.Join(s.urls, " ")})
	cmd := NewArbiter()
	cmd.SilenceUsage, cmd.SilenceErrors = true, true
	got := cli.Execute(s.t.Context(), cmd, args, strings.NewReader(""), &stdout, &stderr)
	if got != code || !strings.Contains(stdout.String()+stderr.String(), text) {
		s.t.Errorf("%s: got code %d, want %d and %q in:\n%s%s", line, got, code, text, &stdout, &stderr)
	}
	return stdout.String()
}

// runReadOnly is run for a command that must not write.
func (s *fakeStores) runReadOnly(code int, text, line string, more ...string) {
	s.t.Helper()
	before := s.writes.Load()
	if s.run(code, text, line, more...); s.writes.Load() != before {
		s.t.Errorf("%s wrote to the stores", line)
	}
}

func (s *fakeStores) init() (v initView) {
	s.t.Helper()
	if err := json.Unmarshal([]byte(s.run(0, "", "init --shards 4 -o json")), &v); err != nil {
		s.t.Fatal(err)
	}
	return v
}

// claim initializes the stores and writes a cluster's root register in epoch 8. It returns the IDs, and the file in
// which a member has saved that register.
func (s *fakeStores) claim() (v initView, file string) {
	s.t.Helper()
	v = s.init()
	store, err := (&flagset.Arbiter{URLs: s.urls}).Open(s.t.Context(), nil)
	if err != nil {
		s.t.Fatal(err)
	}
	defer storeurl.Close(store)
	defer store.(interface{ Wait() }).Wait() // for the slowest table
	(&testArbiter{s.t, store, v.Cluster}).root(nil)
	reg, err := store.Load(s.t.Context(), authority.RootKey)
	if file = filepath.Join(s.t.TempDir(), registers.SnapshotFile); err == nil {
		err = os.WriteFile(file, registers.Snapshot{Root: reg.Data, Version: reg.Version}.Encode(), 0o600)
	}
	if err != nil {
		s.t.Fatal(err)
	}
	return v, file
}

// wantRecovered checks that the stores have both IDs of v, and the epoch of a recovery after claim.
func (s *fakeStores) wantRecovered(v initView) {
	s.t.Helper()
	var shown RegistersView
	out := s.run(0, "", "show -o json --arbiter-id", v.ID)
	if err := json.Unmarshal([]byte(out), &shown); err != nil || shown.Root.Cluster != v.Cluster ||
		shown.Root.Epoch != 8+authority.RecoveryEpochs {
		s.t.Errorf("got %s (%v), want cluster %v after a recovery", out, err, v.Cluster)
	}
	s.run(0, "Nothing to change", "init --shards 4 --arbiter-id", v.ID) // every store has a vote
}

func TestArbiterInit(t *testing.T) {
	s, other := newFakeStores(t, 3), leases.NewID().String()
	for flag, want := range map[string]string{
		"--authority-lease 10ms": "1s to 1m0s", "--min-grace-period 10m": "1s to 5m0s",
		"--shards 4097": "1 to 4096", "--shard-bytes 10": "1024 to",
	} {
		s.runReadOnly(cli.ExitUsage, want, "init "+flag)
	}
	s.runReadOnly(cli.ExitUsage, "coordd arbiter recover", "init --arbiter-id", other)

	v := s.init()
	if again := s.init(); !v.Changed || again.Changed || again.ID != v.ID || again.Cluster != v.Cluster {
		t.Errorf("got %+v and then %+v, want the same IDs and one change", v, again)
	}
	s.runReadOnly(0, "--arbiter-id "+v.ID, "init")
	s.runReadOnly(0, "Nothing to change", "init --arbiter-id", v.ID)
	s.runReadOnly(cli.ExitUsage, other, "init --arbiter-id", other)
	for _, flag := range []string{"--authority-lease 3s", "--min-grace-period 2s", "--shards 2", "--shard-bytes 2048"} {
		s.runReadOnly(cli.ExitUsage, "settings cannot change", "init "+flag)
	}
}

func TestArbiterRecoverFromASavedCopy(t *testing.T) {
	for _, n := range []int{1, 3} {
		for _, initAgain := range []bool{false, true} {
			t.Run(fmt.Sprintf("stores=%d,init=%v", n, initAgain), func(t *testing.T) {
				s := newFakeStores(t, n)
				v, file := s.claim()
				if s.wipe(n); initAgain && s.init().ID == v.ID {
					t.Fatal("wiped stores got the same ID")
				}
				line := "recover --arbiter-id " + v.ID
				s.run(cli.ExitUnavailable, "coordd arbiter recover", "show --arbiter-id", v.ID)
				s.runReadOnly(cli.ExitUsage, "no copy", line, "--yes")
				s.runReadOnly(0, "(--max-ttl plus clock drift;", line, "--check", "--data-dir", filepath.Dir(file))
				s.runReadOnly(0, "(the TTL ceiling is 1m0s", line, "--check", "--max-ttl", "1s", file)
				s.runReadOnly(cli.ExitUsage, "canceled", line, file)
				s.run(0, "ALL members must be stopped", line, "--yes", file)
				s.wantRecovered(v)
			})
		}
	}
}

func TestArbiterRecoverFromTheLastStore(t *testing.T) {
	s := newFakeStores(t, 3)
	v, _ := s.claim()
	s.wipe(2)
	s.runReadOnly(cli.ExitUsage, "coordd arbiter recover", "init")
	s.run(0, "Done.", "recover --yes --arbiter-id", v.ID)
	s.wantRecovered(v)
}

func TestArbiterRecoverDamagedRoot(t *testing.T) {
	s := newFakeStores(t, 1)
	v, file := s.claim()
	item := s.tables[0].Load().Get(authority.RootKey)
	item["Checksum"] = fakedynamo.Value{"S": "00000000"}
	s.tables[0].Load().Put(item)
	s.run(0, "Done.", "recover --yes --arbiter-id", v.ID, file)
	s.wantRecovered(v)
}

func TestArbiterRecoverUnreadableRecord(t *testing.T) {
	s := newFakeStores(t, 1)
	v, file := s.claim()
	r, err := cli.OpenReplica(t.Context(), s.urls[0], nil)
	if err != nil {
		t.Fatal(err)
	}
	defer storeurl.Close(r.Store)
	(&testArbiter{t: t, store: r.Store}).write(authority.RootKey, []byte("not a record"))
	s.run(cli.ExitUnavailable, "coordd arbiter recover", "show")
	s.run(0, "Done.", "recover --yes --arbiter-id", v.ID, file)
	s.wantRecovered(v)
}

func TestArbiterRecoverWithoutACopy(t *testing.T) {
	s, v := newFakeStores(t, 1), initView{ID: leases.NewID().String(), Cluster: leases.NewID()}
	const line = "recover --yes --last-epoch 8 --members n1,n2 --shards 4"
	s.runReadOnly(cli.ExitUsage, "--arbiter-id", line, "--cluster-id", v.Cluster.String())
	s.runReadOnly(cli.ExitUsage, "--cluster-id", line, "--arbiter-id", v.ID)
	s.run(0, "Done.", line, "--arbiter-id", v.ID, "--cluster-id", v.Cluster.String())
	s.wantRecovered(v)
}

func TestArbiterRecoverRefusesAnotherCluster(t *testing.T) {
	s := newFakeStores(t, 1)
	v, file := s.claim()
	s.wipe(1)
	other, _ := s.claim()
	s.runReadOnly(cli.ExitUsage, "belongs to arbiter "+other.ID, "recover --yes --arbiter-id", v.ID, file)
	s.runReadOnly(cli.ExitBadData, v.Cluster.String(), "recover --yes --arbiter-id any", file)
}

func TestPrefixesSeparateArbiters(t *testing.T) {
	s := newFakeStores(t, 1)
	url, views := s.urls[0], map[string]initView{}
	for _, prefix := range []string{"&prefix=ab", "", "&prefix=a"} {
		s.urls[0] = url + prefix
		if views[prefix], _ = s.claim(); !views[prefix].Changed {
			t.Errorf("%q: init found another prefix's arbiter", prefix)
		}
	}
	for prefix, v := range views {
		s.urls[0] = url + prefix
		s.run(0, "Done.", "recover --yes --arbiter-id", v.ID)
		s.wantRecovered(v)
	}
}

func TestRemoveFindsTheStoreOfAFileInAnotherDirectory(t *testing.T) {
	const url = "postgres://u@db.example.com/d?sslrootcert=db.pem"
	dir := t.TempDir()

	server := httptest.NewTLSServer(nil)
	defer server.Close()
	for name, data := range map[string][]byte{
		"db.pem":      pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}),
		"coordd.yaml": []byte("arbiter: " + url),
	} {
		if err := os.WriteFile(filepath.Join(dir, name), data, 0o600); err != nil {
			t.Fatal(err)
		}
	}

	root := cli.Setup(cli.Group(&cobra.Command{Use: "coordd"}, NewArbiter()))
	args := []string{"arbiter", "remove", url, "--config", filepath.Join(dir, "coordd.yaml")}
	var out strings.Builder
	cli.Execute(t.Context(), root, args, nil, &out, &out)

	if want := "--arbiter lists only PostgreSQL"; !strings.Contains(out.String(), want) {
		t.Errorf("got %q, want %q", &out, want)
	}
}
