package admincmd

import (
	"context"
	"errors"
	"io"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/check"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/protocol/authority"
	leasetable "github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/version/format"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// testArbiter is an arbiter that holds a cluster.
type testArbiter struct {
	t       *testing.T
	store   arbiter.Store
	cluster leases.ID
}

func newRegisters(t *testing.T) *testArbiter {
	return &testArbiter{t: t, store: arbiter.NewMemory(), cluster: leases.ID{0: 1, 15: 2}}
}

func (r *testArbiter) write(key string, data []byte) {
	r.t.Helper()
	reg, err := r.store.Load(r.t.Context(), key)
	if err != nil {
		r.t.Fatal(err)
	}
	if err := r.store.CompareAndSwap(r.t.Context(), key, reg.Version,
		arbiter.Write{Nonce: arbiter.NewNonce(), Data: data}); err != nil {
		r.t.Fatal(err)
	}
}

// root writes a root register in fallback mode, after applying change if it is not nil.
func (r *testArbiter) root(change func(*authority.Root)) {
	r.t.Helper()
	at := time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)
	root := authority.Root{
		Cluster: r.cluster, Epoch: 8, RaftEpoch: 7, Mode: authority.Fallback, Group: leases.ID{0: 3, 15: 4},
		ProofKey: [32]byte{1},
		Params: authority.Params{
			LeaseMs: 10000, MaxClockDrift: leases.MaxClockDrift, Hash: format.ShardHash,
			Shards: leases.Shards{Count: 4, Bytes: 1024}, MinGraceMs: 30000,
		},
		Owner: authority.Owner{Node: "n1"}, Candidates: []string{"n1", "n2"}, CeilingMs: 60000,
		Members: []authority.Member{
			{Name: "n1", ServerID: "n1.0a0b", Address: "10.0.0.1:7420"},
			{Name: "n2", ServerID: "n2.0c0d", Address: "10.0.0.2:7420"},
		},
		History: []authority.Transition{
			{Epoch: 1, Mode: authority.Importing, Node: "n2", Reason: authority.Bootstrap, At: at},
			{Epoch: 8, Mode: authority.Fallback, Node: "n1", Reason: authority.Takeover, At: at.Add(time.Hour)},
		},
	}
	if change != nil {
		change(&root)
	}
	r.write(authority.RootKey, root.Encode())
}

func (r *testArbiter) shard(index uint32, s leasetable.Shard) {
	r.t.Helper()
	r.write(authority.ShardKey(index), leasetable.EncodeShard(s))
}

func heldLease(name string, epoch, n uint32) *leases.Lease {
	return &leases.Lease{
		Name: name, Session: leases.ID{1}, Attempt: leases.ID{2}, Token: tokens.New(epoch, n), TTL: 15 * time.Second,
		Owner: leases.Owner{Label: "backup", Host: "host7", PID: 12}, Stamp: 1,
	}
}

func TestArbiterShowOutput(t *testing.T) {
	broken := heldLease("nightly", 8, 5)
	broken.Broken = true
	full := func(r *testArbiter) {
		r.shard(0, leasetable.Shard{Epoch: 8, Leases: []*leases.Lease{heldLease("billing/a", 7, 41)}})
		r.shard(1, leasetable.Shard{
			Epoch: 8, Closed: true, Counter: 1, Leases: []*leases.Lease{heldLease("billing/b", 7, 42), broken},
		})
		r.shard(2, leasetable.Shard{Epoch: 8})
		r.shard(3, leasetable.Shard{Epoch: 6, Closed: true, Leases: []*leases.Lease{heldLease("weekly", 5, 43)}})
	}
	for _, c := range []struct {
		name string
		fill func(*testArbiter)
		all  bool
		code int
	}{
		{name: "absent", code: cli.ExitUnavailable, fill: func(*testArbiter) {}},
		{name: "grace", fill: func(r *testArbiter) { r.root(nil) }},
		{name: "fallback", fill: func(r *testArbiter) {
			r.root(nil)
			r.root(func(root *authority.Root) { root.GraceDone, root.Pinned = true, true })
			full(r)
		}},
		{name: "fallback-leases", all: true, fill: func(r *testArbiter) {
			r.root(func(root *authority.Root) { root.GraceDone = true })
			full(r)
		}},
		{name: "raft", fill: func(r *testArbiter) {
			r.root(func(root *authority.Root) {
				root.Mode, root.Epoch, root.RaftEpoch, root.Owner.Term, root.GraceDone = authority.Raft, 9, 9, 3, false
			})
			full(r)
		}},
		{
			name: "garbage", code: cli.ExitBadData, fill: func(r *testArbiter) {
				r.write(authority.RootKey, []byte("hello"))
			},
		},
		{name: "foreign", code: cli.ExitBadData, fill: func(r *testArbiter) {
			r.write(authority.RootKey, []byte(`{"format":1,"owner":"terraform"}`))
		}},
		{
			name: "later-release", code: cli.ExitBadData, fill: func(r *testArbiter) {
				r.write(authority.RootKey, []byte(`{"format":99,"x":1}`))
			},
		},
		{name: "garbage-shard", code: cli.ExitBadData, fill: func(r *testArbiter) {
			r.root(nil)
			r.write(authority.ShardKey(2), []byte("[]"))
		}},
	} {
		r := newRegisters(t)
		c.fill(r)
		compare(t, filepath.Join("testdata", "arbiter", c.name), c.code, func(w io.Writer, out cli.Output) error {
			view, err := inspect(t.Context(), r.store, c.all)
			if err != nil {
				return err
			}
			return out.Print(w, view)
		})
	}
}

