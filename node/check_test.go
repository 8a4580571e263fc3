package node

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/fallback"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// standing is what a tenure says of a token, which must be certain.
func standing(t *testing.T, tn *tenure, name string, token tokens.Token, want leases.TokenState, newest tokens.Token) {
	t.Helper()
	c, err := tn.check(t.Context(), leases.Ref{Name: name, Token: token})
	if err != nil || c.Name != name || c.Token != token || c.TokenState != want || c.Newest != newest {
		t.Errorf("token %v of %q: got %+v, %v, want it %v, and %v the newest", token, name, c, err, want, newest)
	}
}

func TestCheckToken(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		q := newQueue(t, 1)
		first := q.grant.Token
		standing(t, q.tenure, "x", first, leases.TokenHeld, first)
		standing(t, q.tenure, "y", first, leases.TokenEnded, 0)
		standing(t, q.tenure, "y", first+1, leases.TokenNeverIssued, 0)
		release(q.giver, first)
		q.log.next().land()
		standing(t, q.tenure, "x", first, leases.TokenEnded, first)
		landing := q.log.next() // the grant to who waits is proposed
		standing(t, q.tenure, "x", first+1, leases.TokenNeverIssued, first)
		landing.land()
		synctest.Wait()
		standing(t, q.tenure, "x", first+1, leases.TokenHeld, first+1)
		standing(t, q.tenure, "x", first, leases.TokenSuperseded, first+1)
		standing(t, q.tenure, "x", tokens.Max, leases.TokenNeverIssued, first+1)
	})
}

// When the term has ended the table is forgotten for another group's: that one has handed
// out nothing, which says nothing of a token.
func TestCheckAfterTheTerm(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		q := newQueue(t, 0)
		raft := raftOf(q.tenure)
		raft.rounds.ask = func(context.Context) error {
			q.end()
			raft.fsm.Reset()
			return nil
		}
		if c, err := q.tenure.check(t.Context(), q.held()); !errors.Is(err, leases.ErrUnavailable) || c != (leases.CheckResult{}) {
			t.Errorf("got %+v, %v, want %v", c, err, leases.ErrUnavailable)
		}
	})
}

// In a fallback epoch the name's shard knows of its own tokens, whichever node hands
// them out.
func TestCheckInRegisters(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFallbacks(t, 2, true)
		s, other := opened(t, f.nodes[0]), f.nodes[1]
		k := f.config.Shards.Count
		at := func(n uint32) tokens.Token { return tokens.New(takenOver, n*k+f.config.Shards.Of("x")) }
		before := tokens.New(takenOver-1, 7)
		standing(t, other, "x", before, leases.TokenEnded, 0)
		standing(t, other, "x", at(1), leases.TokenNeverIssued, 0)
		held := takes(t, s, wanted(0))
		if held.Token != at(1) {
			t.Fatalf("got token %v, want the shard's first, %v", held.Token, at(1))
		}
		standing(t, other, "x", held.Token, leases.TokenHeld, held.Token)
		standing(t, other, "x", before, leases.TokenSuperseded, held.Token)
		for _, n := range []tokens.Token{held.Token + 1, at(2), at(1000), tokens.New(takenOver+1, 1), tokens.Max} {
			standing(t, other, "x", n, leases.TokenNeverIssued, held.Token)
		}
		if err := s.Release(t.Context(), held); err != nil {
			t.Fatal(err)
		}
		standing(t, other, "x", held.Token, leases.TokenEnded, 0) // the registers keep no endings
		standing(t, other, "x", at(2), leases.TokenNeverIssued, 0)
		again := takes(t, opened(t, other), wanted(0))
		standing(t, f.nodes[0], "x", held.Token, leases.TokenSuperseded, again.Token)

		nothing := func(what string) {
			t.Helper()
			for _, n := range []tokens.Token{before, held.Token, again.Token, tokens.Max} {
				began := time.Now()
				if c, err := other.check(t.Context(), leases.Ref{Name: "x", Token: n}); !errors.Is(err, leases.ErrUnavailable) || c != (leases.CheckResult{}) {
					t.Errorf("%s, token %v: got %+v, %v, want %v", what, n, c, err, leases.ErrUnavailable)
				}
				if d := time.Since(began); d > passed {
					t.Errorf("%s: it took %v, want at most %v", what, d, passed)
				}
			}
		}
		f.down.Store(true)
		nothing("without the arbiter")
		f.down.Store(false)
		time.Sleep(passed)
		if _, err := fallback.SealAll(t.Context(), f.config, takenOver+1, takenOver-1, nil); err != nil {
			t.Fatal(err)
		}
		nothing("in the next epoch")
		f.drives[1].Close()
		nothing("after the end")
	})
}

