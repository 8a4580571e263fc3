package lessor

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/fallback"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

func checkToken(
	t *testing.T, le *Lessor, name string, token tokens.Token, want leases.TokenState, newest tokens.Token,
) {
	t.Helper()
	c, err := le.Check(t.Context(), leases.Ref{Name: name, Token: token})
	if err != nil || c.Name != name || c.Token != token || c.TokenState != want || c.Newest != newest {
		t.Errorf("token %v of %q: got %+v, %v, want state %v and newest token %v", token, name, c, err, want, newest)
	}
}

func TestCheckToken(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		q := newQueueFixture(t, 1)
		first := q.grant.Token
		checkToken(t, q.lessor, "x", first, leases.TokenHeld, first)
		checkToken(t, q.lessor, "y", first, leases.TokenEnded, 0)
		checkToken(t, q.lessor, "y", first+1, leases.TokenNeverIssued, 0)
		release(q.holder, first)
		q.log.next().commit()
		checkToken(t, q.lessor, "x", first, leases.TokenEnded, first)
		entry := q.log.next() // the waiter's grant
		checkToken(t, q.lessor, "x", first+1, leases.TokenNeverIssued, first)
		entry.commit()
		synctest.Wait()
		checkToken(t, q.lessor, "x", first+1, leases.TokenHeld, first+1)
		checkToken(t, q.lessor, "x", first, leases.TokenSuperseded, first+1)
		checkToken(t, q.lessor, "x", tokens.Max, leases.TokenNeverIssued, first+1)
	})
}

// After the term, the table may have been reset for another group.
func TestCheckFailsAfterTermEnds(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		q := newQueueFixture(t, 0)
		raft := raftOf(q.lessor)
		raft.quorum.check = func(context.Context) error {
			q.end()
			raft.fsm.Reset()
			return nil
		}
		if c, err := q.lessor.Check(t.Context(), q.held()); !errors.Is(err, leases.ErrUnavailable) ||
			c != (leases.CheckResult{}) {
			t.Errorf("got %+v, %v, want %v", c, err, leases.ErrUnavailable)
		}
	})
}

// In fallback mode any node can check the tokens that other nodes issued.
func TestCheckInFallback(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFallbackCluster(t, 2, true)
		s, other := openSession(t, f.nodes[0]), f.nodes[1]
		k := f.config.Shards.Count
		at := func(n uint32) tokens.Token { return tokens.New(fallbackEpoch, n*k+f.config.Shards.Of("x")) }
		before := tokens.New(fallbackEpoch-1, 7)
		checkToken(t, other, "x", before, leases.TokenEnded, 0)
		checkToken(t, other, "x", at(1), leases.TokenNeverIssued, 0)
		held := mustAcquire(t, s, newRequest(0))
		if held.Token != at(1) {
			t.Fatalf("got token %v, want the shard's first, %v", held.Token, at(1))
		}
		checkToken(t, other, "x", held.Token, leases.TokenHeld, held.Token)
		checkToken(t, other, "x", before, leases.TokenSuperseded, held.Token)
		for _, n := range []tokens.Token{held.Token + 1, at(2), at(1000), tokens.New(fallbackEpoch+1, 1), tokens.Max} {
			checkToken(t, other, "x", n, leases.TokenNeverIssued, held.Token)
		}
		if err := s.Release(t.Context(), held); err != nil {
			t.Fatal(err)
		}
		checkToken(t, other, "x", held.Token, leases.TokenEnded, 0) // shards keep no end records
		checkToken(t, other, "x", at(2), leases.TokenNeverIssued, 0)
		again := mustAcquire(t, openSession(t, other), newRequest(0))
		checkToken(t, f.nodes[0], "x", held.Token, leases.TokenSuperseded, again.Token)

		checkUnavailable := func(what string) {
			t.Helper()
			for _, n := range []tokens.Token{before, held.Token, again.Token, tokens.Max} {
				began := time.Now()
				if c, err := other.Check(t.Context(), leases.Ref{Name: "x", Token: n}); !errors.Is(err,
					leases.ErrUnavailable) || c != (leases.CheckResult{}) {
					t.Errorf("%s, token %v: got %+v, %v, want %v", what, n, c, err, leases.ErrUnavailable)
				}
				if d := time.Since(began); d > pollDelay {
					t.Errorf("%s: it took %v, want at most %v", what, d, pollDelay)
				}
			}
		}
		f.down.Store(true)
		checkUnavailable("without the arbiter")
		f.down.Store(false)
		time.Sleep(pollDelay)
		if _, err := fallback.SealAll(t.Context(), f.config, fallbackEpoch+1, fallbackEpoch-1, nil); err != nil {
			t.Fatal(err)
		}
		checkUnavailable("in the next epoch")
		f.replicators[1].Close()
		checkUnavailable("after the end")
	})
}

