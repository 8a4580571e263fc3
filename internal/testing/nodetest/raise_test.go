package nodetest

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
)

// raise retries RaiseEpoch on the current leader until it succeeds.
func (c *Cluster) raise(to uint32) (r node.RaiseEpochResult) {
	c.t.Helper()
	c.eventually("the epoch is raised", func() bool {
		i, ok := c.Serving()
		if !ok {
			return false
		}
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		var err error
		r, err = c.Node(i).RaiseEpoch(ctx, to)
		c.Logf("%s raises the epoch to %d: %+v, %v", c.Host(i), to, r, err)
		return err == nil
	})
	if r.Epoch < to || r.Next.Epoch() != r.Epoch {
		c.Violationf("raised to %d: got %+v", to, r)
	}
	return r
}

// checkGrantEpoch checks that a new grant's token has at least the given epoch.
func (c *Cluster) checkGrantEpoch(host string, epoch uint32) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	h, err := c.Client(host, ClientConfig{}).Acquire(ctx, "fresh", client.WithTTL(time.Second))
	if err != nil {
		c.t.Fatalf("cannot acquire a lease: %v\n%s", err, c.Schedule())
	}
	if h.Token().Epoch() < epoch {
		c.Violationf("a grant after the epoch was raised to %d has token %v, of epoch %d",
			epoch, h.Token(), h.Token().Epoch())
	}
	h.Release(ctx)
}

// raises raises the epoch to the same value twice while leaders crash.
func raises(c *Cluster) {
	h := c.mustAcquire("keeper", "kept", 6*time.Second)
	l := startLoad(c, 4, 2, 2*time.Second)
	token := h.Token()
	var killed atomic.Bool
	kill := time.AfterFunc(c.between(0, 40*time.Millisecond), func() {
		if leader, ok := c.Serving(); ok {
			killed.Store(true)
			c.Crash(leader)
		}
	})
	to := uint32(1) + c.Rand.Uint32N(node.MaxRequestedEpoch/2)
	c.raise(to)
	kill.Stop()
	c.checkGrantEpoch("raised", to)
	if again := c.raise(to); again.Before != again.Epoch {
		c.Violationf("repeating the raise changed the epoch: %+v", again)
	}
	if killed.Load() {
		for i := range c.Size() {
			c.Restart(i)
		}
	}
	c.WaitVoters()
	c.Crash(c.Leader())
	c.checkGrantEpoch("after-leader-change", to)
	for i := range c.Size() {
		c.Restart(i)
	}
	c.checkHeld(h)
	if h.Token() != token {
		c.Violationf("holder has token %v, want %v", h.Token(), token)
	}
	l.end()
}

func TestRaisedEpochPersistsAndKeepsLeases(t *testing.T) {
	large(t)
	minCounts := history.Counts{Grants: 4, Renewals: 1, Releases: 2}
	t.Run("without an arbiter", func(t *testing.T) {
		explore(t, scenario{config: Config{Nodes: 3}, cost: 5, minCounts: minCounts, run: raises})
	})
	t.Run("with an arbiter", func(t *testing.T) {
		explore(t, scenario{config: arbiterConfig(), cost: 10, minCounts: minCounts, run: raises})
	})
}

func TestRaiseEpochIsRejectedInFallback(t *testing.T) {
	s := scenario{config: arbiterConfig(), run: func(c *Cluster) {
		h := c.mustAcquire("keeper", "kept", 6*time.Second)
		c.raise(500)
		c.handOver("fallback")
		before := c.Root()
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		defer cancel()
		for i := range c.Size() {
			_, err := c.Node(i).RaiseEpoch(ctx, 700)
			if !errors.Is(err, leases.ErrUnavailable) ||
				!strings.Contains(err.Error(), "coordd authority failover --to raft") {
				c.Violationf("raise in fallback mode: got %w, want ErrUnavailable that suggests failback", err)
			}
		}
		if root := c.Root(); root.Epoch != before.Epoch || root.Mode != authority.Fallback || root.RaftEpoch != 500 {
			c.Violationf("got %s, epoch %d, raft epoch %d, want nothing changed", root.Mode, root.Epoch, root.RaftEpoch)
		}
		c.checkGrantEpoch("in-fallback", 501)
		c.handOver("raft")
		c.raise(700)
		c.checkGrantEpoch("raised", 700)
		c.checkHeld(h)

		// Without the arbiter, only a raise to an epoch that was already reached succeeds.
		c.CutArbiter(0, 1, 2, 3)
		leader := c.Leader()
		if r, err := c.Node(leader).RaiseEpoch(ctx, 700); err != nil || r.Epoch != 700 || r.Before != 700 {
			c.Violationf("raise to the current epoch: got %+v, %w", r, err)
		}
		if _, err := c.Node(leader).RaiseEpoch(ctx, 701); !errors.Is(err, leases.ErrUnavailable) ||
			!strings.Contains(err.Error(), "arbiter") {
			c.Violationf("raise without the arbiter: got %w, want ErrUnavailable", err)
		}
		c.HealArbiter()
		var raised int
		for _, change := range c.Root().History {
			if change.Reason == authority.Raised {
				raised++
			}
		}
		if raised != 2 {
			c.Violationf("got %d raises in %+v, want 2", raised, c.Root().History)
		}
	}}
	s.verify(t, 1)
}
