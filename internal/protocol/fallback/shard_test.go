package fallback

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/version/format"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

func TestGrantRenewRelease(t *testing.T) {
	w := newHarness(t, rules.Set{})
	m := w.serve(afterGrace(2, 1))
	l := m.do(acquire(alice, try1)).want(t, table.Granted)
	if l.Token.Epoch() != 2 || l.Stamp != 1 || w.reg.Version != 1 {
		t.Errorf("got %+v in version %d, want a token of epoch 2, stamp 1, version 1", l, w.reg.Version)
	}
	if s := w.shard(); s.Epoch != 2 || !s.Closed {
		t.Errorf("got %+v, want epoch 2, closed", s)
	}
	m.do(acquire(bob, try2)).want(t, table.Rejected)
	if got := m.do(acquire(alice, try1)).want(t, table.Repeated); got.Token != l.Token {
		t.Errorf("retry got token %v, want %v", got.Token, l.Token)
	}
	if w.reg.Version != 1 {
		t.Errorf("ops without effect wrote the register: version %d", w.reg.Version)
	}
	if got := m.do(renew(alice, l.Token)).want(t, table.Renewed); got.Stamp != 2 || got.Token != l.Token {
		t.Errorf("renewed: got %+v, want stamp 2, token %v", got, l.Token)
	}
	m.do(renew(bob, l.Token)).want(t, table.Absent)
	m.do(release(alice, l.Token)).want(t, table.Freed)
	m.do(release(alice, l.Token)).want(t, table.Absent)
	if got := m.do(acquire(bob, try2)).want(t, table.Granted); got.Token <= l.Token {
		t.Errorf("token %v after %v", got.Token, l.Token)
	}
}

// An op that changes nothing needs a read that started after it arrived, whatever the cache says.
func TestReadOnlyOpsRequireFreshRead(t *testing.T) {
	w := newHarness(t, rules.Set{})
	m, other := w.serve(afterGrace(2, 1)), w.serve(afterGrace(2, 1))
	token := m.do(acquire(alice, try1)).want(t, table.Granted).Token
	other.do(release(alice, token)).want(t, table.Freed)
	loads := w.loads
	m.do(acquire(bob, try2)).want(t, table.Granted)
	if w.loads != loads+1 {
		t.Errorf("got %d loads for an acquire that the cache would reject, want 1", w.loads-loads)
	}

	// A load that is already in flight does not count.
	read := 0
	m.Read(func(error) { read++ })
	m.start()
	late := m.send(renew(carol, token))
	m.Read(func(error) { read += 10 })
	m.arrive()
	m.respond(nil)
	if late.times != 0 || read != 1 {
		t.Fatalf("an earlier load completed later requests: %d responses, read = %d", late.times, read)
	}
	m.settle()
	late.want(t, table.Absent)
	if read != 11 {
		t.Errorf("read = %d, want 11 (each read completed once)", read)
	}
}

func TestConcurrentOpsShareOneWrite(t *testing.T) {
	w := newHarness(t, rules.Set{})
	m := w.serve(afterGrace(2, 1))
	var replies []*reply
	for i := range 100 {
		op := acquire(alice, leases.ID{1, byte(i)})
		op.Name = fmt.Sprintf("job%03d", i)
		replies = append(replies, m.send(op))
	}
	m.settle()
	if w.swaps != 1 || w.loads != 1 {
		t.Errorf("%d swaps, %d loads; want one of each", w.swaps, w.loads)
	}
	seen := map[tokens.Token]bool{}
	for _, r := range replies {
		token := r.want(t, table.Granted).Token
		if seen[token] {
			t.Fatalf("token %v twice", token)
		}
		seen[token] = true
	}
	if n := len(m.Leases()); n != 100 || m.Find("job042") == nil {
		t.Errorf("got %d cached leases, want 100", n)
	}
	if m.Fill() < uint32(len(w.reg.Data))-96 {
		t.Errorf("fill %d of %d bytes", m.Fill(), len(w.reg.Data))
	}

	// Ops that arrive within the batch delay share a write.
	for _, l := range m.Leases() {
		m.send(table.Op{Kind: table.KindRenew, Name: l.Name, Session: l.Session, Token: l.Token})
		if m.start() {
			t.Fatal("the first renewal did not wait for the others")
		}
	}
	m.settle()
	if w.swaps != 2 {
		t.Errorf("got %d swaps for the renewals, want 1", w.swaps-1)
	}
}

