package nodetest

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/leases/table"
)

// unadopted is a cluster of three nodes that were given an arbiter, which its log has not
// adopted.
func unadopted() Config {
	cfg := arbitrated()
	cfg.Nodes, cfg.Unadopted = 3, true
	return cfg
}

// progress is how far an adoption has come.
type progress struct {
	adopt   bool            // Adopt is on the disks of a majority
	governs bool            // the leader knows that it is committed
	root    arbiter.Version // how often the root register was written
	bump    bool            // Bump is on the disks of a majority
	epoch   uint32          // of the leader's table
}

// progress is that of an adoption by that leader.
func (c *Cluster) progress(leader int) progress {
	c.t.Helper()
	reg, err := c.arbiter.Load(c.t.Context(), authority.RootKey("coordd"))
	if err != nil {
		c.t.Fatal(err)
	}
	s := c.Node(leader).Status()
	return progress{adopt: c.onDisks(table.KindAdopt), governs: s.Authority != nil, root: reg.Version, bump: c.onDisks(table.KindBump), epoch: s.Epoch}
}

// onDisks reports whether a majority has an op of that kind in its log.
func (c *Cluster) onDisks(kind table.Kind) bool {
	count := 0
	for _, m := range c.members {
		if m.disk.journal.has(kind) {
			count++
		}
	}
	return count > len(c.members)/2
}

// has reports whether an entry has an op of that kind.
func (j *journal) has(kind table.Kind) bool {
	j.mu.Lock()
	defer j.mu.Unlock()
	for _, l := range j.entries {
		e, err := fsm.DecodeEntry(l.Data) // which fails for entries of Raft's own
		for _, op := range e.Ops {
			if err == nil && op.Kind == kind {
				return true
			}
		}
	}
	return false
}

// adoptionDeath is a step of an adoption at which its leader is killed.
type adoptionDeath struct {
	name    string
	at      progress // then
	creates bool     // the root register is that leader's in the end
	// hold keeps the leader from getting beyond the step, and returns how to tell that it is
	// there.
	hold func(c *Cluster, leader int) (reached func() bool)
}

