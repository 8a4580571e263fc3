package statesync

import (
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/disk/savefile"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// soleMember is the only member of a cluster with an arbiter.
type soleMember struct {
	*fakeNode
	store arbiter.Store
}

func (n soleMember) Members() []peers.Member { return n.fakeNode.Members()[:1] }
func (n soleMember) Arbiter() arbiter.Store  { return n.store }

func TestOnlyLocalPutsGoWithoutTheArbiter(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		n, store, k := &fakeNode{name: "n1"}, faulty.New(arbiter.NewMemory()), jobKey("progress")
		cfg := testConfig(t, n)
		cfg.Membership, cfg.Gossip, cfg.Clock = soleMember{n, store}, nil, clock.NewRuntime()
		s := New(t.Context(), cfg)
		s.Restore(newSlowFile(), savefile.Content{})
		s.Refresh()
		var running sync.WaitGroup
		s.Run(&running)
		t.Cleanup(running.Wait)

		p := checkpoints.Put{Key: k, Token: 1, Data: []byte("x")}
		save := func(times int, want peers.Confirmation, wantMissing ...string) {
			t.Helper()
			for range times {
				p.N++
				p.Writer[0]++ // as with coordd checkpoint put
				r, err := s.Checkpoints().Put(t.Context(), p, want)
				if p.Context = r.Context; err != nil || !slices.Equal(r.Missing, wantMissing) {
					t.Fatalf("put %d: got %v and missing %q, want missing %q", p.N, err, r.Missing, wantMissing)
				}
			}
		}
		wantWatermark := func(n uint64, writes arbiter.Version) {
			t.Helper()
			if w, v, err := s.watermarks().load(t.Context(), k); err != nil || w.N != n || v != writes {
				t.Errorf("got watermark %d after %d writes (%v), want %d after %d", w.N, v, err, n, writes)
			}
		}

		silent := func(faulty.Call) faulty.Fault { return faulty.Fault{Before: faulty.Delay(cfg.Clock, time.Hour)} }
		store.SetPlan(silent)
		began := time.Now()
		save(1, peers.Local, peers.Arbiter)
		save(9, peers.Local)
		if took := time.Since(began); took >= 2*optionalTimeout {
			t.Errorf("the puts took %v, but only the first one should wait for the arbiter", took)
		}
		f, err := s.Checkpoints().Get(t.Context(), k, checkpoints.ReadRequest{Complete: true})
		if err != nil || f.Complete || !slices.Equal(f.Missing, []string{peers.Arbiter}) {
			t.Errorf("got %+v, %v; want an incomplete read that misses the arbiter", f, err)
		}
		for _, want := range []peers.Confirmation{peers.Auto, peers.TwoSites, peers.All} {
			p.N++
			if _, err := s.Checkpoints().Put(t.Context(), p, want); !peers.NeedsArbiter(err) {
				t.Errorf("%v: got %v, want a put that the arbiter has not confirmed", want, err)
			}
		}

		store.SetPlan(nil)
		save(10, peers.Auto)
		wantWatermark(14, 1)

		store.SetPlan(silent)
		save(10, peers.Auto) // all members have these, and they follow a recorded put
	})
}
