package fallback

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// checker tracks which clients consider their lease valid and records invariant violations.
type checker struct {
	w          *harness
	until      map[leases.ID]clock.Instant
	tokens     map[leases.ID]tokens.Token
	newest     tokens.Token // highest token that any client has held
	holder     leases.ID    // holder of newest
	violations []string
}

func (w *harness) newChecker() *checker {
	return &checker{w: w, until: map[leases.ID]clock.Instant{}, tokens: map[leases.ID]tokens.Token{}}
}

func (l *checker) violate(format string, args ...any) {
	l.violations = append(l.violations, fmt.Sprintf(format, args...))
}

// hold records that a client holds token for a TTL from sent.
func (l *checker) hold(by leases.ID, token tokens.Token, sent clock.Instant) {
	l.until[by], l.tokens[by] = sent.Add(leases.SubDrift(ttl)), token
	for _, other := range []leases.ID{alice, bob, carol} {
		if other != by && l.alive(other) && l.alive(by) {
			l.violate("I2: %v and %v hold the lease at the same time", other[0], by[0])
		}
	}
	if token < l.newest || token == l.newest && by != l.holder {
		l.violate("I3: token %v after %v", token, l.newest)
	}
	l.newest, l.holder = max(l.newest, token), by
}

func (l *checker) alive(by leases.ID) bool { return l.w.now < l.until[by] }

func (l *checker) end(by leases.ID) { delete(l.until, by) }

// receive delivers a response to a client.
func (l *checker) receive(by leases.ID, sent clock.Instant, r *reply) {
	switch {
	case r.times != 1:
		l.w.t.Fatalf("got %d responses, want 1", r.times)
	case r.err != nil:
	case r.result.Outcome == table.Granted, r.result.Outcome == table.Renewed, r.result.Outcome == table.Reclaimed:
		l.hold(by, r.result.Lease.Token, sent)
	case l.alive(by) && l.tokens[by] != 0:
		l.violate("I4: %v was rejected while it held the lease: %v", by[0], r.result.Outcome)
	}
}

// call sends a client's op through m and delivers the response.
func (l *checker) call(by leases.ID, m *testNode, op table.Op) *reply {
	l.w.t.Helper()
	sent := l.w.now
	r := m.do(op)
	l.receive(by, sent, r)
	return r
}

// checkNotStale records a violation if found has been superseded by a later grant.
func (l *checker) checkNotStale(found *leases.Lease) {
	if found != nil && found.Token < l.newest {
		l.violate("I5: token %v reappeared after %v", found.Token, l.newest)
	}
}

// seal seals the shard and returns the leases to import.
func (w *harness) seal(epoch, raftEpoch uint32) []*leases.Lease {
	w.t.Helper()
	found, err := w.rewrite(NewSeal(w.index, w.shards, w.set, w.nonce, epoch, raftEpoch))
	if err != nil {
		w.t.Fatal(err)
	}
	return found
}

// rewrite runs r to completion.
func (w *harness) rewrite(r *Rewrite) ([]*leases.Lease, error) {
	w.t.Helper()
	for range 100 {
		act, at := r.Next(w.now)
		switch act := act.(type) {
		case Load:
			r.Loaded(w.now, w.load(), nil)
		case Swap:
			r.Swapped(w.now, w.swap(act))
		default:
			if r.Done() {
				return r.Result()
			}
			w.now = at
		}
	}
	w.t.Fatal("rewrite did not finish")
	return nil, nil
}

// schedules lists the rationale's counterexamples for shards, each with the rule that prevents it
// and the invariant that fails without the rule.
var schedules = []struct {
	name  string
	run   func(*harness, *checker)
	off   rules.Rule
	wants string
}{
	{"delayed handover overwrites a grant (S10)", delayedHandover, rules.HandoverReclaims, "I5"},
	{"stale lease reappears in a shard (S12)", staleLeaseMoved, rules.MoveByRaftEpoch, "I5"},
	{"stale lease is imported (S12)", staleLeaseImported, rules.ExportCurrent, "I5"},
	{"reclaim sent before the takeover (S13)", reclaimBeforeTakeover, rules.ReclaimEpoch, "I2"},
	{"reclaim after a new grant (S14)", reclaimAfterGrant, rules.ShardCloses, "I3"},
	{"reclaim into a moved shard (S14)", reclaimIntoMovedShard, rules.KeptShardCloses, "I3"},
	{"renewal through another node (S15)", renewalElsewhere, rules.Observation, "I2"},
	{"import applied twice (S16)", duplicateImport, rules.ImportGreater, "I3"},
	{"grant during the grace period", grantDuringGrace, rules.Grace, "I2"},
	{"stale node writes a sealed shard", staleNode, rules.OpEpoch, "I2"},
	{"stale node writes an unsealed shard", staleNode, rules.Sealing, "I2"},
}

