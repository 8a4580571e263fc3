package fallback

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/version/format"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

func (w *harness) newInstall(epoch uint32, held ...*leases.Lease) *Rewrite {
	return NewInstall(w.index, w.shards, w.set, w.nonce, epoch, epoch-1, held)
}

func (w *harness) install(epoch uint32, held ...*leases.Lease) {
	w.t.Helper()
	if _, err := w.rewrite(w.newInstall(epoch, held...)); err != nil {
		w.t.Fatal(err)
	}
}

func named(name string, l *leases.Lease) *leases.Lease {
	copied := *l
	copied.Name = name
	return &copied
}

func TestInstallPreservesLeaseFields(t *testing.T) {
	w := newHarness(t, rules.Set{})
	w.put(table.Shard{Epoch: 1, Leases: []*leases.Lease{named("stale", raftLease(carol, try3, 1))}})
	broken := named("broken", raftLease(bob, try2, 6))
	broken.Broken = true
	full := raftLease(alice, try1, 5)
	full.Owner, full.Attributes, full.AcquiredAt = leases.Owner{Label: "a", Host: "h", PID: 3}, []byte("x"),
		time.UnixMilli(1e12).UTC()
	w.install(2, broken, full)

	s := w.shard()
	if s.Epoch != 2 || !s.Closed || s.Counter != 0 || len(s.Leases) != 2 || w.reg.Version != 2 {
		t.Fatalf("got %+v in version %d", s, w.reg.Version)
	}
	b, l := s.Leases[0], s.Leases[1]
	if b.Name != "broken" || !b.Broken || b.Attempt != try2 || b.Stamp != installedStamp {
		t.Errorf("the broken lease: got %+v", b)
	}
	if l.Token != full.Token || l.Session != alice || l.Attempt != try1 || l.Stamp != installedStamp ||
		l.Owner != full.Owner ||
		string(l.Attributes) != "x" || !l.AcquiredAt.Equal(full.AcquiredAt) {
		t.Errorf("got %+v", l)
	}

	w.install(2, broken, full) // idempotent
	if w.reg.Version != 2 {
		t.Errorf("second install wrote version %d", w.reg.Version)
	}
	m := w.serve(w.duringGrace(2, 1))
	again := acquire(alice, try1)
	again.Owner, again.Attributes = full.Owner, full.Attributes
	if got := m.do(again).want(t, table.Repeated); got.Token != full.Token {
		t.Errorf("retried attempt got token %v", got.Token)
	}
	m.do(renew(alice, full.Token)).want(t, table.Renewed)
	gone := renew(bob, broken.Token)
	gone.Name = "broken"
	if r := m.do(gone); r.result.Outcome != table.Absent || r.result.End.Reason != leases.ReasonBroken || r.err != nil {
		t.Errorf("a renewal of the broken lease: got %+v, %v", r.result, r.err)
	}
}

func TestInstallKeepsReclaimedLeases(t *testing.T) {
	broken := raftLease(alice, try1, 5)
	broken.Broken = true
	for name, c := range map[string]struct {
		install *leases.Lease
		token   uint32
		stamp   uint64
	}{
		"same token":   {raftLease(alice, try1, 5), 5, 1},
		"broken":       {broken, 5, 1},
		"lower token":  {raftLease(bob, try2, 4), 5, 1},
		"higher token": {raftLease(bob, try2, 6), 6, installedStamp},
	} {
		w := newHarness(t, rules.Set{})
		w.serve(w.duringGrace(2, 1)).do(reclaim(2, alice, raftToken(5))).want(t, table.Reclaimed)
		w.install(2, c.install)
		if l := w.lease(); l.Token != raftToken(c.token) || l.Stamp != c.stamp || l.Broken != c.install.Broken {
			t.Errorf("%s: got %+v, want token %d and stamp %d", name, l, c.token, c.stamp)
		}
	}
}

// The node finds the shard empty before the install, and gets no request afterwards.
func TestInstalledLeaseExpiresOneTTLAfterEpochStarts(t *testing.T) {
	w := newHarness(t, rules.Set{})
	due := w.now.Add(leases.AddDrift(ttl))
	m := w.serve(w.duringGrace(2, 1))
	m.do(acquire(bob, try2))
	w.advance(time.Second, m)
	w.install(2, raftLease(alice, try1, 5))
	m.Serve(afterGrace(2, 1))
	w.advance(due.Sub(w.now)-1, m)
	if w.lease() == nil {
		t.Fatal("lease expired early")
	}
	w.advance(1, m)
	if w.lease() != nil {
		t.Fatal("lease did not expire")
	}
}

func TestInstallSkipsClosedShard(t *testing.T) {
	w := newHarness(t, rules.Set{})
	w.put(table.Shard{Epoch: 2, Closed: true, Counter: 1})
	w.install(2, raftLease(alice, try1, 5))
	if w.reg.Version != 1 {
		t.Errorf("install wrote %+v", w.shard())
	}
}

