package nodetest

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/table"
)

// unadopted returns three nodes that are configured with an arbiter but have not adopted it.
func unadopted() Config {
	cfg := arbiterConfig()
	cfg.Nodes, cfg.Unadopted = 3, true
	return cfg
}

// progress describes the state of an adoption.
type progress struct {
	adopt   bool            // a majority has stored the Adopt op
	applied bool            // the leader has applied the Adopt op
	root    arbiter.Version // number of writes to the root register
	bump    bool            // a majority has stored the Bump op
	epoch   uint32          // epoch of the leader's table
}

func (c *Cluster) progress(leader int) progress {
	c.t.Helper()
	reg, err := c.arbiter.Load(c.t.Context(), authority.RootKey)
	if err != nil {
		c.t.Fatal(err)
	}
	s := c.Node(leader).Status()
	return progress{
		adopt: c.onDisks(table.KindAdopt), applied: s.Authority != nil, root: reg.Version - 1,
		bump: c.onDisks(table.KindBump), epoch: s.Epoch,
	}
}

// onDisks reports whether a majority of nodes has stored an op of the given kind.
func (c *Cluster) onDisks(kind table.Kind) bool {
	count := 0
	for _, m := range c.members {
		if m.disk.archive.has(kind) {
			count++
		}
	}
	return count > len(c.members)/2
}

func (a *logArchive) has(kind table.Kind) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, l := range a.entries {
		e, err := fsm.DecodeEntry(l.Data) // fails for Raft's internal entries
		for _, op := range e.Ops {
			if err == nil && op.Kind == kind {
				return true
			}
		}
	}
	return false
}

// adoptionCrash is a step of an adoption at which the leader is killed.
type adoptionCrash struct {
	name    string
	at      progress // expected state at the crash
	creates bool     // the killed leader's write creates the root register
	// hold blocks the leader at the step. reached reports whether it has got there.
	hold func(c *Cluster, leader int) (reached func() bool)
}

var adoptionCrashes = []adoptionCrash{
	{
		name: "before Adopt is proposed", at: progress{epoch: 1},
		hold: (*Cluster).holdAdopt,
	},
	{
		name: "Adopt is stored but not acknowledged", at: progress{adopt: true, epoch: 1},
		hold: func(c *Cluster, leader int) func() bool {
			return c.delayAcks(leader, table.KindAdopt, c.holdAdopt(leader))
		},
	},
	{
		name: "before the root register is created", at: progress{adopt: true, applied: true, epoch: 1},
		hold: func(c *Cluster, leader int) func() bool { return c.holdRoot(leader, creation, faulty.LostRequest) },
	},
	{
		name: "creation is delayed until the next leader tries", at: progress{adopt: true, applied: true, epoch: 1},
		creates: true,
		hold: func(c *Cluster, leader int) func() bool {
			reached := c.holdRoot(leader, creation, faulty.Late)
			for i := range c.Size() {
				if i != leader {
					c.ArbiterLink(i).SetPlan(func(call faulty.Call) (f faulty.Fault) {
						if creation(call) {
							f.Before = func(context.Context) { c.releaseLate() }
						}
						return f
					})
				}
			}
			return reached
		},
	},
	{
		name: "the root register is created but not acknowledged",
		at:   progress{adopt: true, applied: true, root: 1, epoch: 1}, creates: true,
		hold: func(c *Cluster, leader int) func() bool { return c.holdRoot(leader, creation, faulty.LostResponse) },
	},
	{
		name: "before Bump is proposed", at: progress{adopt: true, applied: true, root: 1, epoch: 1}, creates: true,
		hold: (*Cluster).holdBump,
	},
	{
		name: "Bump is stored but not acknowledged", at: progress{
			adopt: true, applied: true, root: 1, bump: true, epoch: 1,
		}, creates: true,
		hold: func(c *Cluster, leader int) func() bool {
			return c.delayAcks(leader, table.KindBump, c.holdBump(leader))
		},
	},
	{
		name: "before the first window is written", at: progress{
			adopt: true, applied: true, root: 1, bump: true, epoch: 2,
		}, creates: true,
		hold: func(c *Cluster, leader int) func() bool { return c.holdRoot(leader, update, faulty.LostRequest) },
	},
	{
		name: "the first window is written but not acknowledged",
		at:   progress{adopt: true, applied: true, root: 2, bump: true, epoch: 2}, creates: true,
		hold: func(c *Cluster, leader int) func() bool { return c.holdRoot(leader, update, faulty.LostResponse) },
	},
}

// creation and update classify writes of the root register.
func creation(call faulty.Call) bool { return rootSwap(call) && call.From == 1 }
func update(call faulty.Call) bool   { return rootSwap(call) && call.From > 1 }

func rootSwap(call faulty.Call) bool {
	return call.Swap && call.Key == authority.RootKey
}

// holdRoot injects a fault into the node's first matching write and its repeats, and blocks them until they time out.
func (c *Cluster) holdRoot(node int, match func(faulty.Call) bool, kind faulty.Kind) (reached func() bool) {
	var held atomic.Pointer[arbiter.Nonce]
	c.ArbiterLink(node).SetPlan(func(call faulty.Call) faulty.Fault {
		if nonce := held.Load(); !match(call) || nonce != nil && *nonce != call.Write.Nonce {
			return faulty.Fault{}
		}
		return faulty.Fault{Kind: kind, After: func(ctx context.Context) {
			held.Store(&call.Write.Nonce)
			<-ctx.Done()
		}}
	})
	return func() bool { return held.Load() != nil }
}

// holdAdopt blocks the leader's proposals. The earlier steps take much less than 100ms.
func (c *Cluster) holdAdopt(leader int) (reached func() bool) {
	c.HoldProposals(leader)
	from := c.True.Now()
	return func() bool { return c.True.Now().Sub(from) > 100*time.Millisecond }
}

