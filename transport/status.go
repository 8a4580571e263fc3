package transport

import (
	"context"

	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// Every node responds to a status request with its own view of the cluster. The best view is that of
// a serving node, which is one that can grant leases. But operators need the status most when there
// is none, so these methods then return the most informative of the other views.

// noLease is the name in a status request that asks only about the cluster.
const noLease = ""

// Status describes the cluster and, if name is not empty, that lease. If no serving node is found,
// it returns another node's view, in which Lease is nil and Cluster.Serving is false or
// Cluster.RenewError is set. It fails only if no node responds, or if access is denied.
func (c *Conn) Status(ctx context.Context, name string) (*coorddv1.StatusResponse, error) {
	if name != "" {
		if err := leases.ValidateName(name); err != nil {
			return nil, err
		}
	}

	var best *coorddv1.StatusResponse
	consider := func(resp *coorddv1.StatusResponse) {
		if best == nil || isBetterView(resp.GetCluster(), best.GetCluster()) {
			best = resp
		}
	}

	err := c.searchFor(ctx, noDomain, func(ctx context.Context, l *link, s *search) error {
		resp, err := c.nodeStatus(ctx, l, name)
		if err != nil {
			// A node that cannot read the lease may still describe the cluster.
			if name != "" && !isAccessError(err) {
				if clusterOnly, err := c.nodeStatus(ctx, l, noLease); err == nil {
					consider(clusterOnly)
				}
			}
			return err
		}

		// A node that has read the lease has answered the question, even if it cannot renew leases.
		view := resp.GetCluster()
		sufficient := name != "" || view.GetRenewError() == ""
		if view.GetServing() && sufficient {
			best = resp
			return nil
		}

		consider(resp)
		return notServing(view, s)
	})
	if best == nil || isAccessError(err) {
		return nil, err
	}
	return best, nil
}

// isBetterView reports whether view says more than other about why no node serves. A node that knows
// a leader is better than one that does not, and the leader itself knows best.
func isBetterView(view, other *coorddv1.ClusterStatus) bool {
	if view.GetLeader() == "" {
		return false
	}
	return other.GetLeader() == "" || view.GetLeader() == view.GetNode()
}

// notServing returns the failure of a node with this view, and queues the nodes that may serve as the
// next addresses of the search s.
func notServing(view *coorddv1.ClusterStatus, s *search) error {
	isLeader := view.GetLeader() != "" && view.GetLeader() == view.GetNode()
	if !view.GetServing() && !isLeader && view.GetLeaderAddress() != "" {
		return &leases.NotLeaderError{Node: view.GetNode(), Leader: view.GetLeaderAddress()}
	}

	s.hint(view.GetLeaderAddress())

	// This node serves but cannot renew. In fallback mode, where leases are stored in the arbiter
	// instead of the Raft log, another member may be able to reach that store.
	if view.GetServing() {
		for _, m := range view.GetMembers() {
			if m.GetReachable() && !m.GetNoArbiter() {
				s.hint(m.GetAddress())
			}
		}
	}

	return &leases.UnavailableError{Reason: "node is not serving: " + view.GetState()}
}

// ClusterStatus is like Status without a name. If it finds no serving node, it also asks a member to
// look for one. The other members may have formed a group without that one, at addresses that the
// caller cannot reach.
func (c *Conn) ClusterStatus(ctx context.Context) (*coorddv1.ClusterStatus, error) {
	resp, err := c.Status(ctx, noLease)
	if err != nil {
		return nil, err
	}

	view := resp.GetCluster()
	if view.GetServing() || view.GetLeader() == view.GetNode() {
		return view, nil
	}

	// Verdict asks the member to look for a serving node itself. If this search fails, the view that
	// Status found is still the best.
	s := c.newSearch(noDomain)
	s.timeout = lastTryTimeout
	_, _ = c.walk(ctx, s, func(ctx context.Context, l *link, _ *search) error {
		resp, err := coorddv1.NewCoorddClient(l.cc).Status(ctx, &coorddv1.StatusRequest{Verdict: true})
		if err != nil {
			return err
		}

		if sameCluster := resp.GetCluster().GetCluster() == view.GetCluster(); sameCluster {
			view = resp.GetCluster()
		}
		return nil
	})
	return view, nil
}

// nodeStatus returns the view of the node at l. If that node belongs to another cluster than the
// pinned one, it returns the view together with an error.
func (c *Conn) nodeStatus(ctx context.Context, l *link, name string) (*coorddv1.StatusResponse, error) {
	resp, err := coorddv1.NewCoorddClient(l.cc).Status(ctx, &coorddv1.StatusRequest{Name: name})
	if err != nil {
		return nil, wire.ReadError(err)
	}

	cluster, err := leases.ParseID(resp.GetCluster().GetCluster())
	if err != nil {
		return resp, nil // the node has no cluster yet
	}
	return resp, c.checkCluster(cluster)
}
