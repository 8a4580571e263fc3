package nodetest

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
)

// The leader and its followers write at the same time. A write is one bbolt commit, or two syncs.
func TestAcquireWaitsForOneDiskWrite(t *testing.T) {
	const write = 100 * time.Millisecond
	for name, delay := range map[string]time.Duration{"nearby": 100 * time.Microsecond, "pipelined": 5 * time.Millisecond} {
		t.Run(name, func(t *testing.T) {
			cfg := Config{LogWrite: write, Delay: delay, Jitter: time.Microsecond}
			explore(t, scenario{config: cfg, cost: 3, run: func(c *Cluster) {
				k := c.Client("client", ClientConfig{Nodes: []int{c.Leader()}})
				c.wantTryAcquire(k, "connect", nil)
				for i := range 5 {
					began := time.Now()
					c.wantTryAcquire(k, fmt.Sprint("job-", i), nil)
					if took := time.Since(began); took < write || took > write*3/2 {
						c.Violationf("an acquire took %v, want one write of %v and the round trips", took, write)
					}
				}
			}})
		})
	}
}

// Two of four voters store a grant, while the leader's write is lost in a crash. The survey then
// reads the logs of the leader and the fourth voter.
func lostLeaderWrite() scenario {
	cfg := arbiterConfig()
	cfg.Disks = true
	return scenario{config: cfg, cost: 3, run: func(c *Cluster) {
		c.waitVoterRecord(4)
		leader := c.Leader()
		holder := c.Client("holder", ClientConfig{Nodes: []int{leader}})
		c.wantTryAcquire(holder, "connect", nil)
		c.Cut(c.Host(leader), c.Host((leader+1)%4))
		c.StallDisk(leader)
		ctx, cancel := context.WithTimeout(context.Background(), 100*time.Millisecond)
		defer cancel()
		var want error
		if _, err := holder.TryAcquire(ctx, "x", client.WithTTL(time.Minute)); err == nil {
			want = leases.ErrHeld
		}
		c.Partition([]string{"holder"}, c.nodes(0, 1, 2, 3))
		for _, i := range []int{leader, (leader + 2) % 4, (leader + 3) % 4} {
			c.Crash(i)
		}
		c.Heal(c.Host(leader), c.Host((leader+1)%4))
		c.Restart(leader)
		c.WaitMode(authority.Fallback)
		c.eventually("the grace period has ended", func() bool { return c.Root().GraceDone })
		time.Sleep(time.Second) // until the nodes have read that
		c.wantTryAcquire(c.Client("other", ClientConfig{Nodes: []int{leader}}), "x", want)
	}}
}

func TestSurveyIsSafeAfterLostLeaderWrite(t *testing.T) { explore(t, lostLeaderWrite()) }
func TestSurveyNeedsLeaderStored(t *testing.T) {
	requireViolation(t, lostLeaderWrite(), rules.LeaderStored, 0)
}
