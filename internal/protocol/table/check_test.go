package table

import (
	"maps"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

func TestCheckClassifiesTokens(t *testing.T) {
	// a under token 1
	grants := func(more ...Op) []Op { return append([]Op{bootstrap(1), acquire("a", alice, try1)}, more...) }
	for _, tt := range []struct {
		what  string
		ops   []Op
		name  string
		token tokens.Token
		want  leases.CheckResult
	}{
		{"held", grants(), "a", token(1), leases.CheckResult{TokenState: leases.TokenHeld, Newest: token(1)}},
		{
			"held and broken", grants(breakOp("a", token(1))), "a", token(1),
			leases.CheckResult{TokenState: leases.TokenHeld, Newest: token(1), Broken: true},
		},
		{
			"held through a bump", grants(bump(2)), "a", token(1),
			leases.CheckResult{TokenState: leases.TokenHeld, Newest: token(1)},
		},
		{
			"released", grants(release("a", alice, token(1))), "a", token(1),
			leases.CheckResult{TokenState: leases.TokenEnded, Newest: token(1), Reason: leases.ReasonReleased},
		},
		{
			"expired", grants(expire("a", token(1))), "a", token(1),
			leases.CheckResult{TokenState: leases.TokenEnded, Newest: token(1), Reason: leases.ReasonExpired},
		},
		{
			"broken immediately", grants(breakNow("a", token(1))), "a", token(1),
			leases.CheckResult{TokenState: leases.TokenEnded, Newest: token(1), Reason: leases.ReasonBroken},
		},
		{
			"withdrawn", grants(withdraw("a", alice, try1)), "a", token(1),
			leases.CheckResult{TokenState: leases.TokenEnded, Newest: token(1), Reason: leases.ReasonWithdrawn},
		},
		{
			"released, then held by another", grants(release("a", alice, token(1)), acquire("a", bob, try2)), "a",
			token(1),
			leases.CheckResult{
				TokenState: leases.TokenSuperseded, Newest: token(2), Reason: leases.ReasonReleased,
			},
		},
		{
			"transferred", grants(transfer(alice, token(1), acquire("a", bob, try2))), "a", token(1),
			leases.CheckResult{TokenState: leases.TokenSuperseded, Newest: token(2), Reason: leases.ReasonTransferred},
		},
		{
			"superseded by one that has ended", grants(release("a", alice, token(1)), acquire("a", bob, try2),
				expire("a", token(2))), "a", token(1), leases.CheckResult{
				TokenState: leases.TokenSuperseded, Newest: token(2), Reason: leases.ReasonReleased,
			},
		},
		{
			"lower token of another name",
			[]Op{bootstrap(1), acquire("b", bob, try2), acquire("a", alice, try1)},
			"a",
			token(1),
			leases.CheckResult{TokenState: leases.TokenSuperseded, Newest: token(2)},
		},
		{
			"higher token of another name", grants(acquire("b", bob, try2)), "a", token(2),
			leases.CheckResult{TokenState: leases.TokenNeverIssued, Newest: token(1)},
		},
		{
			"higher token of another name, after release", grants(release("a", alice, token(1)), acquire("b", bob,
				try2)), "a", token(2), leases.CheckResult{TokenState: leases.TokenNeverIssued, Newest: token(1)},
		},
		{"name that was never held", grants(), "b", token(1), leases.CheckResult{TokenState: leases.TokenEnded}},
		{
			"next token", grants(), "a", token(2), leases.CheckResult{
				TokenState: leases.TokenNeverIssued, Newest: token(1),
			},
		},
		{"next token, free name", grants(), "b", token(2), leases.CheckResult{TokenState: leases.TokenNeverIssued}},
		{
			"token of the next epoch", grants(), "b", tokens.New(2, 0),
			leases.CheckResult{TokenState: leases.TokenNeverIssued},
		},
		{
			"maximum token", grants(), "a", tokens.Max, leases.CheckResult{
				TokenState: leases.TokenNeverIssued, Newest: token(1),
			},
		},
		{
			"first token of a new epoch", grants(bump(2)), "b", tokens.New(2, 1),
			leases.CheckResult{TokenState: leases.TokenNeverIssued},
		},
		{
			"earlier epoch, no history", grants(bump(2)), "b", token(7),
			leases.CheckResult{TokenState: leases.TokenEnded},
		},
		{
			"earlier epoch, above the held token", grants(bump(2)), "a", token(7),
			leases.CheckResult{TokenState: leases.TokenEnded, Newest: token(1)},
		},
		{
			"fallback epoch before an import", grants(release("a", alice, token(1)), importAll(3, 0)), "a",
			tokens.New(2, 8),
			leases.CheckResult{TokenState: leases.TokenEnded, Newest: token(1)},
		},
		{
			"superseded by a lease with no end record", grants(release("a", alice, token(1)), acquire("a", bob, try2),
				importAll(3, 0)), "a", token(1), leases.CheckResult{
				TokenState: leases.TokenSuperseded, Newest: token(2), Reason: leases.ReasonReleased,
			},
		},
		{
			"no end record", grants(release("a", alice, token(1)), acquire("a", bob, try2), importAll(3, 0)), "a",
			token(2),
			leases.CheckResult{TokenState: leases.TokenEnded, Newest: token(2)},
		},
		{"not bootstrapped", nil, "a", token(1), leases.CheckResult{TokenState: leases.TokenNeverIssued}},
	} {
		table := New(rules.Set{})
		apply(table, tt.ops...)
		before := table.Revision()
		tt.want.Name, tt.want.Token = tt.name, tt.token
		if got := table.Check(tt.name, tt.token); got != tt.want {
			t.Errorf("%s: got %+v, want %+v", tt.what, got, tt.want)
		}
		if table.Revision() != before {
			t.Errorf("%s: the table has changed", tt.what)
		}
	}
}

// A shard's token counters are Shards.Count apart.
func TestCheckClassifiesShardTokens(t *testing.T) {
	const epoch = 3
	shards := leases.Shards{Count: 4, Bytes: leases.MinShardBytes}
	index := shards.Of("a")
	old := leaseOf(&Op{Name: "a", Session: alice, TTL: leases.MinTTL}, alice)
	old.Token = token(5)
	table := OpenShard(rules.Set{}, Shard{Epoch: epoch, Leases: []*leases.Lease{old}}, index, shards, 1)
	for n, want := range map[tokens.Token]leases.TokenState{
		token(5): leases.TokenHeld, token(4): leases.TokenSuperseded, token(6): leases.TokenEnded,
		tokens.New(2, 1):           leases.TokenEnded,
		tokens.New(epoch, 4+index): leases.TokenNeverIssued, tokens.New(epoch+1, 0): leases.TokenNeverIssued,
	} {
		if got := table.Check("a", n); got.TokenState != want {
			t.Errorf("token %v with a reclaimed lease: got %v, want %v", n, got.TokenState, want)
		}
	}
	apply(table, with(release("a", alice, token(5)), func(op *Op) { op.Epoch = epoch }),
		with(acquire("a", bob, try2), func(op *Op) { op.Epoch = epoch }))
	for n, want := range map[tokens.Token]leases.TokenState{
		token(5): leases.TokenSuperseded, tokens.New(epoch, 4+index): leases.TokenHeld,
		tokens.New(epoch, 5+index): leases.TokenNeverIssued, tokens.New(epoch, 8+index): leases.TokenNeverIssued,
	} {
		if got := table.Check("a", n); got.TokenState != want {
			t.Errorf("token %v with a new lease: got %v, want %v", n, got.TokenState, want)
		}
	}
}

// clusterModel tracks a cluster's tables across takeovers and failbacks, and records every grant.
type clusterModel struct {
	table   *Table // the Raft group's
	shard   *Table // nil except in fallback mode
	granted map[string]map[tokens.Token]bool
}

func (w *clusterModel) serving() *Table {
	if w.shard != nil {
		return w.shard
	}
	return w.table
}

func (w *clusterModel) apply(op Op) {
	table := w.serving()
	op.Epoch = table.Epoch()
	r := table.Apply(op)
	if r.Outcome == Granted || r.Outcome == Transferred {
		if w.granted[op.Name] == nil {
			w.granted[op.Name] = map[tokens.Token]bool{}
		}
		w.granted[op.Name][r.Lease.Token] = true
	}
}

// switchMode performs a takeover or a failback.
func (w *clusterModel) switchMode(kept bool) {
	shards := leases.Shards{Count: 1, Bytes: leases.MaxShardBytes}
	if w.shard == nil {
		s := Shard{Epoch: w.table.Epoch() + 1}
		if kept { // all holders reclaim
			s.Leases = slices.Collect(w.table.All())
		}
		w.shard = OpenShard(rules.Set{}, s, 0, shards, 1)
		return
	}
	s := w.shard.Shard()
	w.shard = nil
	w.table.Apply(part(s.Epoch+1, s.Leases...))
	w.table.Apply(importAll(s.Epoch+1, uint32(len(s.Leases))))
}

func TestCheckAgreesWithGrantHistory(t *testing.T) {
	names := []string{"a", "b", "c"}
	rapid.Check(t, func(t *rapid.T) {
		w := &clusterModel{table: newTable(3), granted: map[string]map[tokens.Token]bool{}}
		w.table.Apply(bootstrap(1))
		for range rapid.IntRange(1, 60).Draw(t, "steps") {
			name := rapid.SampledFrom(names).Draw(t, "name")
			l, held := w.serving().Get(name)
			switch step := rapid.IntRange(0, 9).Draw(t, "step"); {
			case step == 0:
				w.switchMode(rapid.Bool().Draw(t, "kept"))
			case step == 1 && w.shard == nil:
				w.table.Apply(bump(w.table.Epoch() + 1))
			case !held:
				w.apply(acquire(name, alice, try1))
			case step < 5:
				w.apply(release(name, l.Session, l.Token))
			case step < 7:
				w.apply(transfer(l.Session, l.Token, acquire(name, bob, try2)))
			case step < 8:
				w.apply(breakNow(name, l.Token))
			default:
				w.apply(expire(name, l.Token))
			}
			for _, name := range names {
				w.checkAll(t, name)
			}
		}
	})
}

// checkAll checks every token next to a granted one, for any name.
func (w *clusterModel) checkAll(t *rapid.T, name string) {
	table := w.serving()
	l, held := table.Get(name)
	near := map[tokens.Token]bool{
		1: true, tokens.Max: true, tokens.New(table.Epoch()+1, 1): true, table.Newest(): true, table.Newest() + 1: true,
	}
	for _, all := range w.granted {
		for n := range all {
			near[n-1], near[n], near[n+1] = true, true, true
		}
	}
	for n := range near {
		c := table.Check(name, n)
		newer := slices.ContainsFunc(slices.Collect(maps.Keys(w.granted[name])),
			func(m tokens.Token) bool { return m > n })
		holds := held && l.Token == n
		ok := map[leases.TokenState]bool{
			leases.TokenHeld: holds, leases.TokenSuperseded: newer && !holds, leases.TokenEnded: !holds,
			leases.TokenNeverIssued: !w.granted[name][n],
		}[c.TokenState]
		if !ok || holds != (c.TokenState == leases.TokenHeld) || c.Newest != 0 && !w.granted[name][c.Newest] ||
			c.Name != name || c.Token != n {
			t.Fatalf("token %v of %q: got %+v, where %v were granted and %v is held (%v)",
				n, name, c, w.granted[name], l, held)
		}
		if n > table.Newest() && c.TokenState != leases.TokenNeverIssued {
			t.Fatalf("future token %v of %q: got %+v", n, name, c)
		}
	}
}
