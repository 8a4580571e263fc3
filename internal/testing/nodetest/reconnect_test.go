package nodetest

import (
	"context"
	"fmt"
	"net"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
)

// handshakeQueue models the CPU that all handshakes share. A handshake uses its share even if the
// client has given up.
type handshakeQueue struct {
	cost time.Duration

	mu     sync.Mutex // guards the fields below
	idleAt time.Time
	count  int
}

// add queues a handshake and returns when it will be done.
func (q *handshakeQueue) add() time.Time {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.count++
	q.idleAt = time.Now().Add(max(time.Until(q.idleAt), 0) + q.cost)
	return q.idleAt
}

func (q *handshakeQueue) total() int {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.count
}

type queuedNetwork struct {
	transport.Network
	queue *handshakeQueue
}

func (n queuedNetwork) Dial(ctx context.Context, addr string) (net.Conn, error) {
	conn, err := n.Network.Dial(ctx, addr)
	if err != nil {
		return nil, err
	}
	ready, cancel := context.WithDeadline(context.Background(), n.queue.add())
	return &queuedConn{conn, ready.Done(), cancel}, nil
}

// queuedConn receives nothing until its handshake is done.
type queuedConn struct {
	net.Conn
	ready  <-chan struct{}
	cancel func()
}

func (c *queuedConn) Read(p []byte) (int, error) {
	<-c.ready
	return c.Conn.Read(p)
}

func (c *queuedConn) Close() error {
	defer c.cancel()
	return c.Conn.Close()
}

// restartAll restarts every node in turn, beginning at the given offset from the leader.
func restartAll(offset int) func(*Cluster, string) {
	return func(c *Cluster, _ string) {
		first := c.Leader() + offset
		for i := range c.Size() {
			c.Stop((first + i) % c.Size())
			c.Restart((first + i) % c.Size())
			c.WaitVoters()
			time.Sleep(2 * timing.RenewInterval(leases.DefaultTTL))
		}
	}
}

// checkJobsRun is CheckJobs without the required headroom.
func (c *Cluster) checkJobsRun(jobs []*Job) time.Duration {
	least := leases.Forever
	for _, j := range jobs {
		if least = min(least, j.Headroom()); j.Err() != nil {
			c.Violationf("%w", j.Err())
		}
	}
	return least
}

// Raft's own backoff would by then leave the first follower without entries for 10 s.
func TestFollowerReplicatesAtOnceAfterALongOutage(t *testing.T) {
	explore(t, scenario{config: TwoSites(), cost: 10, oneStore: true, run: func(c *Cluster) {
		k, first, second := c.Client("k", ClientConfig{}), (c.Leader()+1)%c.Size(), (c.Leader()+2)%c.Size()
		c.Stop(first)
		c.hold(k, "before")
		time.Sleep(22 * time.Second)
		c.Restart(first)
		time.Sleep(time.Second)
		c.Stop(second)
		if _, err := k.Acquire(c.within(time.Second), "after"); err != nil {
			c.Violationf("%w", err)
		}
	}})
}

// One handshake for each client takes 6 s in all, as with 2,000 clients on two cores.
func TestJobsSurviveReconnectStorm(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	const clients, cost = 200, 30 * time.Millisecond
	for name, tc := range map[string]struct {
		fault func(c *Cluster, leaderSite string)
		limit int // new connections per client
	}{
		"leader crashes": {func(c *Cluster, _ string) { c.Crash(c.Leader()) }, 3},
		"site crashes":   {(*Cluster).KillSite, 3},
		"site is silent": {(*Cluster).IsolateSite, 3},
		// These include the standbys that are replaced between restarts. The clients that a member may
		// redirect are also a larger share of 200 than of 2,000.
		"rolling restart":                 {restartAll(1), 4},
		"rolling restart from the leader": {restartAll(0), 6},
	} {
		t.Run(name, func(t *testing.T) {
			explore(t, scenario{config: TwoSites(), cost: 10, oneStore: true, run: func(c *Cluster) {
				lost, other := c.LeaderSite()
				queue, addrs := &handshakeQueue{cost: cost}, c.Addrs()
				var jobs []*Job
				for i := range clients {
					first := i % len(addrs)
					jobs = append(jobs, c.StartJob(fmt.Sprint("job", i), ClientConfig{
						Addrs: slices.Concat(addrs[first:], addrs[:first]), Site: other,
						Network: func(n transport.Network) transport.Network { return queuedNetwork{n, queue} },
					}))
				}
				time.Sleep(70 * time.Second) // the unused connections close
				before := queue.total()
				tc.fault(c, lost)
				time.Sleep(leases.DefaultTTL)
				opened := queue.total() - before
				if opened > tc.limit*clients {
					c.Violationf("%d clients opened %d connections, want at most %d each", clients, opened, tc.limit)
				}
				// The handshakes may use the headroom that CheckJobs requires.
				c.t.Logf("%d new connections, least headroom %v", opened, c.checkJobsRun(jobs))
			}})
		})
	}
}

func TestTransfersToACrashedMemberDoNotBlockTheLeader(t *testing.T) {
	explore(t, scenario{config: TwoSites(), cost: 10, oneStore: true, run: func(c *Cluster) {
		k, leader := c.Client("k", ClientConfig{}), c.Leader()
		down := (leader + 1) % c.Size()
		c.hold(k, "first")
		c.Crash(down) // it counts as reachable for two more seconds
		c.hold(k, "second")
		for range 3 {
			_ = c.transferLeadership(leader, c.Host(down))
		}
		if _, err := k.Acquire(c.within(5*time.Second), "third"); err != nil {
			c.Violationf("%w", err)
		}
	}})
}