func TestFullQueueRejectsOps(t *testing.T) {
	w := newHarness(t, rules.Set{})
	m := w.serve(afterGrace(2, 1))
	var replies []*reply
	for i := range maxQueue + 1 {
		op := withdraw(alice, try1)
		op.Name = fmt.Sprintf("job%05d", i)
		replies = append(replies, m.send(op))
	}
	var full *leases.ExhaustedError
	if !errors.As(replies[maxQueue].err, &full) || full.Limit != maxQueue {
		t.Fatalf("full queue: got %v, want ExhaustedError", replies[maxQueue].err)
	}
	grant := m.send(acquire(alice, try1))
	if grant.times != 1 {
		t.Error("full queue accepted an op")
	}
	m.settle()
	for i, r := range replies[:maxQueue] {
		if r.times != 1 || r.err != nil || r.result.Outcome != table.Absent {
			t.Fatalf("op %d: %d responses, %v, %v", i, r.times, r.result.Outcome, r.err)
		}
	}
}

// Reclaims ignore the configured shard size, but not the register's size limit.
func TestReclaimsStopAtRegisterSizeLimit(t *testing.T) {
	w := newHarness(t, rules.Set{})
	m := w.serve(w.duringGrace(2, 1))
	attributes := make([]byte, leases.MaxAttributes)
	var replies []*reply
	for i := range 520 {
		op := reclaim(2, alice, raftToken(uint32(i+1)))
		op.Name, op.Attributes = fmt.Sprintf("job%03d", i), attributes
		replies = append(replies, m.send(op))
	}
	m.settle()
	accepted, rejected := 0, 0
	for _, r := range replies {
		switch {
		case r.err == nil && r.result.Outcome == table.Reclaimed:
			accepted++
		case errors.Is(r.err, leases.ErrExhausted):
			rejected++
		default:
			t.Fatalf("got %v, %v", r.result.Outcome, r.err)
		}
	}
	if n := len(w.shard().Leases); accepted != n || rejected != 520-n || accepted < 300 || rejected == 0 ||
		len(w.reg.Data) > arbiter.MaxData {
		t.Errorf("%d accepted, %d rejected, %d stored in %d bytes", accepted, rejected, n, len(w.reg.Data))
	}
}

func TestConflictingAcquiresHaveOneWinner(t *testing.T) {
	w := newHarness(t, rules.Set{})
	a, b := w.serve(afterGrace(2, 1)), w.serve(afterGrace(2, 1))
	a.settle()
	b.settle()
	ra, rb := a.send(acquire(alice, try1)), b.send(acquire(bob, try2))
	w.now = w.now.Add(time.Second)
	for a.start() && b.start() { // both load, then both swap
		a.arrive()
		b.arrive()
		a.respond(nil)
		b.respond(nil)
		if ra.times > 0 {
			break
		}
	}
	b.settle()
	token := ra.want(t, table.Granted).Token
	if l := rb.want(t, table.Rejected); l.Token != token {
		t.Errorf("rejection reports token %v, want %v", l.Token, token)
	}
	if w.reg.Version != 1 {
		t.Errorf("version %d, want 1", w.reg.Version)
	}
}

func TestConflictsBackOff(t *testing.T) {
	w := newHarness(t, rules.Set{})
	m := w.serve(afterGrace(2, 1))
	m.settle()
	r := m.send(acquire(alice, try1))
	w.now = w.now.Add(time.Second)
	start, tries := w.now, 0
	for tries < 40 {
		if !m.start() {
			_, at := m.Next(w.now)
			if d := at.Sub(w.now); d <= 0 || d > 320*time.Millisecond {
				t.Fatalf("try %d: waits %v", tries, d)
			}
			w.now = at
			continue
		}
		if _, ok := m.act.(Swap); ok {
			tries++
			w.put(table.Shard{Epoch: 2, Counter: uint32(tries)})
		}
		m.arrive()
		m.respond(nil)
	}
	if d := w.now.Sub(start); d < time.Second {
		t.Errorf("%d tries in %v", tries, d)
	}
	m.settle()
	r.want(t, table.Granted)
}

