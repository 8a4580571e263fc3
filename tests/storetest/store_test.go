package storetest

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/testing/nodetest"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
)

func TestConcurrentBootstrapFormsOneCluster(t *testing.T) {
	open := createTable(t)
	for round := range tier.Size(2, 20) {
		var starts sync.WaitGroup
		clusters := make([]*cluster, 5)
		for i := range clusters {
			clusters[i] = newCluster(t, fmt.Sprintf("bootstrap-%d-%d", round, i), 2, open)
		}
		for _, c := range clusters {
			for i := range c.nodes {
				starts.Go(func() { c.start(i) })
			}
		}
		starts.Wait()
		for _, c := range clusters {
			c.waitForVoters()
			one, two := c.nodes[0].Status(), c.nodes[1].Status()
			if one.Cluster != two.Cluster || one.Cluster.IsZero() || one.Cluster != c.root().Cluster {
				t.Fatalf("got clusters %v and %v, the arbiter has %v", one.Cluster, two.Cluster, c.root().Cluster)
			}
			if h := c.root().History; h[0].Reason != authority.Bootstrap || len(h) != 2 {
				t.Errorf("got history %+v, want a bootstrap and its import", h)
			}
			for i := range c.nodes {
				c.stop(i)
			}
		}
	}
}

// Each subtest loses the request or the response of one kind of arbiter call, once. A subtest waits
// for a real takeover, so only soak runs every kind. Package nodetest runs all in virtual time.
func TestLeaseSurvivesLostArbiterCalls(t *testing.T) {
	open := createTable(t)
	for _, kind := range []faulty.Kind{faulty.LostResponse, faulty.LostRequest}[:tier.Size(1, 2)] {
		for _, step := range tier.Size([]string{"takeover", "write shard"}, nodetest.Steps) {
			t.Run(fmt.Sprintf("%s/%v", step, kind), func(t *testing.T) {
				t.Parallel()
				dir := t.TempDir() // removed after the nodes stop
				c := newCluster(t, fmt.Sprintf("lost-%x-%d", step, kind), 2, open)
				c.keepVoters(dir)
				injected := c.injectOnce(func(call faulty.Call) faulty.Kind {
					if nodetest.Step(t.Context(), c.store, call) == step {
						return kind
					}
					return faulty.None
				})
				runTransitions(c)
				if !injected() {
					t.Error("the fault was never injected")
				}
			})
		}
	}
}

// runTransitions holds a lease through a takeover, a failback, a handover and a second failback.
// The voters never change, so a survey ends every grace period, even one that a stall causes.
func runTransitions(c *cluster) {
	c.t.Helper()
	c.startAll()
	c.eventually("all nodes are recorded as voters and takeover candidates", func() bool {
		root := c.root()
		return len(root.Voters) == len(c.nodes) && len(root.Candidates) == len(c.nodes)
	})
	session := leases.NewID()
	kept := c.acquire(session, "kept")
	verify := func(transition string) {
		c.t.Helper()
		c.acquire(session, "after-"+transition)
		c.renew(session, kept)
	}
	leader := c.leader()
	c.stop(leader)
	c.waitForMode(authority.Fallback)
	verify("takeover")
	c.start(leader)
	c.handOver(authority.Raft) // an automatic failback would first wait for a stable leader
	verify("failback")
	c.handOver(authority.Fallback)
	verify("handover")
	c.handOver(authority.Raft)
	verify("second-failback")
}

// handOver switches the mode as an operator would, retrying until it succeeds.
func (c *cluster) handOver(to authority.Mode) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), time.Minute)
	defer cancel()
	c.eventually("the mode is "+string(to), func() bool {
		if c.root().Mode == to {
			return true
		}
		for _, n := range c.nodes {
			if s := n.Status(); s.Serving && (s.Leader == s.Node || to == authority.Raft) {
				_, _ = n.Handover(ctx, string(to))
				break
			}
		}
		return c.root().Mode == to
	})
}
