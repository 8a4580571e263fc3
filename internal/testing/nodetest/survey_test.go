package nodetest

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
)

// fullGraceConfig is like arbiterConfig, but no survey ends the grace period early.
func fullGraceConfig() Config {
	cfg := arbiterConfig()
	cfg.Rules = rules.Without(rules.Survey)
	return cfg
}

func (c *Cluster) waitVoterRecord(voters int) {
	c.t.Helper()
	c.eventually("the voters are on record", func() bool { return len(c.Root().Voters) == voters })
}

// abandon acquires a lease and cuts its holder off, so that only a survey can find it.
func (c *Cluster) abandon(lease string, ttl time.Duration) {
	c.mustAcquire("holder-of-"+lease, lease, ttl)
	c.Partition([]string{"holder-of-" + lease}, c.nodes(0, 1, 2, 3))
}

// wantTryAcquire records a violation unless TryAcquire returns an error that matches want.
func (c *Cluster) wantTryAcquire(k *Client, lease string, want error) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	if _, err := k.TryAcquire(ctx, lease, client.WithTTL(2*time.Second)); !errors.Is(err, want) {
		c.Violationf("acquire %s: got %v, want %v", lease, err, want)
	}
}

// At the default timings, a long TTL delays neither free names nor the names of the lost site.
func TestSurveyEndsGracePeriodAfterSiteLoss(t *testing.T) {
	for _, leaders := range []bool{true, false} {
		t.Run(fmt.Sprint("leader lost ", leaders), func(t *testing.T) {
			explore(t, scenario{config: TwoSites(), cost: 20, run: func(c *Cluster) {
				c.waitVoterRecord(4)
				lost, surviving := c.LeaderSite()
				if !leaders {
					lost, surviving = surviving, lost
				}
				c.abandon("long", 5*time.Minute)
				c.abandon("short", leases.DefaultTTL)
				c.IsolateSite(lost)
				began := time.Now()
				c.WaitMode(authority.Fallback)
				takeover := time.Now()
				c.eventually("the grace period has ended", func() bool { return c.Root().GraceDone })
				c.t.Logf("takeover after %v, end of the grace period after %v", takeover.Sub(began), time.Since(began))

				time.Sleep(time.Until(began.Add(8 * time.Second)))
				var k *Client
				for _, i := range c.NodesAt(surviving) {
					k = c.Client(fmt.Sprint("at-", i), ClientConfig{Nodes: []int{i}, Site: surviving})
					c.wantTryAcquire(k, fmt.Sprint("free-", i), nil)
				}
				time.Sleep(time.Until(takeover.Add(leases.DefaultTTL + time.Second)))
				c.wantTryAcquire(k, "short", nil)
				c.wantTryAcquire(k, "long", leases.ErrHeld)
			}})
		})
	}
}

// Restarted voters have applied nothing after their snapshots. A wiped one does not count, so the
// survey keeps waiting.
func TestSurveyCountsOnlyVotersThatKeptTheirLogs(t *testing.T) {
	cfg := arbiterConfig()
	cfg.Disks, cfg.SnapshotEvery = true, 4
	explore(t, scenario{config: cfg, cost: 10, run: func(c *Cluster) {
		c.waitVoterRecord(4)
		c.abandon("old", time.Minute)
		for i := range 5 {
			c.waitGrantable(fmt.Sprint("filler-", i))
		}
		time.Sleep(2 * time.Second) // for snapshots
		c.abandon("new", time.Minute)
		for i := range c.Size() {
			c.Crash(i)
		}
		c.Wipe(1)
		c.Restart(0)
		c.Restart(1)
		c.WaitMode(authority.Fallback)
		time.Sleep(3 * time.Second)
		if c.Root().GraceDone {
			c.Violationf("the grace period ended with one log of four")
		}
		c.Restart(2)
		time.Sleep(3 * time.Second)
		k := c.Client("other", ClientConfig{Nodes: []int{0}})
		c.wantTryAcquire(k, "free", nil)
		c.wantTryAcquire(k, "old", leases.ErrHeld)
		c.wantTryAcquire(k, "new", leases.ErrHeld)
	}})
}

// The leader logs the grant just after it loses its quorum, so only the survey can deliver it.
func TestRetryGetsUncommittedGrantFromSurvey(t *testing.T) {
	explore(t, scenario{config: arbiterConfig(), run: func(c *Cluster) {
		c.waitVoterRecord(4)
		c.abandon("long", time.Minute)
		leader, epoch := c.Leader(), c.Root().Epoch
		c.Crash((leader + 1) % 4)
		c.Crash((leader + 2) % 4)
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		h, err := c.Client("late", ClientConfig{Nodes: []int{leader}}).Acquire(ctx, "x", client.WithTTL(time.Minute))
		if err != nil {
			c.Violationf("acquire: %w", err)
		} else if h.Token().Epoch() != epoch {
			c.Violationf("got token %v, want the one proposed in epoch %d", h.Token(), epoch)
		}
	}})
}

func TestAnotherMemberFinishesStalledSurvey(t *testing.T) {
	explore(t, scenario{config: arbiterConfig(), cost: 10, run: func(c *Cluster) {
		c.waitVoterRecord(4)
		c.abandon("long", time.Minute)
		for i := range c.Size() { // the node that takes over cannot write one shard
			c.ArbiterLink(i).SetPlan(func(call faulty.Call) faulty.Fault {
				if strings.HasSuffix(call.Key, "shard/0002") && c.Root().Owner.Node == c.Host(i) {
					return faulty.Fault{Kind: faulty.LostRequest}
				}
				return faulty.Fault{}
			})
		}
		c.Crash(0)
		c.Crash(1)
		c.WaitMode(authority.Fallback)
		for _, want := range []bool{false, true} {
			time.Sleep(600 * time.Millisecond)
			if got := c.Root().GraceDone; got != want {
				c.Violationf("grace period ended: got %v, want %v", got, want)
			}
		}
	}})
}

func TestVoterChangeNeedsArbiterAndUpdatesRecord(t *testing.T) {
	explore(t, scenario{config: arbiterConfig(), cost: 10, run: func(c *Cluster) {
		c.waitVoterRecord(4)
		leader := c.Leader()
		dead := (leader + 1) % 4
		remove := func() error { return c.forwardRemove(leader, (leader+2)%4, c.Host(dead)) }
		c.Crash(dead)
		c.eventually("the dead voter is no takeover candidate", func() bool { return len(c.Root().Candidates) == 3 })
		c.CutArbiter(0, 1, 2, 3)
		if err := remove(); err == nil || !strings.Contains(err.Error(), "arbiter") {
			c.Violationf("removal without the arbiter: got %v", err)
		}
		c.waitGrantable("during-outage")
		c.HealArbiter()
		if err := remove(); err != nil {
			c.Violationf("removal: %w", err)
		}
		c.waitVoterRecord(3)
	}})
}
