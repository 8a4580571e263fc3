package nodetest

import (
	"context"
	"io"
	"maps"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/health"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
)

// blockInbound ends the connections to some nodes, and applies block to new ones. The nodes can still dial out.
func (c *Cluster) blockInbound(block func(from, to string), nodes ...int) {
	c.mu.Lock()
	hosts := slices.Collect(maps.Keys(c.sites))
	c.mu.Unlock()
	for _, i := range nodes {
		c.Logf("block connections to %s", c.Host(i))
		for _, from := range hosts {
			if from != c.Host(i) {
				block(from, c.Host(i))
				c.Net.Break(from, c.Host(i))
			}
		}
	}
}

// oneWay blocks the connections to the nodes that choose returns, as when their load balancer fails.
func oneWay(cfg Config, choose func(c *Cluster, leaderSite, other string) (nodes []int, jobSite string)) scenario {
	return scenario{config: cfg, cost: 6, run: func(c *Cluster) {
		leaderSite, other := c.LeaderSite()
		nodes, site := choose(c, leaderSite, other)
		jobs := c.startJobs(site, 20)
		time.Sleep(c.between(0, time.Second))
		c.blockInbound([]func(from, to string){c.Net.Filter, c.Net.Refuse}[c.cfg.Seed%2], nodes...)
		c.checkSurvivors(jobs)
		time.Sleep(2 * node.DefaultRebootstrapAfter) // the blocked nodes must not form a group of their own
		c.HealAll()
		time.Sleep(leases.DefaultTTL)
		if c.cfg.Arbiter != nil {
			c.WaitMode(authority.Raft)
		}
		c.WaitVoters()
		c.checkSurvivors(jobs)
	}}
}

func leadersSite(c *Cluster, leaderSite, other string) ([]int, string) {
	return c.NodesAt(leaderSite), other
}

func TestJobsSurviveMembersThatAcceptNoConnections(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	leader := func(c *Cluster, _, other string) ([]int, string) { return []int{c.Leader()}, other }
	noArbiter := TwoSites()
	noArbiter.Arbiter = nil
	for name, s := range map[string]scenario{
		"the leader's site": oneWay(ThreeClouds(), leadersSite),
		"the other site": oneWay(ThreeClouds(), func(c *Cluster, leaderSite, other string) ([]int, string) {
			return c.NodesAt(other), leaderSite
		}),
		"the leader":                    oneWay(ThreeClouds(), leader),
		"the leader without an arbiter": oneWay(noArbiter, leader),
	} {
		t.Run(name, func(t *testing.T) { explore(t, s) })
	}
}

func TestLeaderThatAcceptsNoConnectionsMustBeIgnored(t *testing.T) {
	large(t)
	requireViolation(t, oneWay(ThreeClouds(), leadersSite), rules.OneWayIgnored, 0)
}

// Clients still reach the leader, and nothing could replace it.
func TestLeaderIsNotIgnoredWithoutAWritableArbiter(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	for name, readable := range map[string]bool{"down": false, "read-only": true} {
		t.Run(name, func(t *testing.T) {
			explore(t, scenario{config: TwoSites(), cost: 6, oneStore: true, run: func(c *Cluster) {
				_, other := c.LeaderSite()
				jobs, leader := c.startJobs(other, 4), c.Leader()
				if c.failWrites("", faulty.Unreachable); !readable {
					c.CutArbiter(0, 1, 2, 3)
				}
				time.Sleep(2 * defaults.OutageTimeout)
				for _, i := range c.NodesAt(other) {
					c.Net.Filter(c.Host(i), c.Host(leader))
					c.Net.Break(c.Host(i), c.Host(leader))
				}
				c.checkSurvivors(jobs)
			}})
		})
	}
}

// dialHook is a network whose dials a test can replace.
type dialHook struct {
	transport.Network
	dial func(ctx context.Context, next transport.Network, addr string) (net.Conn, error)
}

func (n dialHook) Dial(ctx context.Context, addr string) (net.Conn, error) {
	return n.dial(ctx, n.Network, addr)
}

