package nodetest

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
)

// raise has the epoch raised by whoever leads, again where that could not be done.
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
		c.Note("%s raises the epoch to %d: %+v, %v", c.Host(i), to, r, err)
		return err == nil
	})
	if r.Epoch < to || r.Next.Epoch() != r.Epoch {
		c.Broken("raised to %d: got %+v", to, r)
	}
	return r
}

// grantedFrom breaks a promise if what is granted now is not of that epoch at least.
func (c *Cluster) grantedFrom(host string, epoch uint32) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	h, err := c.Client(host, ClientConfig{}).Acquire(ctx, "fresh", client.WithTTL(time.Second))
	if err != nil {
		c.t.Fatalf("nothing is granted: %v\n%s", err, c.Schedule())
	}
	if h.Token().Epoch() < epoch {
		c.Broken("a grant after the epoch was raised to %d has token %v, of epoch %d", epoch, h.Token(), h.Token().Epoch())
	}
	h.Release(ctx)
}

// raises has the epoch raised, twice to the same, while leaders die.
func raises(c *Cluster) {
	h := c.keeper("keeper", "kept", 6*time.Second)
	l := startLoad(c, 4, 2, 2*time.Second)
	token := h.Token()
	var killed bool
	kill := time.AfterFunc(c.some(0, 40*time.Millisecond), func() {
		if leader, ok := c.Serving(); ok {
			killed = true
			c.Crash(leader)
		}
	})
	to := uint32(1) + c.Rand.Uint32N(node.MaxRequestedEpoch/2)
	c.raise(to)
	kill.Stop()
	c.grantedFrom("raised", to)
	if again := c.raise(to); again.Before != again.Epoch {
		c.Broken("raised twice: the second time it changed the epoch: %+v", again)
	}
	if killed {
		for i := range c.Size() {
			c.Restart(i)
		}
	}
	c.AllVote()
	c.Crash(c.Leader())
	c.grantedFrom("after-leader-change", to)
	for i := range c.Size() {
		c.Restart(i)
	}
	c.kept(h)
	if h.Token() != token {
		c.Broken("the holder has token %v, and had %v before", h.Token(), token)
	}
	l.end()
}

// An operator's raise holds for every later grant, and takes no lease from its holder.
func TestRaiseEpoch(t *testing.T) {
	least := history.Counts{Grants: 4, Renewals: 1, Releases: 2}
	t.Run("by Raft alone", func(t *testing.T) {
		explore(t, scenario{config: Config{Nodes: 3}, heavy: 5, least: least, run: raises})
	})
	t.Run("by an arbiter", func(t *testing.T) {
		explore(t, scenario{config: arbitrated(), heavy: 10, least: least, run: raises})
	})
}

// While the registers have authority an epoch is not raised, and it is said what to do.
func TestRaiseEpochNotInFallback(t *testing.T) {
	s := scenario{config: arbitrated(), run: func(c *Cluster) {
		h := c.keeper("keeper", "kept", 6*time.Second)
		c.raise(500)
		c.handOver("fallback")
		before := c.Root()
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		defer cancel()
		for i := range c.Size() {
			_, err := c.Node(i).RaiseEpoch(ctx, 700)
			if !errors.Is(err, leases.ErrUnavailable) || !strings.Contains(err.Error(), "coordd failover --to raft") {
				c.Broken("raised in a fallback: got %w, want it refused, and what to do", err)
			}
		}
		if root := c.Root(); root.Epoch != before.Epoch || root.Mode != authority.Fallback || root.RaftEpoch != 500 {
			c.Broken("got %s, epoch %d, raft epoch %d, want nothing changed", root.Mode, root.Epoch, root.RaftEpoch)
		}
		c.grantedFrom("in-fallback", 501)
		c.handOver("raft")
		c.raise(700)
		c.grantedFrom("raised", 700)
		c.kept(h)

		// Without the arbiter the register cannot be written, but what has begun is told.
		c.CutArbiter(0, 1, 2, 3)
		leader := c.Leader()
		if r, err := c.Node(leader).RaiseEpoch(ctx, 700); err != nil || r.Epoch != 700 || r.Before != 700 {
			c.Broken("raised to what has begun: got %+v, %w", r, err)
		}
		if _, err := c.Node(leader).RaiseEpoch(ctx, 701); !errors.Is(err, leases.ErrUnavailable) || !strings.Contains(err.Error(), "arbiter") {
			c.Broken("raised without the arbiter: got %w, want it refused", err)
		}
		c.MendArbiter()
		var raised int
		for _, change := range c.Root().History {
			if change.Reason == authority.Raised {
				raised++
			}
		}
		if raised != 2 {
			c.Broken("got %d raises in %+v, want 2", raised, c.Root().History)
		}
	}}
	c := s.play(t, 1, s.config.Rules)
	if err := c.Check(time.Minute); err != nil {
		t.Fatalf("%v\n%s", err, c.Schedule())
	}
}
