package nodetest

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
)

func TestOneBalancerIsEnough(t *testing.T) {
	explore(t, scenario{cost: 3, run: func(c *Cluster) {
		addrs := c.balancer("", "job", "reader")
		job := c.StartJob("job", ClientConfig{Addrs: addrs})
		for name, call := range map[string]func(context.Context, *transport.Conn) error{
			"Get": func(ctx context.Context, conn *transport.Conn) error {
				_, err := conn.Get(ctx, "job")
				return err
			},
			"Watch": func(ctx context.Context, conn *transport.Conn) error {
				if err := conn.Watch(ctx, "", leases.Position{},
					func(leases.Batch) error { return io.EOF }); err != io.EOF {
					return err
				}
				return nil
			},
			"Status": func(ctx context.Context, conn *transport.Conn) error {
				r, err := conn.Status(ctx, "")
				if err == nil && !r.GetCluster().GetServing() {
					return errors.New("got a follower's view")
				}
				return err
			},
		} {
			for range c.Size() { // each connection reaches the next node
				conn, _ := transport.Dial(transport.DialConfig{Addrs: addrs, Network: c.Net.Host("reader")})
				ctx, cancel := context.WithTimeout(c.t.Context(), time.Second)
				if err := call(ctx, conn); err != nil {
					c.Violationf("%s: %w", name, err)
				}
				cancel()
				conn.Close()
			}
		}
		for i := range c.Size() {
			c.Stop(i)
			time.Sleep(leases.DefaultTTL)
			c.Restart(i)
			c.WaitVoters()
		}
		c.CheckJobs(job)
	}})
}

func TestHolderOutlivesItsOnlyAddress(t *testing.T) {
	for name, fault := range map[string]func(*Cluster, int){"stopped": (*Cluster).Stop, "frozen": (*Cluster).Pause} {
		t.Run(name, func(t *testing.T) {
			explore(t, scenario{cost: 3, run: func(c *Cluster) {
				seed := c.Leader()
				job := c.StartJob("job", ClientConfig{Nodes: []int{seed}})
				fault(c, seed)
				time.Sleep(2 * leases.DefaultTTL)
				c.CheckJobs(job)
			}})
		})
	}
}

// The job connects while one site is outside the Raft group, and later needs that site.
func TestJobDiscoversExcludedMembers(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	explore(t, scenario{config: TwoSites(), cost: 10, run: func(c *Cluster) {
		first, second := c.LeaderSite()
		c.KillSite(first)
		c.WaitMode(authority.Fallback)
		c.WaitMode(authority.Raft)
		job := c.StartJob("job", ClientConfig{Nodes: []int{c.Leader()}})
		for _, i := range c.NodesAt(first) {
			c.Restart(i)
		}
		c.WaitVoters()
		time.Sleep(leases.DefaultTTL)
		c.KillSite(second)
		time.Sleep(leases.DefaultTTL)
		c.CheckJobs(job)
	}})
}