func unknownOutcome() error { return &arbiter.UnknownError{Key: "k", Err: errors.New("timed out")} }

func TestLostResponseReportsUnknownOutcome(t *testing.T) {
	for _, arrives := range []string{"before", "late"} {
		t.Run(arrives, func(t *testing.T) {
			w := newHarness(t, rules.Set{})
			m := w.serve(afterGrace(2, 1))
			m.settle()
			grant, readOnly := m.send(acquire(alice, try1)), m.send(renew(bob, 7))
			swap := m.runUntilSwap()
			if arrives == "before" {
				m.arrive()
			}
			m.respond(unknownOutcome())
			if grant.times != 1 || !errors.Is(grant.err, leases.ErrUnknownOutcome) {
				t.Fatalf("got %d responses, %v; want one with ErrUnknownOutcome", grant.times, grant.err)
			}
			if readOnly.times != 0 {
				t.Fatal("an unconfirmed write completed a read-only op")
			}
			m.settle()
			readOnly.want(t, table.Absent)
			want := table.Granted
			if arrives == "before" {
				want = table.Repeated
			}
			m.do(acquire(alice, try1)).want(t, want)
			if err := w.swap(swap); !errors.Is(err, arbiter.ErrConflict) {
				t.Errorf("the late write: got %v, want a conflict", err)
			}
			if l := w.lease(); l == nil || l.Session != alice {
				t.Errorf("the register has %+v", l)
			}
		})
	}
}

func TestNonceResolvesLostResponse(t *testing.T) {
	for _, own := range []bool{true, false} {
		w := newHarness(t, rules.Set{})
		m := w.serve(afterGrace(2, 1))
		m.settle()
		r := m.send(acquire(alice, try1))
		m.runUntilSwap()
		if !own {
			w.put(table.Shard{Epoch: 2})
		}
		m.arrive()
		m.respond(&arbiter.UnknownError{Key: "k", Found: w.reg, Err: errors.New("timed out")})
		if own && r.times != 1 {
			t.Error("shard did not recognize its own write")
		}
		m.settle()
		r.want(t, table.Granted)
	}
}

func TestUnreachableArbiterFailsOnlyEarlierOps(t *testing.T) {
	down := fmt.Errorf("%w: no route", arbiter.ErrUnreachable)
	for _, stage := range []string{"load", "swap"} {
		w := newHarness(t, rules.Set{})
		m := w.serve(afterGrace(2, 1))
		r := m.send(acquire(alice, try1))
		var read error
		if stage == "load" {
			m.Read(func(err error) { read = err })
			m.start()
		} else {
			m.start() // the first load
			m.arrive()
			m.respond(nil)
			m.Read(func(err error) { read = err })
			m.runUntilSwap()
		}
		later := m.send(renew(bob, 7))
		m.respond(down)
		if r.times != 1 || !errors.Is(r.err, leases.ErrUnavailable) || !errors.Is(r.err, arbiter.ErrUnreachable) {
			t.Fatalf("%s: %d responses, %v", stage, r.times, r.err)
		}
		if !errors.Is(read, leases.ErrUnavailable) {
			t.Errorf("%s: the read got %v", stage, read)
		}
		if later.times != 0 {
			t.Errorf("%s: a later op was also rejected", stage)
		}
		if act, at := m.Next(w.now); act != nil || at <= w.now || at.Sub(w.now) > 2*time.Second {
			t.Errorf("%s: got action %v and delay %v, want a backoff", stage, act, at.Sub(w.now))
		}
		m.settle()
		later.want(t, table.Absent)
		if w.reg.Version != 0 {
			t.Errorf("%s: version %d", stage, w.reg.Version)
		}
	}
}

