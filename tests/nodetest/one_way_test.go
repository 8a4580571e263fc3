package nodetest

import (
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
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
	skipUnderRace(t)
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
	requireViolation(t, oneWay(ThreeClouds(), leadersSite), rules.OneWayIgnored, 0)
}