// The balancer sends each client to the lost site many times in a row. If it chose at random, the chance of that
// would halve with each.
func TestJobsBehindBalancerSurviveSiteLoss(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	strand := func(c *Cluster, site string) { // its members still respond to the balancer
		rest := slices.DeleteFunc([]int{0, 1, 2, 3}, func(i int) bool { return c.cfg.Sites[i] == site })
		c.Partition(c.nodes(c.NodesAt(site)...), c.nodes(rest...))
		c.CutArbiter(c.NodesAt(site)...)
	}
	for name, tc := range map[string]struct {
		fault        func(c *Cluster, site string)
		unluckyDials int
		headroom     bool
	}{
		"2 dials":                    {(*Cluster).IsolateSite, 2, true},
		"13 dials":                   {(*Cluster).IsolateSite, 13, false},
		"15 dials that are rejected": {strand, 15, false},
	} {
		t.Run(name, func(t *testing.T) {
			explore(t, scenario{config: TwoSites(), cost: 3, run: func(c *Cluster) {
				lost, other := c.LeaderSite()
				names := strings.Fields("a b c d e f g h")
				dials := map[string]int{}
				var isolated atomic.Bool // until then, no client gets a standby
				addrs := []string{c.startBalancer("lb", other, names, func(n int, client string) int {
					if isolated.Load() {
						dials[client]++
					}
					if dials[client] <= tc.unluckyDials {
						return c.NodesAt(lost)[n%2]
					}
					return c.NodesAt(other)[n%2]
				})}
				var jobs []*Job
				for _, name := range names { // at every phase of the renewal interval
					next := time.After(timing.RenewInterval(leases.DefaultTTL) / time.Duration(len(names)))
					jobs = append(jobs, c.StartJob(name, ClientConfig{Addrs: addrs, Site: other}))
					<-next
				}
				time.Sleep(c.between(0, leases.DefaultTTL))
				tc.fault(c, lost)
				isolated.Store(true)
				time.Sleep(leases.DefaultTTL)
				if c.checkJobsRun(jobs); tc.headroom {
					c.CheckJobs(jobs...)
				}
			}})
		})
	}
}

// The session is forwarded from the site without the leader. Only one dial ever reaches the other site.
func TestStandbyIsKeptThroughABalancer(t *testing.T) {
	large(t)
	for _, balancers := range []int{1, 2} {
		t.Run(fmt.Sprint(balancers), func(t *testing.T) {
			explore(t, scenario{config: TwoSites(), cost: 10, oneStore: true, run: func(c *Cluster) {
				other, lost := c.LeaderSite()
				var dials atomic.Int64
				pick := func(int, string) int {
					if dials.Add(1) != 5 {
						return c.NodesAt(lost)[0]
					}
					return c.NodesAt(other)[0]
				}
				var addrs []string
				for i := range balancers {
					addrs = append(addrs, c.startBalancer(fmt.Sprint("lb", i), other, []string{"job"}, pick))
				}
				job := c.StartJob("job", ClientConfig{Addrs: addrs, Site: other})
				time.Sleep(4 * time.Minute)
				if got := dials.Load(); got != 5 {
					c.Violationf("got %d dials, want 5: the last reaches the other site, and stays open", got)
				}
				c.IsolateSite(lost)
				time.Sleep(leases.DefaultTTL)
				c.CheckJobs(job)
			}})
		})
	}
}

// A site has lost the others and cannot take over, but the balancer still reaches it. With many
// clients, each new connection is as likely to lead there as to a survivor, and members queue them.
func TestJobsBehindBalancerLeaveStrandedSite(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	threeSites := TwoSites()
	threeSites.Nodes, threeSites.Sites = 5, append(threeSites.Sites, "c")
	for name, config := range map[string]Config{"without the arbiter": TwoSites(), "in the minority": threeSites} {
		t.Run(name, func(t *testing.T) {
			explore(t, scenario{config: config, cost: 10, oneStore: true, run: func(c *Cluster) {
				lost, other := c.LeaderSite()
				jobs := c.startBalancedJobs(other, 300)
				var rest []int
				for i, site := range config.Sites {
					if site != lost {
						rest = append(rest, i)
					}
				}
				c.Partition(c.nodes(c.NodesAt(lost)...), c.nodes(rest...))
				if c.Size() == 4 {
					c.CutArbiter(c.NodesAt(lost)...)
				}
				time.Sleep(leases.DefaultTTL)
				// A few of so many clients reach the stranded site ten times in a row.
				c.t.Log("least headroom: ", c.checkJobsRun(jobs))
			}})
		})
	}
}