func TestSupersededShardRejectsOps(t *testing.T) {
	w := newHarness(t, rules.Set{})
	m := w.serve(afterGrace(2, 1))
	token := m.do(acquire(alice, try1)).want(t, table.Granted).Token
	sealed := table.MoveShard(rules.Set{}, w.shard(), 3, 1)
	w.put(sealed)
	first, second := m.send(renew(alice, token)), m.send(renew(bob, 9))
	m.settle()
	for _, r := range []*reply{first, second, m.send(renew(alice, token))} {
		var superseded *SupersededError
		if r.times != 1 || !errors.As(r.err, &superseded) || !errors.Is(r.err, leases.ErrUnavailable) ||
			superseded.Found != 3 {
			t.Fatalf("%d responses, %v", r.times, r.err)
		}
	}
	if m.Superseded() != 3 || w.reg.Version != 2 {
		t.Errorf("superseded by %d, version %d", m.Superseded(), w.reg.Version)
	}
	if act, at := m.Next(w.now.Add(time.Hour)); act != nil || at != never {
		t.Errorf("superseded shard is still active: %v, %v", act, at)
	}

	m.Serve(afterGrace(4, 1)) // a takeover from the import keeps the lease and closes the shard
	m.do(renew(alice, token)).want(t, table.Renewed)
	if s := w.shard(); s.Epoch != 4 || !s.Closed {
		t.Errorf("got %+v", s)
	}
	m.Serve(afterGrace(3, 1)) // a stale epoch is ignored
	m.do(renew(alice, token)).want(t, table.Renewed)
	m.Serve(EpochConfig{})
	if r := m.send(renew(alice, token)); !errors.Is(r.err, leases.ErrUnavailable) {
		t.Errorf("not served: got %v", r.err)
	}
	if m.Find(job) != nil || len(m.Leases()) != 0 {
		t.Error("cache was not cleared when serving stopped")
	}
}

func TestEpochChangeCompletesPendingOps(t *testing.T) {
	for _, outcome := range []string{"written", "conflict", "lost"} {
		w := newHarness(t, rules.Set{})
		m := w.serve(afterGrace(2, 1))
		m.settle()
		inflight := m.send(acquire(alice, try1))
		readOnly := m.send(renew(bob, 7))
		m.runUntilSwap()
		waiting := m.send(acquire(bob, try2))
		m.Serve(afterGrace(4, 1))
		if !errors.Is(waiting.err, leases.ErrUnavailable) {
			t.Errorf("queued op: got %v, want ErrUnavailable", waiting.err)
		}
		switch outcome {
		case "written":
			m.arrive()
			m.respond(nil)
			inflight.want(t, table.Granted)
			readOnly.want(t, table.Absent)
		case "conflict":
			w.put(table.Shard{Epoch: 2})
			m.arrive()
			m.respond(nil)
			for _, r := range []*reply{inflight, readOnly} {
				if r.times != 1 || !errors.Is(r.err, leases.ErrUnavailable) {
					t.Errorf("after a conflict: got %v", r.err)
				}
			}
		case "lost":
			m.arrive()
			m.respond(unknownOutcome())
			if !errors.Is(inflight.err, leases.ErrUnknownOutcome) || !errors.Is(readOnly.err, leases.ErrUnavailable) {
				t.Errorf("lost: got %v, %v", inflight.err, readOnly.err)
			}
		}
		m.settle()
		op := acquire(carol, try3)
		op.Name = "another"
		m.do(op).want(t, table.Granted)
		if s := w.shard(); s.Epoch != 4 || (len(s.Leases) == 2) == (outcome == "conflict") {
			t.Errorf("%s: got %+v", outcome, s)
		}
	}
}

func TestUnreadableRegisterIsNotOverwritten(t *testing.T) {
	for _, data := range []string{
		"garbage", strings.Replace(string(table.EncodeShard(table.Shard{Epoch: 2})), `"format":1`, `"format":99`, 1),
	} {
		w := newHarness(t, rules.Set{})
		m := w.serve(afterGrace(2, 1))
		token := m.do(acquire(alice, try1)).want(t, table.Granted).Token
		good := w.reg.Data
		w.reg = arbiter.Register{Version: 2, Data: []byte(data)}
		for range 3 {
			r := m.do(renew(alice, token))
			if !errors.Is(r.err, leases.ErrUnavailable) || !errors.Is(r.err, format.ErrCorrupt) &&
				!errors.Is(r.err, format.ErrUnreadable) {
				t.Fatalf("got %v", r.err)
			}
		}
		var read error
		m.Read(func(err error) { read = err })
		m.settle()
		if read == nil || m.Unreadable() == nil {
			t.Errorf("a read got %v", read)
		}
		w.advance(8*time.Second, m)
		if w.reg.Version != 2 || string(w.reg.Data) != data {
			t.Fatal("register was overwritten")
		}
		w.reg = arbiter.Register{Version: 3, Data: good}
		m.do(renew(alice, token)).want(t, table.Renewed)
	}
}