// During a grace period, held, superseded and future tokens can be checked. Others may still be
// reclaimed.
func TestCheckDuringGracePeriod(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFallbackCluster(t, 2, false)
		le, s := f.nodes[0], openSession(t, f.nodes[1])
		old := leases.Ref{Name: "x", Token: tokens.New(fallbackEpoch-1, 7)}
		checkInGrace := func(token tokens.Token) {
			t.Helper()
			_, err := le.Check(t.Context(), leases.Ref{Name: "x", Token: token})
			if !errors.Is(err, leases.ErrUnavailable) ||
				!strings.Contains(err.Error(), "grace period after the takeover in epoch 3: new grants resume") {
				t.Errorf("token %v: got %v, want a grace period error", token, err)
			}
		}
		checkInGrace(old.Token)
		checkInGrace(1)
		checkToken(t, le, "x", tokens.New(fallbackEpoch, 4), leases.TokenNeverIssued, 0)
		checkToken(t, le, "x", tokens.Max, leases.TokenNeverIssued, 0)
		if errs, err := s.Reclaim(t.Context(), fallbackEpoch,
			withProofs([]leases.ReclaimRequest{{Ref: old, TTL: time.Minute}})); err != nil || errs[0] != nil {
			t.Fatalf("reclaim: got %v, %v", errs, err)
		}
		checkToken(t, le, "x", old.Token, leases.TokenHeld, old.Token)
		checkToken(t, le, "x", old.Token-1, leases.TokenSuperseded, old.Token)
		checkInGrace(old.Token + 1) // a greater one would replace it
		f.endGrace()
		checkToken(t, le, "x", old.Token, leases.TokenHeld, old.Token)
		checkToken(t, le, "x", old.Token+1, leases.TokenEnded, old.Token)
		checkToken(t, le, "y", old.Token, leases.TokenEnded, 0)
	})
}

// delayedStore delays the response to one Load.
type delayedStore struct {
	arbiter.Store
	mu   sync.Mutex // guards the fields below
	held chan struct{}
}

func (l *delayedStore) Load(ctx context.Context, key string) (arbiter.Register, error) {
	reg, err := l.Store.Load(ctx, key)
	l.mu.Lock()
	held := l.held
	l.held = nil
	l.mu.Unlock()
	if held != nil {
		<-held
	}
	return reg, err
}

// A read that starts during the grace period cannot prove that a lease has ended. The holder may
// have reclaimed it on another node in the meantime.
func TestCheckRejectsReadFromGracePeriod(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFallbackCluster(t, 2, false)
		late := make(chan struct{})
		f.config.Store = &delayedStore{Store: f, held: late}
		le, replicator := NewFallback(testConfig(f.config.Clock), f.config, epochConfig(false), func(*leases.Lease) {})
		ctx, end := context.WithCancel(context.Background())
		le.Init(ctx)
		var running sync.WaitGroup
		le.Run(ctx, &running)
		t.Cleanup(func() { end(); running.Wait(); replicator.Close() })

		old := leases.Ref{Name: "x", Token: tokens.New(fallbackEpoch-1, 7)}
		type result struct {
			check leases.CheckResult
			err   error
		}
		got := make(chan result, 1)
		go func() {
			c, err := le.Check(t.Context(), old)
			got <- result{c, err}
		}()
		synctest.Wait()
		if errs, err := openSession(t, f.nodes[0]).Reclaim(t.Context(), fallbackEpoch,
			withProofs([]leases.ReclaimRequest{{Ref: old, TTL: time.Minute}})); err != nil || errs[0] != nil {
			t.Fatalf("reclaim: got %v, %v", errs, err)
		}
		replicator.Serve(epochConfig(true))
		le.EndGrace()
		close(late)
		if a := received(t, got); !errors.Is(a.err, leases.ErrUnavailable) {
			t.Errorf("got %+v, %v, want %v, since the lease is held", a.check, a.err, leases.ErrUnavailable)
		}
		checkToken(t, le, "x", old.Token, leases.TokenHeld, old.Token)
	})
}