// The follower still reaches a majority, so it could expect an election and queue its clients.
func TestJobsLeaveAFollowerThatHasLostOnlyTheLeader(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	explore(t, scenario{cost: 30, oneStore: true, run: func(c *Cluster) {
		jobs, leader := c.startBalancedJobs("", 300), c.Leader()
		c.Partition(c.nodes(leader), c.nodes((leader+1)%c.Size()))
		time.Sleep(leases.DefaultTTL)
		if least := c.checkJobsRun(jobs); least < 3*time.Second {
			c.Violationf("a job had only %v to spare", least)
		}
	}})
}

// startBalancedJobs starts n jobs that reach only a load balancer at their site.
func (c *Cluster) startBalancedJobs(site string, n int) []*Job {
	var names []string
	for i := range n {
		names = append(names, fmt.Sprint("job", i))
	}
	addrs := c.balancer(site, names...)
	jobs := make([]*Job, len(names))
	var starting sync.WaitGroup
	for i, name := range names { // at every phase of the renewal interval
		starting.Go(func() { jobs[i] = c.StartJob(name, ClientConfig{Addrs: addrs, Site: site}) })
		time.Sleep(timing.RenewInterval(leases.DefaultTTL) / time.Duration(len(names)))
	}
	starting.Wait()
	return jobs
}

func TestClientLeavesIsolatedMemberBehindBalancer(t *testing.T) {
	explore(t, scenario{cost: 3, run: func(c *Cluster) {
		names := strings.Fields("a b c") // one for each node
		addrs := c.balancer("", names...)
		var jobs []*Job
		for _, name := range names {
			jobs = append(jobs, c.StartJob(name, ClientConfig{Addrs: addrs}))
		}
		i := c.Leader()
		c.Partition([]string{c.Host(i)}, []string{c.Host((i + 1) % 3), c.Host((i + 2) % 3)})
		time.Sleep(2 * leases.DefaultTTL)
		c.CheckJobs(jobs...)
	}})
}

func TestSessionForwardedToFrozenLeaderEnds(t *testing.T) {
	explore(t, scenario{cost: 3, run: func(c *Cluster) {
		leader := c.Leader()
		s, err := c.Node((leader+1)%c.Size()).Open(c.t.Context(), leases.NewID(), "", nil)
		if err != nil {
			c.t.Fatal(err)
		}
		defer s.Close()
		c.Pause(leader)
		select {
		case <-s.Done():
		case <-time.After(4 * time.Second):
			c.Violationf("the session is still open after 4s")
		}
	}})
}

// balancer starts a round-robin TCP load balancer without health checks and returns its address.
// The given client hosts cannot reach the nodes in any other way.
func (c *Cluster) balancer(site string, clients ...string) []string {
	return []string{c.startBalancer("lb", site, clients, func(n int, _ string) int { return n % c.Size() })}
}

// startBalancer is like balancer, but pick chooses the node for the nth connection, which comes from a client host.
func (c *Cluster) startBalancer(name, site string, clients []string, pick func(n int, client string) int) string {
	c.place(name, site)
	host := c.Net.Host(name)
	for _, name := range clients {
		c.Net.Host(name)
	}
	for i := range c.Size() {
		c.Net.Partition(clients, []string{c.Host(i)})
	}
	l, err := host.Listen(c.t.Context(), name+":7420")
	if err != nil {
		c.t.Fatal(err)
	}
	ctx := c.t.Context()
	context.AfterFunc(ctx, func() { l.Close() })
	proxy := func(front net.Conn, addr string) {
		defer front.Close()
		dial, cancel := context.WithTimeout(ctx, 10*time.Second)
		defer cancel()
		back, err := host.Dial(dial, addr)
		if err != nil {
			return
		}
		defer context.AfterFunc(ctx, func() { front.Close(); back.Close() })()
		go func() { io.Copy(back, front); back.Close() }()
		io.Copy(front, back)
	}
	go func() {
		for i := 0; ; i++ {
			front, err := l.Accept()
			if err != nil {
				return
			}
			client, _, _ := net.SplitHostPort(front.RemoteAddr().String())
			go proxy(front, c.Addr(pick(i, client)))
		}
	}()
	return name + ":7420"
}