func TestRolledBackRegisterIsNotServed(t *testing.T) {
	w := newHarness(t, rules.Set{})
	m := w.serve(afterGrace(2, 1))
	old := w.reg
	token := m.do(acquire(alice, try1)).want(t, table.Granted).Token
	w.reg = old
	for range 3 {
		if r := m.do(renew(alice, token)); !errors.Is(r.err, leases.ErrUnavailable) ||
			!errors.Is(r.err, arbiter.ErrRolledBack) {
			t.Fatalf("got %v", r.err)
		}
	}
	if w.reg.Version != 0 {
		t.Error("register was written")
	}
}

func TestGracePeriodAllowsReclaimsButNoGrants(t *testing.T) {
	w := newHarness(t, rules.Set{})
	m := w.serve(w.duringGrace(2, 1))
	old := raftToken(5)
	inGrace := func(label string, r *reply) {
		t.Helper()
		var grace *leases.GraceError
		if r.times != 1 || !errors.As(r.err, &grace) || grace.Epoch != 2 || grace.Remaining <= 9*time.Second ||
			grace.Remaining > leases.AddDrift(ttl) {
			t.Errorf("%s: %d responses, %v, %v; want one GraceError", label, r.times, r.result.Outcome, r.err)
		}
	}
	inGrace("acquire", m.do(acquire(alice, try1)))
	inGrace("renew", m.do(renew(alice, old)))
	inGrace("release", m.do(release(alice, old)))
	inGrace("transfer", m.do(transfer(alice, old, bob, try2)))
	inGrace("withdraw", m.do(withdraw(alice, try1)))
	inGrace("break", m.do(breakLease(old, false)))
	inGrace("reclaim of an earlier epoch", m.do(reclaim(1, alice, old)))
	if r := m.do(reclaim(3, alice, old)); !errors.Is(r.err, leases.ErrUnavailable) ||
		errors.Is(r.err, leases.ErrGrace) {
		t.Errorf("a reclaim in a later epoch: got %v", r.err)
	}
	m.do(renew(alice, tokens.New(2, 9))).want(t, table.Absent) // a token of this epoch cannot be reclaimed
	if w.reg.Version != 0 {
		t.Fatalf("version %d, want nothing written", w.reg.Version)
	}

	l := m.do(reclaim(2, alice, old)).want(t, table.Reclaimed)
	if l.Token != old || !l.Attempt.IsZero() || w.shard().Closed {
		t.Errorf("got %+v, closed: %v", l, w.shard().Closed)
	}
	m.do(renew(alice, old)).want(t, table.Renewed)
	m.do(acquire(bob, try2)).want(t, table.Rejected)
	m.do(renew(bob, raftToken(4))).want(t, table.Absent) // a lower token cannot be reclaimed
	inGrace("renew of a higher token", m.do(renew(bob, raftToken(6))))
	if r := m.do(transfer(alice, old, bob, try2)); r.result.Outcome != table.Freed || r.err != nil {
		t.Errorf("transfer during the grace period: got %v, %v; want a release", r.result.Outcome, r.err)
	}
	m.do(reclaim(2, bob, raftToken(6))).want(t, table.Reclaimed)

	m.Serve(afterGrace(2, 1))
	m.do(renew(alice, old)).want(t, table.Absent)
	m.do(release(alice, old)).want(t, table.Absent)
	m.do(acquire(alice, try3)).want(t, table.Rejected)
	m.do(release(bob, raftToken(6))).want(t, table.Freed)
	m.do(acquire(alice, try3)).want(t, table.Granted)
	m.do(reclaim(2, carol, raftToken(7))).want(t, table.Closed)
	m.Serve(w.duringGrace(2, 1)) // a stale configuration does not restart the grace period
	if op := acquire(bob, try2); true {
		op.Name = "another"
		m.do(op).want(t, table.Granted)
	}
}