func TestSchedulesDetectDisabledRules(t *testing.T) {
	run := func(t *testing.T, do func(*harness, *checker), set rules.Set) []string {
		w := newHarness(t, set)
		l := w.newChecker()
		do(w, l)
		return l.violations
	}
	for _, s := range schedules {
		t.Run(s.name, func(t *testing.T) {
			if violations := run(t, s.run, rules.Set{}); len(violations) > 0 {
				t.Errorf("violations with all rules enabled: %q", violations)
			}
			violations := strings.Join(run(t, s.run, rules.Without(s.off)), "; ")
			if !strings.Contains(violations, s.wants) {
				t.Errorf("rule disabled: got %q, want a violation of %s", violations, s.wants)
			}
		})
	}
}

// n1 starts to hand over Alice's lease and pauses. It resumes after Bob was granted the name.
func delayedHandover(w *harness, l *checker) {
	n1 := NewInstall(0, w.shards, w.set, w.nonce, 2, 1, []*leases.Lease{raftLease(alice, try1, 5)})
	n2 := w.serve(w.duringGrace(2, 1))
	w.advance(leases.AddDrift(ttl), n2)
	n2.Serve(afterGrace(2, 1))
	granted := l.call(bob, n2, acquire(bob, try2)).result.Lease
	if _, err := w.rewrite(n1); err != nil {
		w.t.Fatal(err)
	}
	l.checkNotStale(w.lease())
	l.call(bob, n2, renew(bob, granted.Token))
}

// Failback seals Alice's lease. Raft then grants the name to Bob, and another takeover follows.
func staleLeaseMoved(w *harness, l *checker) {
	n2 := w.serve(afterGrace(2, 1))
	l.call(alice, n2, acquire(alice, try1))
	w.seal(3, 1)
	l.end(alice)
	byRaft := tokens.New(3, 1)
	l.hold(bob, byRaft, w.now)
	n3 := w.serve(w.duringGrace(4, 3))
	other := reclaim(4, carol, tokens.New(3, 2))
	other.Name = "another"
	n3.do(other).want(w.t, table.Reclaimed)
	l.checkNotStale(n3.Find(job))
	if r := l.call(bob, n3, renew(bob, byRaft)); !errors.Is(r.err, leases.ErrGrace) {
		l.violate("I4: a renewal got %v, %v", r.result.Outcome, r.err)
	}
	l.call(bob, n3, reclaim(4, bob, byRaft)).want(w.t, table.Reclaimed)
}

// Like staleLeaseMoved, but the shard is not written again until the next failback.
func staleLeaseImported(w *harness, l *checker) {
	n2 := w.serve(afterGrace(2, 1))
	l.call(alice, n2, acquire(alice, try1))
	w.seal(3, 1)
	l.end(alice)
	l.hold(bob, tokens.New(3, 1), w.now)
	for _, found := range w.seal(5, 3) {
		l.checkNotStale(found)
	}
}

// Alice's reclaim from before the takeover arrives after Raft has granted the name to Bob.
func reclaimBeforeTakeover(w *harness, l *checker) {
	start := w.now
	l.hold(alice, raftToken(5), start)
	w.now = start.Add(9800 * time.Millisecond)
	sent := w.now // to a dead leader
	w.now = start.Add(10200 * time.Millisecond)
	l.hold(bob, raftToken(6), w.now)
	n2 := w.serve(w.duringGrace(2, 1))
	r := n2.do(reclaim(1, alice, raftToken(5)))
	if r.err == nil && r.result.Outcome == table.Reclaimed {
		l.until[alice] = sent.Add(leases.SubDrift(ttl)) // ignores that her lease had expired
		if l.alive(bob) && l.alive(alice) {
			l.violate("I2: both clients hold the lease")
		}
	}
}

// A duplicate of Alice's reclaim arrives after she and then Bob have released the name.
func reclaimAfterGrant(w *harness, l *checker) {
	n2 := w.serve(w.duringGrace(2, 1))
	late := reclaim(2, alice, raftToken(5))
	l.call(alice, n2, late)
	sent := w.now
	n2.do(release(alice, raftToken(5))).want(w.t, table.Freed)
	l.end(alice)
	n2.Serve(afterGrace(2, 1))
	granted := l.call(bob, n2, acquire(bob, try2)).result.Lease
	n2.do(release(bob, granted.Token))
	l.end(bob)
	r := n2.do(late)
	if r.result.Outcome == table.Reclaimed {
		l.hold(alice, r.result.Lease.Token, sent)
	}
	l.checkNotStale(w.lease())
}