func TestSealReturnsOnlyCurrentLeases(t *testing.T) {
	w := newHarness(t, rules.Set{})
	if found := w.seal(3, 1); len(found) != 0 || w.shard().Epoch != 3 || w.reg.Version != 1 {
		t.Fatalf("an absent shard: got %v, %+v", found, w.shard())
	}
	w.put(table.Shard{
		Epoch: 4, Leases: []*leases.Lease{
			{Name: job, Session: alice, Attempt: try1, Token: tokens.New(4, 1), TTL: ttl, Stamp: 2, Broken: true},
		},
	})
	for range 3 { // retries after a lost response
		found := w.seal(5, 1)
		if len(found) != 1 || found[0].Attempt != try1 || !found[0].Broken || found[0].Stamp != 2 {
			t.Fatalf("got %+v", found)
		}
	}
	if s := w.shard(); s.Epoch != 5 || !s.Closed || len(s.Leases) != 1 || w.reg.Version != 3 {
		t.Errorf("got %+v in version %d", s, w.reg.Version)
	}
	if found := w.seal(7, 5); len(found) != 0 || len(w.shard().Leases) != 0 || w.shard().Closed {
		t.Errorf("served by Raft since: got %v, %+v", found, w.shard())
	}
	_, err := w.rewrite(NewSeal(0, w.shards, w.set, w.nonce, 6, 1))
	var superseded *SupersededError
	if !errors.As(err, &superseded) || superseded.Found != 7 || superseded.Epoch != 6 ||
		!errors.Is(err, leases.ErrUnavailable) {
		t.Errorf("got %v", err)
	}
}

func TestRewriteRetriesTransientFailures(t *testing.T) {
	unreachable := fmt.Errorf("%w", arbiter.ErrUnreachable)
	for _, c := range []struct {
		name      string
		arrives   bool
		err       error
		interfere bool // another node writes concurrently
	}{
		{"response lost", true, unknownOutcome(), false},
		{"request lost", false, unknownOutcome(), false},
		{"unreachable", false, unreachable, false},
		{"conflict", false, nil, true},
		{"request lost and conflict", false, unknownOutcome(), true},
	} {
		t.Run(c.name, func(t *testing.T) {
			w := newHarness(t, rules.Set{})
			r, faults := w.newInstall(2, raftLease(alice, try1, 5)), 0
			var late []Swap
			for !r.Done() {
				act, at := r.Next(w.now)
				switch act := act.(type) {
				case nil:
					if r.Done() {
						break
					}
					if d := at.Sub(w.now); d <= 0 || d > 2*time.Second {
						t.Fatalf("backoff is %v, want up to 2s", d)
					}
					w.now = at
				case Load:
					if faults == 2 {
						r.Loaded(w.now, arbiter.Register{}, unreachable)
						faults++
						continue
					}
					r.Loaded(w.now, w.load(), nil)
				case Swap:
					if faults >= 3 {
						r.Swapped(w.now, w.swap(act))
						continue
					}
					faults++
					if c.interfere {
						w.put(table.Shard{Epoch: 2, Counter: uint32(faults)})
					}
					err := c.err
					if c.arrives || err == nil {
						if got := w.swap(act); err == nil {
							err = got
						}
					} else {
						late = append(late, act)
					}
					r.Swapped(w.now, err)
				}
				if w.now.Sub(0) > 2*time.Hour {
					t.Fatal("rewrite did not finish")
				}
			}
			if _, err := r.Result(); err != nil {
				t.Fatal(err)
			}
			for _, s := range late {
				if err := w.swap(s); !errors.Is(err, arbiter.ErrConflict) {
					t.Errorf("delayed write: got %v, want a conflict", err)
				}
			}
			if l := w.lease(); l == nil || l.Session != alice || l.Attempt != try1 {
				t.Errorf("got %+v", l)
			}
		})
	}
}

func TestRewriteStopsOnPermanentFailures(t *testing.T) {
	for name, end := range map[string]func(*harness){
		"garbage":     func(w *harness) { w.reg = arbiter.Register{Version: 1, Data: []byte("garbage")} },
		"rolled back": func(w *harness) { w.reg = arbiter.Register{} },
	} {
		w := newHarness(t, rules.Set{})
		w.put(table.Shard{Epoch: 1})
		r := w.newInstall(2, raftLease(alice, try1, 5))
		r.Next(w.now)
		r.Loaded(w.now, w.load(), nil)
		r.Next(w.now)
		r.Swapped(w.now, unknownOutcome())
		end(w)
		version := w.reg.Version
		if _, err := w.rewrite(r); !errors.Is(err, leases.ErrUnavailable) || !errors.Is(err, format.ErrCorrupt) &&
			!errors.Is(err, arbiter.ErrRolledBack) {
			t.Errorf("%s: got %v", name, err)
		}
		if w.reg.Version != version {
			t.Errorf("%s: register was overwritten", name)
		}
	}
	w := newHarness(t, rules.Set{})
	var held []*leases.Lease
	for i := range 600 {
		l := named(fmt.Sprintf("job%03d", i), raftLease(alice, try1, uint32(i+1)))
		l.Attributes = make([]byte, leases.MaxAttributes)
		held = append(held, l)
	}
	if _, err := w.rewrite(w.newInstall(2, held...)); !errors.Is(err, leases.ErrExhausted) {
		t.Errorf("oversized shard: got %v, want ErrExhausted", err)
	}
}