// Another node sees the end of the grace period first and closes the shard.
func TestClosedShardMakesAbsenceFinal(t *testing.T) {
	w := newHarness(t, rules.Set{})
	m, other := w.serve(w.duringGrace(2, 1)), w.serve(afterGrace(2, 1))
	op := acquire(bob, try2)
	op.Name = "another"
	other.do(op).want(t, table.Granted)
	m.do(renew(alice, raftToken(5))).want(t, table.Absent)
	if r := m.do(acquire(alice, try1)); !errors.Is(r.err, leases.ErrGrace) {
		t.Errorf("got %v, %v", r.result.Outcome, r.err)
	}
}

// A lease is installed after this node's read but before it sees the grace period end. That read
// must not cause a rejection (S56).
func TestReadFromGracePeriodDoesNotProveAbsence(t *testing.T) {
	w := newHarness(t, rules.Set{})
	m := w.serve(w.duringGrace(2, 1))
	r := m.send(renew(alice, raftToken(5)))
	m.start()
	m.arrive()
	if _, err := w.rewrite(NewInstall(0, w.shards, w.set, w.nonce, 2, 1,
		[]*leases.Lease{raftLease(alice, try1, 5)})); err != nil {
		t.Fatal(err)
	}
	m.Serve(afterGrace(2, 1))
	m.respond(nil)
	m.settle()
	r.want(t, table.Renewed)
}

func TestRetriedReclaimRenewsInClosedShard(t *testing.T) {
	w := newHarness(t, rules.Set{})
	m := w.serve(w.duringGrace(2, 1))
	m.do(reclaim(2, alice, raftToken(5))).want(t, table.Reclaimed)
	m.Serve(afterGrace(2, 1))
	op := acquire(bob, try2)
	op.Name = "another"
	m.do(op).want(t, table.Granted)
	m.do(reclaim(2, alice, raftToken(5))).want(t, table.Renewed)
	m.do(reclaim(2, bob, raftToken(5))).want(t, table.Closed)
}

func TestTTLAboveCeilingIsRejected(t *testing.T) {
	w := newHarness(t, rules.Set{})
	m := w.serve(afterGrace(2, 1))
	tooLong := func(label string, r *reply) {
		t.Helper()
		var invalid *leases.InvalidError
		if !errors.As(r.err, &invalid) || invalid.Field != "ttl" || !strings.Contains(invalid.Want, "10s") {
			t.Errorf("%s: got %v, %v", label, r.result.Outcome, r.err)
		}
	}
	long := acquire(alice, try1)
	long.TTL = ttl + time.Millisecond
	tooLong("acquire", m.do(long))
	back := reclaim(2, alice, raftToken(5))
	back.TTL = long.TTL
	tooLong("reclaim", m.do(back))
	if w.reg.Version != 0 {
		t.Fatal("register was written")
	}
	token := m.do(acquire(alice, try2)).want(t, table.Granted).Token
	xfer := transfer(alice, token, bob, try3)
	xfer.TTL = long.TTL
	m.do(xfer).want(t, table.Freed) // a plain release (W8)
	m.do(acquire(bob, try3)).want(t, table.Granted)
}

func TestTransferAndBreak(t *testing.T) {
	w := newHarness(t, rules.Set{})
	m, other := w.serve(afterGrace(2, 1)), w.serve(afterGrace(2, 1))
	token := m.do(acquire(alice, try1)).want(t, table.Granted).Token
	next := m.do(transfer(alice, token, bob, try2)).want(t, table.Transferred)
	if next.Session != bob || next.Token <= token {
		t.Errorf("got %+v", next)
	}
	other.do(renew(bob, next.Token)).want(t, table.Renewed)
	m.do(breakLease(next.Token, false)).want(t, table.Broken)
	m.do(breakLease(next.Token, false)).want(t, table.Repeated)
	if r := other.do(renew(bob, next.Token)); r.result.Outcome != table.Absent ||
		r.result.End.Reason != leases.ReasonBroken {
		t.Errorf("a broken lease: got %+v", r.result)
	}
	if !slices.ContainsFunc(other.events, func(e Event) bool {
		b, ok := e.(Broken)
		return ok && b.Lease.Token == next.Token
	}) {
		t.Errorf("the other node emitted no Broken event: %+v", other.events)
	}
	m.do(breakLease(next.Token, true)).want(t, table.Freed)
}
