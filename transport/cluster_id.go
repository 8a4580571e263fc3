package transport

import (
	"bytes"
	"context"
	"errors"

	"google.golang.org/grpc/metadata"

	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
)

// An address can lead to the wrong cluster, through a mistake in the configuration or because a
// cluster was replaced. Two clusters would both grant the same lease, and a token or watch position
// from one is meaningless in the other. A Conn therefore pins one cluster ID: the configured one,
// or else the first that it sees.
//
// A session reports its cluster's ID when it opens. Other responses carry none, so verifyCluster
// asks for it, once for each connection that a link makes.

// checkCluster returns a *leases.WrongClusterError if another cluster is pinned.
func (c *Conn) checkCluster(cluster leases.ID) error {
	c.mu.Lock()
	defer c.mu.Unlock()

	return c.checkClusterLocked(cluster)
}

// pinCluster is like checkCluster, but also pins cluster and records that it has responded.
func (c *Conn) pinCluster(cluster leases.ID) error {
	c.mu.Lock()
	defer c.mu.Unlock()

	if err := c.checkClusterLocked(cluster); err != nil {
		return err
	}

	c.pinned = cluster
	c.reached.Store(true)
	return nil
}

func (c *Conn) checkClusterLocked(cluster leases.ID) error {
	if !c.pinned.IsZero() && c.pinned != cluster {
		return &leases.WrongClusterError{Want: c.pinned, Got: cluster}
	}
	return nil
}

// pinnedCluster returns the pinned cluster ID as requests carry it, or nil if there is none.
func (c *Conn) pinnedCluster() []byte {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.pinned.IsZero() {
		return nil
	}
	return bytes.Clone(c.pinned[:])
}

// verifyCluster checks that l leads to the pinned cluster, pinning it if necessary. It also learns
// the members' addresses from the response.
func (c *Conn) verifyCluster(ctx context.Context, l *link) error {
	// Read the count first, so that a reconnection during the request is verified again. If no dial
	// has begun since the last verification, the link still has the same connection, and so leads to
	// the same node.
	dial := l.dials.Load()
	if l.verifiedDial.Load() == dial && c.pinnedCluster() != nil {
		return nil
	}

	// With the headers of a forwarded call, the leader would respond in place of the member.
	md, _ := metadata.FromOutgoingContext(ctx)
	md.Delete(wire.ForwardHeader)
	resp, err := c.nodeStatus(metadata.NewOutgoingContext(ctx, md), l, noLease)
	if err != nil {
		return err
	}

	view := resp.GetCluster()
	cluster, err := leases.ParseID(view.GetCluster())
	if err != nil {
		return &leases.UnavailableError{Reason: "node did not report a cluster ID"}
	}
	if err := c.pinCluster(cluster); err != nil {
		return err
	}

	var members []string
	for _, m := range view.GetMembers() {
		members = append(members, m.GetAddress())
		if m.GetName() == view.GetNode() {
			c.learnBackend(l.addr, m.GetAddress())
		}
	}

	l.verifiedDial.Store(dial)
	c.learnMembers(members)
	return nil
}

// verifyUnknown verifies the cluster before a call is sent to an address that is in doubt. That is an
// address that only a member has named, or any address until the pinned cluster has responded.
// Verifying afterwards would be too late: another cluster could have made one of its members the
// delegate, which grants the names in the call's domain, or ended the search with its own limits.
func (c *Conn) verifyUnknown(ctx context.Context, l *link) error {
	advertised := c.isAdvertised(l.addr)
	inDoubt := advertised || !c.reached.Load()
	if !inDoubt || c.pinnedCluster() == nil {
		return nil
	}

	err := c.verifyCluster(ctx, l)
	if advertised || errors.Is(err, leases.ErrWrongCluster) {
		return err
	}

	// A configured member that has no cluster yet can still explain why, so let the call go ahead.
	// Its response is verified too.
	return nil
}