// holdBump blocks the leader's proposals once it has created the root register.
func (c *Cluster) holdBump(leader int) (reached func() bool) {
	c.ArbiterLink(leader).SetPlan(func(call faulty.Call) (f faulty.Fault) {
		if creation(call) {
			f.After = func(context.Context) { c.HoldProposals(leader) }
		}
		return f
	})
	return func() bool {
		a := c.Node(leader).Status().Authority
		return a != nil && a.Sequence == 2
	}
}

// delayAcks releases the blocked proposal once held returns true, and delays its acknowledgments.
func (c *Cluster) delayAcks(leader int, kind table.Kind, held func() bool) (reached func() bool) {
	released := false
	return func() bool {
		if !released && held() {
			released = true
			for _, other := range c.others(leader) {
				c.Net.Delay(other, c.Host(leader), 100*time.Millisecond, 0)
			}
			c.ReleaseProposals(leader)
		}
		return c.onDisks(kind)
	}
}

// kill begins an adoption and kills its leader at the step.
func (d adoptionCrash) kill(c *Cluster) (leader int) {
	c.t.Helper()
	leader = c.Leader()
	reached := d.hold(c, leader)
	ctx, cancel := context.WithCancel(context.Background())
	result := make(chan error, 1)
	go func() {
		_, err := c.Node(leader).Adopt(ctx)
		result <- err
	}()
	c.eventually("the adoption reaches step: "+d.name, func() bool { return len(result) > 0 || reached() })
	if len(result) > 0 {
		c.Violationf("adoption finished before step %q", d.name)
	} else if s, at := c.Node(leader).Status(), c.progress(leader); at != d.at || s.Leader != s.Node {
		c.Violationf("killing %s at step %q: got %+v with leader %s, want %+v", s.Node, d.name, at, s.Leader, d.at)
	}
	c.Crash(leader)
	cancel()
	c.Logf("killed %s at step %q; Adopt returned %v", c.Host(leader), d.name, <-result)
	c.Net.DelayAll(c.cfg.Delay, c.cfg.Jitter)
	return leader
}

// run kills the leader at the step and checks that the adoption still completes. The operator must
// retry if nothing reached the log. Otherwise the next leader finishes it.
func (d adoptionCrash) run(c *Cluster) {
	var held []*Hold
	for i := range 4 {
		held = append(held,
			c.mustAcquire(fmt.Sprintf("keeper%d", i), fmt.Sprintf("kept%d", i), time.Duration(8+i)*time.Second))
	}
	l := startLoad(c, 4, 2, 2*time.Second)
	time.Sleep(2 * time.Second) // let every voter report that it can reach the arbiter
	killed := d.kill(c)
	if !d.at.adopt {
		c.Leader() // wait for a new leader
		c.Restart(killed)
		c.adopt()
	}
	c.waitAdopted(killed, d.creates)
	c.checkTokens(held)
	c.Restart(killed)
	c.WaitVoters()
	c.HealArbiter()
	c.checkGrantEpoch("adopted", 2)
	throughTakeover(c, held)
	l.end()
	c.waitSameTables()
	for _, h := range held {
		h.Release(context.Background())
	}
}

// waitAdopted waits for an open window and checks that the arbiter was adopted exactly once.
func (c *Cluster) waitAdopted(killed int, creates bool) {
	c.t.Helper()
	c.eventually("a leader has an open window", func() bool {
		i, ok := c.Serving()
		if !ok {
			return false
		}
		s := c.Node(i).Status()
		return s.Authority != nil && s.Authority.WindowRemaining > 0 && s.Epoch == 2 && c.Root().Owner.Node == s.Node
	})
	root := c.WaitMode(authority.Raft)
	if h := root.History; root.Epoch != 2 || len(h) != 1 || h[0].Reason != authority.Adopted ||
		(h[0].Node == c.Host(killed)) != creates {
		c.Violationf("got %s, epoch %d, history %+v; want one adoption in epoch 2 (written by %s = %v)",
			root.Mode, root.Epoch, h, c.Host(killed), creates)
	}
}

// checkTokens checks that the cluster still has each lease with its original token.
func (c *Cluster) checkTokens(held []*Hold) {
	c.t.Helper()
	k := c.Client("reader", ClientConfig{})
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	defer k.Close(ctx)
	for _, h := range held {
		c.checkHeld(h)
		c.eventually("the token of "+h.Name()+" can be read", func() bool {
			s, err := k.Get(ctx, h.Name())
			if err == nil && (!s.Held || s.Token != h.Token()) {
				c.Violationf("%s: got %+v, want it held with token %v", h.Name(), s, h.Token())
			}
			return err == nil
		})
	}
}

// throughTakeover checks that the leases survive a takeover and a failback.
func throughTakeover(c *Cluster, held []*Hold) {
	time.Sleep(4 * time.Second) // let the holders renew after the last leader change
	c.Crash(c.Leader())
	c.Crash(c.Leader())
	c.WaitMode(authority.Fallback)
	c.waitGrantable("in-fallback")
	c.checkTokens(held)
	for i := range c.Size() {
		c.Restart(i)
	}
	c.WaitMode(authority.Raft)
	c.waitGrantable("at-the-end")
	c.checkTokens(held)
}

func TestAdoptionSurvivesLeaderCrashAtEachStep(t *testing.T) {
	large(t)
	for _, d := range adoptionCrashes {
		t.Run(d.name, func(t *testing.T) {
			explore(t, scenario{
				config: unadopted(), cost: 25, oneStore: true, run: d.run,
				minCounts: history.Counts{Grants: 8, Renewals: 20, Releases: 4},
			})
		})
	}
}
