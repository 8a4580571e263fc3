package nodetest

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/internal/health"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/registers"
	"github.com/coordd/coordd/internal/testing/backuptest"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock/peers"
)

func TestRecoveryAfterRootIsDeleted(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	for name, disks := range map[string]bool{"all memory lost": false, "with disks": true} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				cfg := arbiterConfig()
				cfg.Disks = disks
				c := New(t, cfg)
				lost, saved := c.mustAcquire("loser", "lost", time.Second), c.Root()
				c.arbiter.Delete(authority.RootKey)
				time.Sleep(time.Second)
				for i := range c.Size() {
					c.Crash(i)
					c.Start(i)
				}
				time.Sleep(3 * time.Second)
				for i := range c.Size() {
					if s := c.Node(i).Status(); s.Serving ||
						!strings.Contains(fmt.Sprint(s.Authority.Err), "coordd arbiter recover") {
						t.Errorf("%s: serving = %v, error %v; want it to wait for a recovery",
							s.Node, s.Serving, s.Authority.Err)
					}
				}
				c.recoverArbiter(saved)
				if next := c.mustAcquire("next", "lost", 3*time.Second); next.Token() <= lost.Token() {
					t.Errorf("got token %v after %v", next.Token(), lost.Token())
				}
				c.WaitMode(authority.Raft)
				c.WaitVoters()
			})
		})
	}
}

// A script initializes the wiped table again, which changes nothing: the arbiter is down.
func TestJobsOutlastAnEmptyTable(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	explore(t, scenario{config: TwoSites(), cost: 10, oneStore: true, run: func(c *Cluster) {
		jobs := slices.Concat(c.startJobs("a", 2), c.startJobs("b", 2))
		time.Sleep(c.between(5*time.Second, 10*time.Second))
		backuptest.Backup{}.Restore(c.arbiter, "")
		if c.cfg.Seed%2 == 0 {
			c.initArbiter()
		}
		time.Sleep(2 * leases.DefaultTTL)
		_, other := c.LeaderSite()
		c.startSiteLoad(other).grant(time.Second)
		if v := c.verdict(); v.Health != health.Degraded ||
			!strings.Contains(v.Problems[0].NextStep, "coordd arbiter recover") {
			c.Violationf("got %v, want a degraded cluster that needs a recovery", v)
		}
		leader := c.Leader()
		if c.transferLeadership(leader, "") == nil {
			c.Violationf("leadership was transferred without the root register")
		}
		c.Pause(leader)
		time.Sleep(3 * time.Second)
		c.Resume(leader)
		time.Sleep(leases.DefaultTTL)
		c.t.Logf("job headroom %v", c.CheckJobs(jobs...))
	}})
}

// The watermark is lost with the table, and only the lost site has the latest save.
func TestEmptyTableRestoresNoStaleCheckpoint(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	once(t, withArbiter(twoByTwo()), func(c *Cluster) {
		c.waitSynced()
		c.expectJob("first", "", nil, saves("old"))
		c.PartitionSite("aws")
		c.WaitMode(authority.Fallback)
		time.Sleep(leases.DefaultTTL)
		h := c.acquireJob("second", 3*time.Second)
		c.expect("save at one site", c.writer(1).put(0, h.Token(), "new", peers.Auto, 5*time.Second), nil)
		c.KillSite("aws")
		c.WaitMode(authority.Raft)
		time.Sleep(leases.DefaultTTL)
		saved := c.Root()
		backuptest.Backup{}.Restore(c.arbiter, "")
		for _, when := range []string{"before", "after"} {
			if got, err := c.get(2, true, 5*time.Second); err == nil && got.Complete {
				c.Violationf("%s a recovery: got a complete read of %+v", when, got.View.Winner)
			}
			c.recoverArbiter(saved)
			c.WaitMode(authority.Raft)
		}
	})
}

// recoverArbiter stops the nodes, recovers the arbiter, starts them, and waits for the takeover that follows.
func (c *Cluster) recoverArbiter(saved authority.Root) {
	var stopped []int
	for i := range c.Size() {
		if c.Node(i) != nil {
			c.Crash(i)
			stopped = append(stopped, i)
		}
	}
	r := registers.Recovery{Copies: []arbiter.Register{{Data: saved.Encode()}, {Data: c.peek(authority.RootKey)}}}
	ctx, s := c.t.Context(), replicated.New(c.arbiterID, c.Replicas(""), nil)
	defer s.Close()
	_, err := r.Plan(time.Now())
	err = cmp.Or(err, replicated.Recover(ctx, c.Replicas(""), replicated.Options{ID: c.arbiterID}), r.Apply(ctx, s))
	if err != nil {
		c.t.Fatal(err)
	}
	for _, i := range stopped {
		c.Start(i)
	}
	c.WaitMode(authority.Fallback)
}

func TestLostShardDoesNotEndLeasesInOtherShards(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	bubble.Test(t, func(t *testing.T) {
		c := New(t, arbiterConfig())
		kept := c.mustAcquire("keeper", "kept", 10*time.Second)
		time.Sleep(3 * time.Second)
		root := c.Root()
		other := (root.Params.Shards.Of("kept") + 1) % root.Params.Shards.Count
		c.arbiter.Delete(authority.ShardKey(other))
		c.Partition([]string{c.Host(0), c.Host(1)}, []string{c.Host(2), c.Host(3)})
		c.WaitMode(authority.Fallback)
		c.HealAll()
		time.Sleep(root.Grace() + 15*time.Second)
		if mode, err := c.Root().Mode, kept.Err(); mode != authority.Fallback || err != nil {
			t.Errorf("got mode %s and lease error %v, want fallback mode and a held lease", mode, err)
		}
	})
}
