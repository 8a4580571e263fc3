package fallback

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

func TestLeaseExpiresAfterTTLPlusDrift(t *testing.T) {
	w := newHarness(t, rules.Set{})
	m := w.serve(afterGrace(2, 1))
	l := m.do(acquire(alice, try1)).want(t, table.Granted)
	due := w.now.Add(leases.AddDrift(ttl))
	w.advance(due.Sub(w.now)-1, m)
	if w.lease() == nil {
		t.Fatal("lease expired early")
	}
	w.advance(1, m)
	if w.lease() != nil {
		t.Fatal("lease did not expire")
	}
	if len(m.events) != 1 || m.events[0] != (Gone{Lease: m.events[0].(Gone).Lease, Reason: leases.ReasonExpired}) ||
		m.events[0].(Gone).Lease.Token != l.Token {
		t.Errorf("got events %+v", m.events)
	}
}

// The TTL runs from the end of the first read to the start of the last.
func TestExpiryIsMeasuredBetweenReads(t *testing.T) {
	w := newHarness(t, rules.Set{})
	w.serve(afterGrace(2, 1)).do(acquire(alice, try1))
	m := w.serve(afterGrace(2, 1))
	m.SetHasWaiters(job, true)
	for !m.start() {
		_, w.now = m.Next(w.now)
	}
	m.arrive()
	w.now = w.now.Add(3 * time.Second) // slow response
	m.respond(nil)
	seen := w.now
	w.advance(leases.AddDrift(ttl)-time.Second, m)

	// A read that starts before the deadline does not count, even if it ends after it.
	m.Read(func(error) {})
	m.start()
	m.arrive()
	w.now = seen.Add(leases.AddDrift(ttl) + time.Second)
	m.respond(nil)
	m.start()
	if _, ok := m.act.(Load); !ok {
		t.Fatalf("got %#v after an early read, want another Load", m.act)
	}
	m.arrive()
	m.respond(nil)
	m.settle()
	if w.lease() != nil {
		t.Error("lease did not expire")
	}
}

func TestRenewalOnAnotherNodePreventsExpiry(t *testing.T) {
	w := newHarness(t, rules.Set{})
	m, other := w.serve(afterGrace(2, 1)), w.serve(afterGrace(2, 1))
	token := m.do(acquire(alice, try1)).want(t, table.Granted).Token
	for range 20 {
		w.advance(leases.AddDrift(ttl)-100*time.Millisecond, m, other)
		other.do(renew(alice, token)).want(t, table.Renewed)
	}
	if len(m.events)+len(other.events) != 0 {
		t.Errorf("got events %+v, %+v", m.events, other.events)
	}
	w.advance(leases.AddDrift(ttl), other)
	if w.lease() != nil {
		t.Fatal("lease did not expire")
	}
	w.advance(pollWithLeases, m)
	if len(m.events) != 1 || m.events[0].(Gone).Reason != leases.ReasonUnknown {
		t.Errorf("expiry by another node: got events %+v", m.events)
	}
}

// Within one write, a late renewal is rejected and another client can acquire the name.
func TestExpiryPrecedesOtherOpsInBatch(t *testing.T) {
	w := newHarness(t, rules.Set{})
	m := w.serve(afterGrace(2, 1))
	old := m.do(acquire(alice, try1)).want(t, table.Granted)
	w.now = w.now.Add(leases.AddDrift(ttl))
	late, next := m.send(renew(alice, old.Token)), m.send(acquire(bob, try2))
	swaps := w.swaps
	m.settle()
	late.want(t, table.Absent)
	if late.result.End.Reason != leases.ReasonExpired {
		t.Errorf("got %+v", late.result)
	}
	l := next.want(t, table.Granted)
	if w.swaps != swaps+1 {
		t.Errorf("%d writes, want one", w.swaps-swaps)
	}
	if len(m.events) != 1 || m.events[0].(Gone).Reason != leases.ReasonExpired ||
		m.events[0].(Gone).Next.Token != l.Token {
		t.Errorf("got events %+v", m.events)
	}
}

// An in-flight expiry does not end a lease that is renewed first.
func TestExpiryLosesRaceWithRenewal(t *testing.T) {
	w := newHarness(t, rules.Set{})
	m, other := w.serve(afterGrace(2, 1)), w.serve(afterGrace(2, 1))
	token := m.do(acquire(alice, try1)).want(t, table.Granted).Token
	w.now = w.now.Add(leases.AddDrift(ttl))
	m.runUntilSwap()
	other.do(renew(alice, token)).want(t, table.Renewed) // this node sees the stamp for the first time
	m.arrive()
	m.respond(nil)
	m.settle()
	if l := w.lease(); l == nil || l.Token != token {
		t.Errorf("the register has %+v", l)
	}
	if len(m.events) != 0 {
		t.Errorf("got events %+v", m.events)
	}
}

func TestExpiryIsRetried(t *testing.T) {
	w := newHarness(t, rules.Set{})
	m := w.serve(afterGrace(2, 1))
	m.do(acquire(alice, try1)).want(t, table.Granted)
	w.now = w.now.Add(leases.AddDrift(ttl))
	for i := range 6 {
		for !m.start() {
			_, w.now = m.Next(w.now)
		}
		if _, swaps := m.act.(Swap); swaps && i%2 == 0 {
			m.respond(unknownOutcome())
		} else {
			m.respond(fmt.Errorf("%w", arbiter.ErrUnreachable))
		}
	}
	w.advance(5*time.Second, m)
	if w.lease() != nil {
		t.Error("lease did not expire")
	}
}