// Alice's reclaim for epoch 4 is delayed. Through n4, which is still in epoch 2, she releases the
// name and Bob acquires and releases it. The reclaim then moves the shard to epoch 4.
func reclaimIntoMovedShard(w *harness, l *checker) {
	n4 := w.serve(w.duringGrace(2, 1))
	l.call(alice, n4, reclaim(2, alice, raftToken(5)))
	n4.Serve(afterGrace(2, 1))
	late, sent := reclaim(4, alice, raftToken(5)), w.now
	n4.do(release(alice, raftToken(5)))
	l.end(alice)
	granted := l.call(bob, n4, acquire(bob, try2)).result.Lease
	n4.do(release(bob, granted.Token))
	l.end(bob)
	n3 := w.serve(afterGrace(4, 1)) // took over from an import that had not sealed the shard
	r := n3.do(late)
	if r.result.Outcome == table.Reclaimed {
		l.hold(alice, r.result.Lease.Token, sent)
	}
}

// Alice renews through n1 while n2 only polls.
func renewalElsewhere(w *harness, l *checker) {
	n1, n2 := w.serve(w.duringGrace(2, 1)), w.serve(w.duringGrace(2, 1))
	n2.SetHasWaiters(job, true)
	l.call(alice, n1, reclaim(2, alice, raftToken(5)))
	for range 4 {
		w.advance(ttl/3, n2)
		if r := l.call(alice, n1, renew(alice, raftToken(5))); r.err == nil && r.result.Outcome == table.Renewed &&
			!l.alive(alice) {
			w.t.Fatal("the schedule is too slow")
		}
	}
	n2.Serve(afterGrace(2, 1))
	l.call(bob, n2, acquire(bob, try2))
}

// The log contains the same import twice, with a new grant in between.
func duplicateImport(w *harness, l *checker) {
	l.call(alice, w.serve(afterGrace(2, 1)), acquire(alice, try1))
	tbl := table.New(w.set)
	tbl.Apply(table.Op{Kind: table.KindBootstrap, Epoch: 1, Cluster: leases.ID{1}, InitialVoters: 1, Shards: w.shards})
	found := w.seal(3, 1)
	imported := []table.Op{
		{Kind: table.KindImportPart, Epoch: 3, Leases: found},
		{Kind: table.KindImport, Epoch: 3, Count: uint32(len(found))},
	}
	for i, by := range []leases.ID{bob, carol} {
		for _, op := range imported {
			if r := tbl.Apply(op); r.Outcome != table.Staged && r.Outcome != table.Imported && i == 0 {
				w.t.Fatalf("got %v", r.Outcome)
			}
		}
		op := acquire(by, leases.ID{7, byte(i)})
		op.Name, op.Epoch = fmt.Sprint("new", i), 3
		r := tbl.Apply(op)
		if r.Outcome != table.Granted {
			w.t.Fatalf("got %v", r.Outcome)
		}
		l.end(alice) // they hold different names
		l.end(bob)
		l.hold(by, r.Lease.Token, w.now)
	}
}

// Alice holds a lease from Raft. Bob requests it immediately after the takeover.
func grantDuringGrace(w *harness, l *checker) {
	l.hold(alice, raftToken(5), w.now)
	n2 := w.serve(w.duringGrace(2, 1))
	l.call(bob, n2, acquire(bob, try2))
}

// After failback, Raft grants the name to Bob. Alice requests it from n4, which missed the
// failback.
func staleNode(w *harness, l *checker) {
	n4 := w.serve(afterGrace(2, 1))
	op := acquire(carol, try3)
	op.Name = "another"
	if w.set.On(rules.Sealing) { // n4 has a cached shard in only one of the two schedules
		n4.do(op).want(w.t, table.Granted)
	}
	w.seal(3, 1)
	l.hold(bob, tokens.New(3, 1), w.now)
	l.call(alice, n4, acquire(alice, try1))
}

// Alice holds a lease in epoch 2. An import for epoch 3 stalls, n3 takes over in epoch 4, and then
// the import seals the shard. n3 must keep the lease, because the root register's Raft epoch shows
// that the import never finished (S11).
func TestAbandonedImportKeepsSealedLeases(t *testing.T) {
	for _, raftEpoch := range []uint32{1, 3} {
		w := newHarness(t, rules.Set{})
		l := w.newChecker()
		n4, n3 := w.serve(afterGrace(2, 1)), w.serve(afterGrace(4, raftEpoch))
		token := l.call(alice, n4, acquire(alice, try1)).result.Lease.Token
		w.advance(ttl/2, n4)
		l.call(alice, n4, renew(alice, token))
		if found := w.seal(3, 1); len(found) != 1 {
			t.Fatalf("exported %v", found)
		}
		r := l.call(bob, n3, acquire(bob, try2))
		l.call(alice, n3, renew(alice, token))
		switch safe := len(l.violations) == 0; {
		case safe != (raftEpoch == 1):
			t.Errorf("with raftEpoch %d: %q", raftEpoch, l.violations)
		case safe:
			r.want(t, table.Rejected)
		}
	}
}