var adoptionDeaths = []adoptionDeath{
	{
		name: "before Adopt is proposed", at: progress{epoch: 1},
		hold: (*Cluster).holdAdopt,
	},
	{
		name: "Adopt is in the log, which the leader does not know", at: progress{adopt: true, epoch: 1},
		hold: func(c *Cluster, leader int) func() bool {
			return c.unheard(leader, table.KindAdopt, c.holdAdopt(leader))
		},
	},
	{
		name: "before the root register is created", at: progress{adopt: true, governs: true, epoch: 1},
		hold: func(c *Cluster, leader int) func() bool { return c.holdRoot(leader, creation, faulty.LostRequest) },
	},
	{
		name: "it will be created late, just before the next leader's attempt", at: progress{adopt: true, governs: true, epoch: 1}, creates: true,
		hold: func(c *Cluster, leader int) func() bool {
			reached := c.holdRoot(leader, creation, faulty.Late)
			for i := range c.Size() {
				if i != leader {
					c.Way(i).SetPlan(func(call faulty.Call) (f faulty.Fault) {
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
		name: "it is created, which the leader does not know", at: progress{adopt: true, governs: true, root: 1, epoch: 1}, creates: true,
		hold: func(c *Cluster, leader int) func() bool { return c.holdRoot(leader, creation, faulty.LostResponse) },
	},
	{
		name: "before Bump is proposed", at: progress{adopt: true, governs: true, root: 1, epoch: 1}, creates: true,
		hold: (*Cluster).holdBump,
	},
	{
		name: "Bump is in the log, which the leader does not know", at: progress{adopt: true, governs: true, root: 1, bump: true, epoch: 1}, creates: true,
		hold: func(c *Cluster, leader int) func() bool {
			return c.unheard(leader, table.KindBump, c.holdBump(leader))
		},
	},
	{
		name: "before the first window is written", at: progress{adopt: true, governs: true, root: 1, bump: true, epoch: 2}, creates: true,
		hold: func(c *Cluster, leader int) func() bool { return c.holdRoot(leader, update, faulty.LostRequest) },
	},
	{
		name: "the first window is written, which the leader does not know", at: progress{adopt: true, governs: true, root: 2, bump: true, epoch: 2}, creates: true,
		hold: func(c *Cluster, leader int) func() bool { return c.holdRoot(leader, update, faulty.LostResponse) },
	},
}

// creation and update are the writes of the root register.
func creation(call faulty.Call) bool { return rootSwap(call) && call.From == 0 }
func update(call faulty.Call) bool   { return rootSwap(call) && call.From > 0 }

func rootSwap(call faulty.Call) bool {
	return call.Swap && call.Key == authority.RootKey("coordd")
}

// holdRoot holds the first such write of a node for as long as the node waits, on its way
// back: what has become of it by then is the fault's.
func (c *Cluster) holdRoot(node int, which func(faulty.Call) bool, kind faulty.Kind) (reached func() bool) {
	var held atomic.Bool
	c.Way(node).SetPlan(func(call faulty.Call) faulty.Fault {
		if !which(call) || held.Load() {
			return faulty.Fault{}
		}
		return faulty.Fault{Kind: kind, After: func(ctx context.Context) {
			held.Store(true)
			<-ctx.Done()
		}}
	})
	return held.Load
}

// holdAdopt holds what the leader proposes: all that comes before takes far less time than
// it waits for here.
func (c *Cluster) holdAdopt(leader int) (reached func() bool) {
	c.HoldProposals(leader)
	from := c.True.Now()
	return func() bool { return c.True.Now().Sub(from) > 100*time.Millisecond }
}

// holdBump holds what the leader proposes once it has created the root register.
func (c *Cluster) holdBump(leader int) (reached func() bool) {
	c.Way(leader).SetPlan(func(call faulty.Call) (f faulty.Fault) {
		if creation(call) {
			f.After = func(context.Context) { c.HoldProposals(leader) }
		}
		return f
	})
	return func() bool {
		a := c.Node(leader).Status().Authority
		return a != nil && a.Sequence == 1
	}
}

// unheard lets go what is held, once that is reached, and has the leader hear late that the
// others have it.
func (c *Cluster) unheard(leader int, kind table.Kind, held func() bool) (reached func() bool) {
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
func (d adoptionDeath) kill(c *Cluster) (leader int) {
	c.t.Helper()
	leader = c.Leader()
	reached := d.hold(c, leader)
	ctx, cancel := context.WithCancel(context.Background())
	said := make(chan error, 1)
	go func() {
		_, err := c.Node(leader).Adopt(ctx, c.cfg.Arbiter.Shards)
		said <- err
	}()
	c.eventually("the adoption has come to the step: "+d.name, func() bool { return len(said) > 0 || reached() })
	if len(said) > 0 {
		c.Broken("the adoption has not come to the step %q, it was over before", d.name)
	} else if s, at := c.Node(leader).Status(), c.progress(leader); at != d.at || s.Leader != s.Node {
		c.Broken("%s is to be killed %s: got %+v, %s leads, want %+v", s.Node, d.name, at, s.Leader, d.at)
	}
	c.Crash(leader)
	cancel()
	c.Note("%s was killed %s; it says: %v", c.Host(leader), d.name, <-said)
	c.Net.DelayAll(c.cfg.Delay, c.cfg.Jitter)
	return leader
}

// run kills the leader of an adoption at the step. It is finished all the same: by the
// operator's repeat where nothing was in the log, else by the next leader alone.
func (d adoptionDeath) run(c *Cluster) {
	var held []*Hold
	for i := range 4 {
		held = append(held, c.keeper(fmt.Sprintf("keeper%d", i), fmt.Sprintf("kept%d", i), time.Duration(8+i)*time.Second))
	}
	l := startLoad(c, 4, 2, 2*time.Second)
	time.Sleep(2 * time.Second) // until every voter has come to report that it reaches the arbiter
	killed := d.kill(c)
	if !d.at.adopt {
		c.Leader() // another one
		c.Restart(killed)
		c.adopt()
	}
	c.finished(killed, d.creates)
	c.keptTokens(held)
	c.Restart(killed)
	c.AllVote()
	c.MendArbiter()
	c.grantedFrom("adopted", 2)
	throughTakeover(c, held)
	l.end()
	c.sameTables()
	for _, h := range held {
		h.Release(context.Background())
	}
}

// finished waits until a leader serves by the arbiter, which was adopted once.
func (c *Cluster) finished(killed int, creates bool) {
	c.t.Helper()
	c.eventually("a leader serves by the arbiter", func() bool {
		i, ok := c.Serving()
		if !ok {
			return false
		}
		s := c.Node(i).Status()
		return s.Authority != nil && s.Authority.WindowRemaining > 0 && s.Epoch == 2 && c.Root().Owner.Node == s.Node
	})
	root := c.Mode(authority.Raft)
	if h := root.History; root.Epoch != 2 || len(h) != 1 || h[0].Reason != authority.Adopted || (h[0].Node == c.Host(killed)) != creates {
		c.Broken("got %s, epoch %d, history %+v, want one adoption in epoch 2, by the killed %s: %v", root.Mode, root.Epoch, h, c.Host(killed), creates)
	}
}

// keptTokens breaks a promise if a lease has been lost, or is under another token.
func (c *Cluster) keptTokens(held []*Hold) {
	c.t.Helper()
	k := c.Client("reader", ClientConfig{})
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	defer k.Close(ctx)
	for _, h := range held {
		c.kept(h)
		c.eventually("the token of "+h.Name()+" is known", func() bool {
			s, err := k.Get(ctx, h.Name())
			if err == nil && (!s.Held || s.Token != h.Token()) {
				c.Broken("%s: got %+v, want it held under token %v", h.Name(), s, h.Token())
			}
			return err == nil
		})
	}
}

// throughTakeover takes leases through a takeover and a failback of an adopted cluster.
func throughTakeover(c *Cluster, held []*Hold) {
	time.Sleep(4 * time.Second) // until all are renewed: leaders have died just now
	c.Crash(c.Leader())
	c.Crash(c.Leader())
	c.Mode(authority.Fallback)
	c.grantable("in-fallback")
	c.keptTokens(held)
	for i := range c.Size() {
		c.Restart(i)
	}
	c.Mode(authority.Raft)
	c.grantable("at-the-end")
	c.keptTokens(held)
}

// A running cluster gets an arbiter, under load, and its leader is killed at each step.
func TestAdoptionKilledAtEachStep(t *testing.T) {
	for _, d := range adoptionDeaths {
		t.Run(d.name, func(t *testing.T) {
			explore(t, scenario{config: unadopted(), heavy: 25, run: d.run, least: history.Counts{Grants: 8, Renewals: 20, Releases: 4}})
		})
	}
}
