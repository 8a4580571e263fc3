package nodetest

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
)

// defaults holds the polling intervals and timeouts of a member with the default settings.
var defaults = timing.NewDurations(authority.DefaultLease, timing.DefaultElectionTimeout)

// grantBound is the longest time from the loss of a site until a free name is granted.
const grantBound = 10 * time.Second

// siteLoss loses one site of a cluster that has the default settings.
type siteLoss struct {
	leader  bool // lose the leader's site
	silent  bool // drop its traffic instead of killing its nodes
	longTTL bool // raise the TTL ceiling to its maximum first
}

func TestJobsSurviveSiteLoss(t *testing.T) {
	for name, s := range map[string]siteLoss{
		"leader killed":                     {leader: true},
		"followers cut off":                 {silent: true},
		"followers killed after a long TTL": {longTTL: true},
		"leader cut off after a long TTL":   {leader: true, silent: true, longTTL: true},
	} {
		t.Run(name, func(t *testing.T) {
			if !s.leader || !s.silent {
				large(t)
				race.SkipSlow(t)
			}
			explore(t, scenario{config: TwoSites(), run: s.run, cost: 3})
		})
	}
}

func (s siteLoss) run(c *Cluster) {
	lost, other := c.LeaderSite()
	if !s.leader {
		lost, other = other, lost
	}
	survivor := func() ClientConfig { return ClientConfig{Site: other, Nodes: c.Rand.Perm(c.Size())} }
	time.Sleep(c.between(defaults.OutageTimeout, 2*defaults.OutageTimeout))
	if s.longTTL {
		c.mustAcquire("long", "long", leases.MaxTTL).Release(context.Background())
	}
	c.StartJob("stranded", ClientConfig{Site: lost, Nodes: c.NodesAt(lost)})
	standby := c.timeGrant(c.Client("standby", survivor()), "stranded", 0)

	// The fault finds the jobs at every phase of the renewal interval.
	jobs := make([]*Job, 16)
	for i := range jobs {
		next := time.After(timing.RenewInterval(leases.DefaultTTL) / time.Duration(len(jobs)))
		jobs[i] = c.StartJob(fmt.Sprint("job", i), survivor())
		<-next
	}
	var newcomers []<-chan time.Time
	for i := range 8 {
		name := fmt.Sprint("free", i)
		newcomers = append(newcomers,
			c.timeGrant(c.Client(name, survivor()), name, time.Duration(i+1)*defaults.OutageTimeout/8))
	}

	fault := time.Now()
	for _, i := range c.NodesAt(other) { // the holder is lost with its site
		c.Cut("stranded", c.Host(i))
	}
	if s.silent {
		c.IsolateSite(lost)
	} else {
		c.KillSite(lost)
	}
	c.WaitMode(authority.Fallback)
	takeover := time.Since(fault)
	var free time.Duration
	for _, granted := range newcomers {
		free = max(free, (<-granted).Sub(fault))
	}
	if free > grantBound {
		c.Violationf("a free name was granted after %v, want at most %v", free, grantBound)
	}
	held := (<-standby).Sub(fault)
	if want := takeover + leases.DefaultTTL + 2*time.Second; held > want {
		c.Violationf("the name held at the lost site was granted after %v, want at most %v", held, want)
	}
	c.WaitMode(authority.Raft) // the survivors rebootstrap
	time.Sleep(leases.DefaultTTL)
	c.t.Logf("takeover %v, free names %v, held name %v, headroom %v", takeover, free, held, c.CheckJobs(jobs...))
}

// timeGrant starts to wait for a lease after a delay. The channel receives the time of the grant.
func (c *Cluster) timeGrant(k *Client, name string, delay time.Duration) <-chan time.Time {
	granted := make(chan time.Time, 1)
	go func() {
		time.Sleep(delay)
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		// The longest TTL that fallback mode always grants, unless the name is delegated.
		ttl := authority.DefaultCeiling
		if leases.DomainOf(name) != "" {
			ttl = leases.DefaultTTL
		}
		if _, err := k.Acquire(ctx, name, client.WithTTL(ttl)); err != nil {
			c.Violationf("%w", err)
		}
		granted <- time.Now()
	}()
	return granted
}

func TestSlowArbiterCallsCauseNoTakeover(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	explore(t, scenario{config: TwoSites(), cost: 10, run: func(c *Cluster) {
		var mu sync.Mutex // guards random
		random := rand.New(rand.NewPCG(c.Rand.Uint64(), 0))
		slow := faulty.Delay(c.True, 500*time.Millisecond)
		faults := [10]faulty.Fault{{Before: slow}, {After: slow}}
		for i := range c.Size() {
			c.ArbiterLink(i).SetPlan(func(faulty.Call) faulty.Fault {
				mu.Lock()
				defer mu.Unlock()
				return faults[random.IntN(len(faults))]
			})
		}
		jobs := []*Job{c.StartJob("a", ClientConfig{Site: "a"}), c.StartJob("b", ClientConfig{Site: "b"})}
		epoch := c.Root().Epoch
		// A session ends when the window closes, however briefly.
		session, err := c.Node(c.Leader()).Open(context.Background(), leases.NewID(), "", func(leases.Event) {})
		if err != nil {
			c.t.Fatal(err)
		}
		defer session.Close()
		select {
		case <-session.Done():
			c.Violationf("the leader stopped serving: %w", session.Err())
		case <-time.After(10 * time.Minute):
		}
		if root := c.Root(); root.Epoch != epoch {
			c.Violationf("authority moved: %+v", root.History)
		}
		c.CheckJobs(jobs...)
	}})
}