func TestPollRateDependsOnLeasesAndWaiters(t *testing.T) {
	loads := func(w *harness, d time.Duration, m *testNode) int {
		before := w.loads
		w.advance(d, m)
		return w.loads - before
	}
	w := newHarness(t, rules.Set{})
	m := w.serve(afterGrace(2, 1))
	if n := loads(w, pollWithLeases, m); n != 1 {
		t.Errorf("new epoch: got %d loads, want 1", n)
	}
	if n := loads(w, time.Hour, m); n != 0 {
		t.Errorf("without leases and waiters: %d loads", n)
	}
	m.SetHasWaiters(job, true)
	if n := loads(w, time.Minute, m); n < 29 || n > 31 {
		t.Errorf("with a waiter: %d loads a minute", n)
	}
	m.SetHasWaiters(job, false)
	if n := loads(w, time.Hour, m); n != 0 {
		t.Errorf("when the waiter has gone: %d loads", n)
	}
	w.put(table.Shard{
		Epoch: 2, Closed: true,
		Leases: []*leases.Lease{{Name: job, Session: alice, Token: raftToken(1), TTL: time.Hour, Stamp: 1}},
	})
	m.Read(func(error) {})
	if n := loads(w, time.Minute, m); n < 12 || n > 14 {
		t.Errorf("with a lease: %d loads a minute", n)
	}
	if w.swaps != 0 {
		t.Error("polling wrote the register")
	}
}

func TestWaitersPollFasterOnlyForNewRemoteLeases(t *testing.T) {
	const usual = int(time.Minute / pollWithWaiters)
	for name, tt := range map[string]struct {
		awaited string
		local   bool          // the waiter's node grants the lease
		age     time.Duration // of the lease when the waiter arrives
		extra   int           // loads
	}{
		"new lease":    {awaited: job, extra: 6},
		"old lease":    {awaited: job, age: pollWithLeases},
		"local lease":  {awaited: job, local: true},
		"another name": {awaited: "other"},
	} {
		t.Run(name, func(t *testing.T) {
			w := newHarness(t, rules.Set{})
			epoch := afterGrace(2, 1)
			epoch.Ceiling = leases.MaxTTL
			waiting, granting := w.serve(epoch), w.serve(epoch)
			if tt.local {
				granting = waiting
			}

			op := acquire(alice, try1)
			op.TTL = leases.MaxTTL
			granting.do(op).want(t, table.Granted)
			waiting.do(acquire(bob, try2)).want(t, table.Rejected)
			w.advance(tt.age, waiting)

			before := w.loads
			waiting.SetHasWaiters(tt.awaited, true)
			w.advance(time.Minute, waiting)
			if got := w.loads - before; got != usual+tt.extra {
				t.Errorf("got %d loads in a minute, want %d", got, usual+tt.extra)
			}
		})
	}
}

func TestFirstPollsAreStaggered(t *testing.T) {
	w := newHarness(t, rules.Set{})
	early := 0
	for range 200 {
		m := w.serve(afterGrace(2, 1))
		if _, at := m.Next(w.now); at.Sub(w.now) < pollWithLeases/2 {
			early++
		}
	}
	if early < 60 || early > 140 {
		t.Errorf("%d of 200 in the first half", early)
	}
}

func TestGoneReportsReasonAndNextLease(t *testing.T) {
	w := newHarness(t, rules.Set{})
	m, other := w.serve(afterGrace(2, 1)), w.serve(afterGrace(2, 1))
	token := m.do(acquire(alice, try1)).want(t, table.Granted).Token
	m.do(release(alice, token)).want(t, table.Freed)
	if len(m.events) != 1 || m.events[0].(Gone).Reason != leases.ReasonReleased || m.events[0].(Gone).Next != nil {
		t.Errorf("released here: got %+v", m.events)
	}
	m.events = nil
	token = m.do(acquire(alice, try1)).want(t, table.Granted).Token
	other.do(release(alice, token)).want(t, table.Freed)
	next := other.do(acquire(bob, try2)).want(t, table.Granted)
	var read error = errors.New("not called")
	m.Read(func(err error) { read = err })
	m.settle()
	if read != nil || m.Find(job).Token != next.Token {
		t.Fatalf("read: %v; cached lease: %+v", read, m.Find(job))
	}
	if g := m.events[0].(Gone); len(m.events) != 1 || g.Reason != leases.ReasonUnknown || g.Lease.Token != token ||
		g.Next.Token != next.Token {
		t.Errorf("replaced elsewhere: got %+v", m.events)
	}
	m.events = nil
	m.Serve(afterGrace(4, 3)) // Raft has served since, so the lease's state is unknown
	m.settle()
	if len(m.events) != 0 {
		t.Errorf("got events from an earlier epoch: %+v", m.events)
	}
}

// A lease stored in the wrong shard is left alone and causes no extra requests.
func TestLeaseInWrongShardIsIgnored(t *testing.T) {
	w := newHarness(t, rules.Set{})
	w.shards.Count = 2
	w.index = 1 - w.shards.Of(job)
	w.put(table.Shard{Epoch: 2, Closed: true, Leases: []*leases.Lease{raftLease(alice, try1, 1)}})
	m := w.serve(afterGrace(2, 1))
	w.advance(time.Minute, m)
	if w.swaps != 0 || w.loads > 30 || w.lease() == nil {
		t.Errorf("%d writes, %d loads in a minute", w.swaps, w.loads)
	}
}