func TestLeaderBehindAProxyWithoutBackendIsIgnored(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	for name, serve := range map[string]func(net.Conn){
		"closes":     func(conn net.Conn) { conn.Close() },
		"drops data": func(conn net.Conn) { _, _ = io.Copy(io.Discard, conn) },
		"sends an alert": func(conn net.Conn) {
			go conn.Write([]byte{21, 3, 3, 0, 2, 2, 112}) // fatal: unrecognized_name
			_, _ = io.Copy(io.Discard, conn)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cfg, leader := proxiedLeader()
			cfg.SiteRoundTrip = 150 * time.Millisecond
			scenario{config: cfg, run: func(c *Cluster) {
				_, other := c.LeaderSite()
				jobs, addr := c.startJobs(other, 4), c.Addr(c.Leader())
				leader.Store(&proxy{addr: addr, delay: 400 * time.Millisecond}) // must not lengthen the dials
				time.Sleep(3 * time.Second)
				leader.Store(&proxy{addr: addr, serve: serve})
				c.blockInbound(c.Net.Refuse, c.Leader())
				c.checkSurvivors(jobs)
			}}.verify(t, 0)
		})
	}
}

func TestSlowLeaderIsNotIgnored(t *testing.T) {
	race.SkipSlow(t)
	t.Parallel()
	cfg, leader := proxiedLeader()
	scenario{config: cfg, run: func(c *Cluster) {
		before := c.Leader()
		leader.Store(&proxy{addr: c.Addr(before), delay: 1200 * time.Millisecond})
		time.Sleep(15 * time.Second)
		leader.Store(nil)
		time.Sleep(2 * time.Second) // until the delayed writes have ended
		if c.Leader() != before {
			c.Violationf("%s lost the leadership", c.Host(before))
		}
	}}.verify(t, 0)
}

// proxy is a fault of the connections from members to one address.
type proxy struct {
	addr  string
	delay time.Duration  // of each write
	serve func(net.Conn) // if set, new connections go here instead
}

// proxiedLeader returns TwoSites, and the place for a proxy.
func proxiedLeader() (Config, *atomic.Pointer[proxy]) {
	cfg, current := TwoSites(), new(atomic.Pointer[proxy])
	dial := func(ctx context.Context, next transport.Network, addr string) (net.Conn, error) {
		if p := current.Load(); p != nil && p.addr == addr && p.serve != nil {
			conn, other := net.Pipe()
			go p.serve(other)
			return conn, nil
		}
		conn, err := next.Dial(ctx, addr)
		if err != nil {
			return nil, err
		}
		open, end := context.WithCancel(context.Background())
		return proxiedConn{conn, addr, current, open, end}, nil
	}
	cfg.Configure = func(cfg *node.Config) { cfg.Network = dialHook{cfg.Network, dial} }
	return cfg, current
}

type proxiedConn struct {
	net.Conn
	addr  string
	proxy *atomic.Pointer[proxy]
	open  context.Context // ends with Close
	end   context.CancelFunc
}

func (c proxiedConn) Close() error {
	c.end()
	return c.Conn.Close()
}

func (c proxiedConn) Write(b []byte) (int, error) {
	if p := c.proxy.Load(); p != nil && p.addr == c.addr {
		pause(c.open, p.delay)
	}
	return c.Conn.Write(b)
}

// Slow dials make each side of a partition ignore the other when it heals.
func TestMembersDoNotIgnoreEachOtherPermanently(t *testing.T) {
	race.SkipSlow(t)
	cfg := TwoSites()
	cfg.Configure = func(cfg *node.Config) {
		cfg.Network = dialHook{
			cfg.Network,
			func(ctx context.Context, next transport.Network, addr string) (net.Conn, error) {
				pause(ctx, 600*time.Millisecond)
				return next.Dial(ctx, addr)
			},
		}
	}
	explore(t, scenario{config: cfg, cost: 6, oneStore: true, run: func(c *Cluster) {
		for range 3 {
			c.PartitionSite("a")
			time.Sleep(c.between(1500*time.Millisecond, 3*time.Second))
			for _, a := range c.NodesAt("a") {
				for _, b := range c.NodesAt("b") {
					c.Net.Break(c.Host(a), c.Host(b))
				}
			}
			c.HealAll()
			time.Sleep(10 * time.Second)
		}
		c.eventually("the cluster is healthy", func() bool {
			_, serving := c.Serving()
			return serving && c.Root().Mode == authority.Raft && c.verdict().Health == health.Healthy
		})
	}})
}