// In a grace it is certain what is held, what that supersedes, and what is of the future.
// Of what nobody holds it is not: it may be reclaimed.
func TestCheckInAGrace(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFallbacks(t, 2, false)
		tn, s := f.nodes[0], opened(t, f.nodes[1])
		old := leases.Ref{Name: "x", Token: tokens.New(takenOver-1, 7)}
		uncertain := func(token tokens.Token) {
			t.Helper()
			_, err := tn.check(t.Context(), leases.Ref{Name: "x", Token: token})
			if !errors.Is(err, leases.ErrUnavailable) || !strings.Contains(err.Error(), "grace period after the takeover in epoch 3: new grants resume") {
				t.Errorf("token %v: got %v, want that it may yet be reclaimed", token, err)
			}
		}
		uncertain(old.Token)
		uncertain(1)
		standing(t, tn, "x", tokens.New(takenOver, 4), leases.TokenNeverIssued, 0)
		standing(t, tn, "x", tokens.Max, leases.TokenNeverIssued, 0)
		if errs, err := s.Reclaim(t.Context(), takenOver, []leases.ReclaimRequest{{Ref: old, TTL: time.Minute}}); err != nil || errs[0] != nil {
			t.Fatalf("reclaim: got %v, %v", errs, err)
		}
		standing(t, tn, "x", old.Token, leases.TokenHeld, old.Token)
		standing(t, tn, "x", old.Token-1, leases.TokenSuperseded, old.Token)
		uncertain(old.Token + 1) // a greater one would replace it
		f.begun()
		standing(t, tn, "x", old.Token, leases.TokenHeld, old.Token)
		standing(t, tn, "x", old.Token+1, leases.TokenEnded, old.Token)
		standing(t, tn, "y", old.Token, leases.TokenEnded, 0)
	})
}

// lag is a way to the arbiter on which the answer to one reading is late.
type lag struct {
	arbiter.Store
	mu   sync.Mutex // guards what follows
	held chan struct{}
}

func (l *lag) Load(ctx context.Context, key string) (arbiter.Register, error) {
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

// A reading that was begun in the grace and is answered after it proves nobody's lease
// ended: it may have been reclaimed meanwhile, at another node.
func TestCheckByAReadingOfTheGrace(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFallbacks(t, 2, false)
		late := make(chan struct{})
		f.config.Store = &lag{Store: f, held: late}
		tn, drive := newRegistersTenure(testConfig(f.config.Clock), f.config, regime(false))
		ctx, end := context.WithCancel(context.Background())
		tn.begin(ctx)
		var running sync.WaitGroup
		tn.run(ctx, &running)
		t.Cleanup(func() { end(); running.Wait(); drive.Close() })

		old := leases.Ref{Name: "x", Token: tokens.New(takenOver-1, 7)}
		type answer struct {
			check leases.CheckResult
			err   error
		}
		got := make(chan answer, 1)
		go func() {
			c, err := tn.check(t.Context(), old)
			got <- answer{c, err}
		}()
		synctest.Wait()
		if errs, err := opened(t, f.nodes[0]).Reclaim(t.Context(), takenOver, []leases.ReclaimRequest{{Ref: old, TTL: time.Minute}}); err != nil || errs[0] != nil {
			t.Fatalf("reclaim: got %v, %v", errs, err)
		}
		drive.Serve(regime(true))
		tn.begun()
		close(late)
		if a := now(t, got); !errors.Is(a.err, leases.ErrUnavailable) {
			t.Errorf("got %+v, %v, want %v, since the lease is held", a.check, a.err, leases.ErrUnavailable)
		}
		standing(t, tn, "x", old.Token, leases.TokenHeld, old.Token)
	})
}
