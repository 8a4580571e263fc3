package main

import (
	"context"
	"slices"
	"time"

	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/node"
)

// site is two embedded members and a worker that uses them.
type site struct {
	arbiters []*replicated.Store
	members  []*node.Node
	worker   *client.Client
}

// start starts the site and waits until it is ready. The members find the cluster through the arbiter, or
// bootstrap it. They are cut off from everything when up ends. Call close even if start fails.
func (s *site) start(up context.Context, name, arbiterID string, stores []replicated.Replica) error {
	stores = slices.Clone(stores)
	for i := range stores {
		stores[i].Store = store{stores[i].Store, up}
	}

	var addrs []string
	for _, member := range []string{name + "-1", name + "-2"} {
		arbiter := replicated.New(arbiterID, stores, nil)
		s.arbiters = append(s.arbiters, arbiter)
		n, err := node.New(node.Config{
			Name: member, Site: name, InMemory: true, Listen: "127.0.0.1:0", Arbiter: arbiter, Network: network{up},
		})
		if err != nil {
			return err
		}
		if err := n.Start(up); err != nil {
			return err
		}
		s.members = append(s.members, n)
		if err := n.WaitReady(up); err != nil {
			return err
		}
		addrs = append(addrs, n.Address())
	}

	var err error
	s.worker, err = client.Dial(addrs)
	return err
}

// tookOver reports whether a member serves leases from the arbiter.
func (s *site) tookOver() bool {
	return slices.ContainsFunc(s.members, func(n *node.Node) bool {
		return n.Status().Authority.Mode == node.ModeFallback
	})
}

// close stops each part before the one that it uses. It limits the time that members spend handing over
// to a site that is down.
func (s *site) close(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	if s.worker != nil {
		s.worker.Close(ctx)
	}
	for _, n := range s.members {
		n.Close(ctx)
	}
	for _, arbiter := range s.arbiters {
		arbiter.Close()
	}
}
