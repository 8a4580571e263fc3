package nodetest

import (
	"context"
	"time"

	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/internal/faulty"
)

// TwoSites returns a cluster with the production defaults: nodes 0 and 1 at site "a", and nodes 2
// and 3 at site "b". A round trip takes 80 ms between the sites and 20 ms to the arbiter.
func TwoSites() Config {
	return Config{
		Nodes: 4, Sites: []string{"a", "a", "b", "b"}, Arbiter: &setup.Settings{}, Disks: true,
		SiteRoundTrip: 80 * time.Millisecond, ArbiterRoundTrip: 20 * time.Millisecond,
	}
}

// place puts a host at a site and delays its links to the other sites.
func (c *Cluster) place(host, site string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.sites[host] = site
	for other, s := range c.sites {
		if s != site && c.cfg.SiteRoundTrip > 0 {
			c.Net.Delay(host, other, c.cfg.SiteRoundTrip/2, c.cfg.Jitter)
			c.Net.Delay(other, host, c.cfg.SiteRoundTrip/2, c.cfg.Jitter)
		}
	}
}

// LeaderSite returns the leader's site and another one.
func (c *Cluster) LeaderSite() (site, other string) {
	site = c.cfg.Sites[c.Leader()]
	for _, s := range c.cfg.Sites {
		if s != site {
			other = s
		}
	}
	return site, other
}

// NodesAt returns the nodes at a site.
func (c *Cluster) NodesAt(site string) (nodes []int) {
	for i, s := range c.cfg.Sites {
		if s == site {
			nodes = append(nodes, i)
		}
	}
	return nodes
}

// KillSite crashes the nodes at a site. Its clients keep running.
func (c *Cluster) KillSite(site string) {
	for _, i := range c.NodesAt(site) {
		c.Crash(i)
	}
}

// PartitionSite silently drops the traffic between a site and the other sites until HealAll. It
// affects only the clients that already exist. All nodes still reach the arbiter.
func (c *Cluster) PartitionSite(site string) {
	var inside, outside []string
	c.mu.Lock()
	for host, s := range c.sites {
		if s == site {
			inside = append(inside, host)
		} else {
			outside = append(outside, host)
		}
	}
	c.mu.Unlock()
	c.Logf("partition site %s", site)
	c.Net.Partition(inside, outside)
}

// IsolateSite is PartitionSite, and the site's arbiter calls also time out until HealArbiter.
func (c *Cluster) IsolateSite(site string) {
	c.PartitionSite(site)
	c.Logf("drop the arbiter calls of site %s", site)
	for _, i := range c.NodesAt(site) {
		c.ArbiterLink(i).SetPlan(func(faulty.Call) faulty.Fault {
			return faulty.Fault{Kind: faulty.LostRequest, Before: func(ctx context.Context) { <-ctx.Done() }}
		})
	}
}