func TestArbiterShowUnreachable(t *testing.T) {
	r := newRegisters(t)
	r.root(nil)
	for _, after := range []int64{0, 2} {
		store := &failingStore{Store: r.store}
		store.left.Store(after)
		_, err := inspect(t.Context(), store, false)
		if got := cli.ExitCode(err); got != cli.ExitUnavailable || !strings.Contains(err.Error(), "no route") {
			t.Errorf("got code %d (%v), want %d", got, err, cli.ExitUnavailable)
		}
	}
}

// failingStore fails all reads after the first few.
type failingStore struct {
	arbiter.Store
	left atomic.Int64
}

func (f *failingStore) Load(ctx context.Context, key string) (arbiter.Register, error) {
	if f.left.Add(-1) < 0 {
		return arbiter.Register{}, arbiter.Unreachable(key, errors.New("no route"))
	}
	return f.Store.Load(ctx, key)
}

func TestArbiterCheckOutput(t *testing.T) {
	view := func(last check.Finding) ReportView {
		const name = "DynamoDB table coordd in eu-central-1"
		v := ReportView{Stores: []checkedStore{{name, "aws", 10, 900, 1200, 31000}}}
		v.add(name, check.Pass("table", "arn:aws:dynamodb:eu-central-1:1:table/coordd"),
			check.Warn("deletion protection", "off"), last)
		v.add("", check.Pass("majority", "2 of 3 stores vote in a read"))
		return v
	}
	for _, c := range []struct {
		name string
		last check.Finding
		code int
	}{
		{"check", check.Pass("read", "10 reads took 0.9ms to 31ms, median 1.2ms"), 0},
		{"check-failed", check.Fail("write", "AccessDeniedException"), cli.ExitUnavailable},
	} {
		compare(t, filepath.Join("testdata", "arbiter", c.name), c.code, func(w io.Writer, out cli.Output) error {
			return printReport(w, out, view(c.last))
		})
	}
}

func TestArbiterCheckReportsDeletedRegisters(t *testing.T) {
	for _, key := range []string{authority.RootKey, authority.ShardKey(1)} {
		store := setup.Memory(setup.Settings{})
		store.Delete(key)
		if got := checkRegisters(t.Context(), store); got.Severity != check.Failed ||
			!strings.Contains(got.Detail, key+" is missing") {
			t.Errorf("got %+v, want a failure for %s", got, key)
		}
	}
}

type slowStore struct {
	*arbiter.Memory
	delay time.Duration
}

func (slowStore) Settings(context.Context) []check.Finding { return nil }

func (s slowStore) Load(ctx context.Context, key string) (arbiter.Register, error) {
	time.Sleep(s.delay)
	return s.Memory.Load(ctx, key)
}

func TestArbiterCheckUsesMemberTimeout(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		for ms, want := range map[time.Duration]check.Severity{200: check.OK, 300: check.Warning, 1100: check.Failed} {
			stores := []replicated.Replica{{Store: slowStore{arbiter.NewMemory(), ms * time.Millisecond}, Name: "slow"}}
			if got := CheckStores(t.Context(), stores, replicated.AnyID).Checks[0]; got.Result != want {
				t.Errorf("%d ms: got %+v, want %s", ms, got, want)
			}
		}
	})
}
