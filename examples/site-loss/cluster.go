package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/drill/links"
	"github.com/coordd/coordd/internal/drill/subject"
	"github.com/coordd/coordd/node"
)

// cluster runs members that can be killed without a graceful shutdown.
type cluster struct {
	network *links.Network
	stores  *subject.Stores
	sites   map[string][]*subject.Subject
	clients []*client.Client
}

func newCluster(stores *subject.Stores) *cluster {
	return &cluster{network: links.New(), stores: stores, sites: map[string][]*subject.Subject{}}
}

// startSite starts two members, waits until both are voters, and returns a client for them.
func (c *cluster) startSite(ctx context.Context, site string) (*client.Client, error) {
	var addrs []string
	for _, name := range []string{site + "-1", site + "-2"} {
		cfg := node.Config{Name: name, Site: site, InMemory: true, Listen: "127.0.0.1:0", Arbiter: c.stores.Open(nil)}
		member := subject.New(cfg, c.network, rand.New(rand.NewPCG(1, 1)))
		if err := member.Start(ctx); err != nil {
			return nil, err
		}
		c.sites[site] = append(c.sites[site], member)
		addrs = append(addrs, member.Node().Address())
		if err := waitFor(ctx, name+" to join", func() bool {
			return slices.ContainsFunc(member.Node().Status().Members, func(m node.Member) bool {
				return m.Name == name && m.Voter
			})
		}); err != nil {
			return nil, err
		}
	}
	worker, err := client.Dial(addrs)
	if err == nil {
		c.clients = append(c.clients, worker)
	}
	return worker, err
}

// killSite kills the members at a site and cuts off its store.
func (c *cluster) killSite(site string) {
	c.stores.Cut(site)
	for _, member := range c.sites[site] {
		member.Kill()
	}
}

func (c *cluster) waitForTakeover(ctx context.Context, site string) error {
	return waitFor(ctx, "the takeover", func() bool {
		return slices.ContainsFunc(c.sites[site], func(s *subject.Subject) bool {
			return s.Node().Status().Authority.Mode == node.ModeFallback
		})
	})
}

func (c *cluster) close(ctx context.Context) {
	for _, worker := range c.clients {
		worker.Close(ctx)
	}
	for _, members := range c.sites {
		for _, member := range members {
			member.Kill()
		}
	}
	c.network.Close()
	c.stores.Close()
}

func waitFor(ctx context.Context, event string, done func() bool) error {
	for !done() {
		select {
		case <-time.After(10 * time.Millisecond):
		case <-ctx.Done():
			return fmt.Errorf("timed out waiting for %s", event)
		}
	}
	return nil
}
