package node

import (
	"context"
	"net/http"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/topics"
)

var _ leases.Backend = (*Node)(nil)

// Open implements leases.Backend for in-process clients. A node that is not serving forwards the
// session to the leader or the delegate. It takes a free domain itself, so that its process can
// acquire those names without a round trip.
func (n *Node) Open(
	ctx context.Context, session leases.ID, domain string, on func(leases.Event),
) (leases.Session, error) {
	s, err := n.router.Open(ctx, session, domain, on)
	if err != nil {
		return nil, err
	}

	if domain != "" {
		n.domains.Demand.AddSession(domain, s.Done())
	}
	return s, nil
}

// Domains returns the handle that requests domains for this node and finds their delegates.
func (n *Node) Domains() Domains { return Domains{manager: n.domains, cluster: n.cluster} }

// Get implements leases.Reader.
func (n *Node) Get(ctx context.Context, name string) (leases.State, error) {
	return n.router.Get(ctx, name)
}

// List implements leases.Reader.
func (n *Node) List(ctx context.Context, prefix, after string, limit int) (leases.Page, error) {
	return n.router.List(ctx, prefix, after, limit)
}

// Queue implements leases.Reader.
func (n *Node) Queue(ctx context.Context, name string) ([]leases.Waiter, error) {
	return n.router.Queue(ctx, name)
}

// Check implements leases.Reader.
func (n *Node) Check(ctx context.Context, name string, token tokens.Token) (leases.CheckResult, error) {
	return n.router.Check(ctx, name, token)
}

// Watch implements leases.Reader. Every member serves watches of replicated leases from its own
// recent history. On an isolated member the watch ends with leases.ErrNoQuorum. A watch of a domain
// is forwarded to its delegate.
func (n *Node) Watch(ctx context.Context, prefix string, from leases.Position, on func(leases.Batch) error) error {
	return n.router.Watch(ctx, prefix, from, on)
}

// Handler returns a read-only handler for the application's HTTP server. It serves /healthz, /healthz/NAME,
// /readyz, the status page at /ui/, and /metrics if Config.Metrics is a prometheus.Gatherer. Use http.StripPrefix
// to mount it under a prefix. Before Start and after Close, it responds with status 503.
//
// It checks no credentials, and Config.Policy does not apply: its callers see all members, leases and jobs.
func (n *Node) Handler() http.Handler { return &n.listeners.handler }

// Runs returns the cluster's run records. It is valid after Start.
func (n *Node) Runs() runs.Backend { return n.runs }

// Checkpoints returns this node's checkpoint backend. It is valid until the node is closed.
func (n *Node) Checkpoints() checkpoints.Backend {
	return n.syncer.Checkpoints()
}

// Topics returns this node's topic backend. It is valid until the node is closed.
func (n *Node) Topics() topics.Backend { return n.syncer.Topics() }

// Unsynced returns the names of the members that this node must still exchange checkpoints and
// messages with before it is synced.
func (n *Node) Unsynced() []string { return n.syncer.Unsynced() }

// CheckpointStatus returns the state of this node's checkpoint store.
func (n *Node) CheckpointStatus() checkpoints.Status { return n.syncer.Status().Checkpoints }

// Handover moves authority to the given mode, "fallback" or "raft". After a handover to fallback
// mode, the cluster stays pinned there until a handover to "raft".
func (n *Node) Handover(ctx context.Context, to string) (AuthorityChange, error) {
	return n.authority.Handover(ctx, to)
}

// Takeover forces a switch to fallback mode. The operator must first make sure that all takeover
// candidates are down.
func (n *Node) Takeover(ctx context.Context) (AuthorityChange, error) {
	return n.authority.Takeover(ctx)
}

// ForceFailback is like a Handover to "raft". If there is no leader, this node forms a new Raft
// group without waiting for unreachable members. Those stop serving until they can join it.
func (n *Node) ForceFailback(ctx context.Context) (AuthorityChange, error) {
	return n.authority.ForceFailback(ctx)
}

// Adopt adds the configured arbiter to a running cluster. This node must be the leader. Every
// voter must reach the arbiter, no other cluster may have claimed it, and the current leases
// must fit in the shards.
func (n *Node) Adopt(ctx context.Context) (AuthorityChange, error) {
	return n.authority.Adopt(ctx)
}

// RaiseEpoch raises the cluster's epoch to at least to. If to is 0, it only reports the epoch.
// This node must be the leader, in Raft mode. Current leases keep their tokens. The call is
// idempotent. Errors match leases.ErrInvalid, leases.ErrUnavailable or leases.ErrUnknownOutcome.
func (n *Node) RaiseEpoch(ctx context.Context, to uint32) (RaiseEpochResult, error) {
	return n.authority.RaiseEpoch(ctx, to)
}
