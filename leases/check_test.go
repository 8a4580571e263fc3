package leases

import (
	"maps"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/coordd/coordd/tokens"
)

func TestCheck(t *testing.T) {
	grants := func(more ...Op) []Op { return append([]Op{birth(1), acquire("a", alice, try1)}, more...) } // a under token 1
	for _, tt := range []struct {
		what  string
		ops   []Op
		name  string
		token tokens.Token
		want  CheckResult
	}{
		{"held", grants(), "a", token(1), CheckResult{TokenState: TokenHeld, Newest: token(1)}},
		{"held and broken", grants(breaks("a", token(1))), "a", token(1), CheckResult{TokenState: TokenHeld, Newest: token(1), Broken: true}},
		{"held through a bump", grants(bump(2)), "a", token(1), CheckResult{TokenState: TokenHeld, Newest: token(1)}},
		{"released", grants(release("a", alice, token(1))), "a", token(1), CheckResult{TokenState: TokenEnded, Newest: token(1), Reason: ReasonReleased}},
		{"expired", grants(expire("a", token(1))), "a", token(1), CheckResult{TokenState: TokenEnded, Newest: token(1), Reason: ReasonExpired}},
		{"broken at once", grants(breakNow("a", token(1))), "a", token(1), CheckResult{TokenState: TokenEnded, Newest: token(1), Reason: ReasonBroken}},
		{"withdrawn", grants(withdraw("a", alice, try1)), "a", token(1), CheckResult{TokenState: TokenEnded, Newest: token(1), Reason: ReasonWithdrawn}},
		{"released, then held by another", grants(release("a", alice, token(1)), acquire("a", bob, try2)), "a", token(1), CheckResult{TokenState: TokenSuperseded, Newest: token(2), Reason: ReasonReleased}},
		{"transferred", grants(transfer(alice, token(1), acquire("a", bob, try2))), "a", token(1), CheckResult{TokenState: TokenSuperseded, Newest: token(2), Reason: ReasonTransferred}},
		{"superseded by one that has ended", grants(release("a", alice, token(1)), acquire("a", bob, try2), expire("a", token(2))), "a", token(1), CheckResult{TokenState: TokenSuperseded, Newest: token(2), Reason: ReasonReleased}},
		{"less than what is held, of another name", []Op{birth(1), acquire("b", bob, try2), acquire("a", alice, try1)}, "a", token(1), CheckResult{TokenState: TokenSuperseded, Newest: token(2)}},
		{"of another name, later", grants(acquire("b", bob, try2)), "a", token(2), CheckResult{TokenState: TokenNeverIssued, Newest: token(1)}},
		{"of another name, later, after the end", grants(release("a", alice, token(1)), acquire("b", bob, try2)), "a", token(2), CheckResult{TokenState: TokenNeverIssued, Newest: token(1)}},
		{"of a name that nobody ever held", grants(), "b", token(1), CheckResult{TokenState: TokenEnded}},
		{"the next one", grants(), "a", token(2), CheckResult{TokenState: TokenNeverIssued, Newest: token(1)}},
		{"the next one, of a name that nobody holds", grants(), "b", token(2), CheckResult{TokenState: TokenNeverIssued}},
		{"the next epoch's", grants(), "b", tokens.New(2, 0), CheckResult{TokenState: TokenNeverIssued}},
		{"the greatest there is", grants(), "a", tokens.Max, CheckResult{TokenState: TokenNeverIssued, Newest: token(1)}},
		{"the first of a new epoch", grants(bump(2)), "b", tokens.New(2, 1), CheckResult{TokenState: TokenNeverIssued}},
		{"an epoch before, nothing is known", grants(bump(2)), "b", token(7), CheckResult{TokenState: TokenEnded}},
		{"an epoch before, more than what is held", grants(bump(2)), "a", token(7), CheckResult{TokenState: TokenEnded, Newest: token(1)}},
		{"an epoch before, forgotten by an import", grants(release("a", alice, token(1)), importAll(3, 0)), "a", tokens.New(2, 8), CheckResult{TokenState: TokenEnded, Newest: token(1)}},
		{"superseded by one whose end is not known", grants(release("a", alice, token(1)), acquire("a", bob, try2), importAll(3, 0)), "a", token(1), CheckResult{TokenState: TokenSuperseded, Newest: token(2), Reason: ReasonReleased}},
		{"its end is not known", grants(release("a", alice, token(1)), acquire("a", bob, try2), importAll(3, 0)), "a", token(2), CheckResult{TokenState: TokenEnded, Newest: token(2)}},
		{"unborn", nil, "a", token(1), CheckResult{TokenState: TokenNeverIssued}},
	} {
		table := NewTable()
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

// In a shard only its own tokens count, which are K apart.
func TestCheckInAShard(t *testing.T) {
	const epoch = 3
	shards := Shards{Count: 4, Bytes: MinShardBytes}
	index := shards.Of("a")
	old := leaseOf(&Op{Name: "a", Session: alice, TTL: MinTTL}, alice)
	old.Token = token(5)
	table := OpenShard(Shard{Epoch: epoch, Leases: []*Lease{old}}, index, shards, 1)
	for n, want := range map[tokens.Token]TokenState{
		token(5): TokenHeld, token(4): TokenSuperseded, token(6): TokenEnded, tokens.New(2, 1): TokenEnded,
		tokens.New(epoch, 4+index): TokenNeverIssued, tokens.New(epoch+1, 0): TokenNeverIssued,
	} {
		if got := table.Check("a", n); got.TokenState != want {
			t.Errorf("token %v beside a reclaimed one: got %v, want %v", n, got.TokenState, want)
		}
	}
	apply(table, with(release("a", alice, token(5)), func(op *Op) { op.Epoch = epoch }), with(acquire("a", bob, try2), func(op *Op) { op.Epoch = epoch }))
	for n, want := range map[tokens.Token]TokenState{
		token(5): TokenSuperseded, tokens.New(epoch, 4+index): TokenHeld, tokens.New(epoch, 5+index): TokenNeverIssued, tokens.New(epoch, 8+index): TokenNeverIssued,
	} {
		if got := table.Check("a", n); got.TokenState != want {
			t.Errorf("token %v beside a fresh one: got %v, want %v", n, got.TokenState, want)
		}
	}
}

// world is tables of one cluster through changes of authority, and all that they have
// ever granted.
type world struct {
	table   *Table // the Raft group's
	shard   *Table // where the arbiter has authority; nil: it has not
	granted map[string]map[tokens.Token]bool
}

func (w *world) serving() *Table {
	if w.shard != nil {
		return w.shard
	}
	return w.table
}

func (w *world) apply(op Op) {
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

// shift passes authority on: to the one shard, or back to the Raft group.
func (w *world) shift(kept bool) {
	shards := Shards{Count: 1, Bytes: MaxShardBytes}
	if w.shard == nil {
		s := Shard{Epoch: w.table.Epoch() + 1}
		if kept { // all holders reclaim
			s.Leases = slices.Collect(w.table.All())
		}
		w.shard = OpenShard(s, 0, shards, 1)
		return
	}
	s := w.shard.Shard()
	w.shard = nil
	w.table.Apply(part(s.Epoch+1, s.Leases...))
	w.table.Apply(importAll(s.Epoch+1, uint32(len(s.Leases))))
}

// Whatever happens, each answer is true of what was ever granted.
func TestCheckIsTrue(t *testing.T) {
	names := []string{"a", "b", "c"}
	rapid.Check(t, func(t *rapid.T) {
		w := &world{table: newTable(3), granted: map[string]map[tokens.Token]bool{}}
		w.table.Apply(birth(1))
		for range rapid.IntRange(1, 60).Draw(t, "steps") {
			name := rapid.SampledFrom(names).Draw(t, "name")
			l, held := w.serving().Get(name)
			switch step := rapid.IntRange(0, 9).Draw(t, "step"); {
			case step == 0:
				w.shift(rapid.Bool().Draw(t, "kept"))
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

// checkAll checks every token near those that were granted, whatever their names.
func (w *world) checkAll(t *rapid.T, name string) {
	table := w.serving()
	l, held := table.Get(name)
	near := map[tokens.Token]bool{1: true, tokens.Max: true, tokens.New(table.Epoch()+1, 1): true, table.Newest(): true, table.Newest() + 1: true}
	for _, all := range w.granted {
		for n := range all {
			near[n-1], near[n], near[n+1] = true, true, true
		}
	}
	for n := range near {
		c := table.Check(name, n)
		newer := slices.ContainsFunc(slices.Collect(maps.Keys(w.granted[name])), func(m tokens.Token) bool { return m > n })
		holds := held && l.Token == n
		ok := map[TokenState]bool{
			TokenHeld: holds, TokenSuperseded: newer && !holds, TokenEnded: !holds, TokenNeverIssued: !w.granted[name][n],
		}[c.TokenState]
		if !ok || holds != (c.TokenState == TokenHeld) || c.Newest != 0 && !w.granted[name][c.Newest] || c.Name != name || c.Token != n {
			t.Fatalf("token %v of %q: got %+v, where %v were granted and %v is held (%v)", n, name, c, w.granted[name], l, held)
		}
		if n > table.Newest() && c.TokenState != TokenNeverIssued {
			t.Fatalf("token %v of the future of %q: got %+v", n, name, c)
		}
	}
}

func TestStandingString(t *testing.T) {
	for s, want := range map[TokenState]string{0: "standing 0", TokenHeld: "held", TokenSuperseded: "superseded", TokenEnded: "ended", TokenNeverIssued: "never", 5: "standing 5"} {
		text, err := s.MarshalText()
		if s.String() != want || string(text) != want || err != nil {
			t.Errorf("%d: got %q and %q, %v, want %q", s, s, text, err, want)
		}
	}
}
