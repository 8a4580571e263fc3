package node

import (
	"context"
	"fmt"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/lessor"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
)

// localBackend serves requests from this node's lessor. It never forwards them.
type localBackend struct{ node *Node }

var _ leases.Backend = localBackend{}

// Open implements leases.Backend.
func (l localBackend) Open(_ context.Context, session leases.ID, on func(leases.Event)) (leases.Session, error) {
	n := l.node
	if session.IsZero() {
		return nil, &leases.InvalidError{Field: "session", Value: "none", Want: "16 random bytes"}
	}
	le, err := n.requireLessor()
	if err != nil {
		return nil, err
	}
	return le.Open(session, n.info(), on)
}

func (n *Node) info() leases.Info {
	root, _ := n.authorityRoot()
	return leases.Info{
		Cluster: n.identity().Cluster, Node: n.cfg.Name, MaxClockDrift: leases.MaxClockDrift, MaxTTL: n.cfg.MaxTTL,
		ElectionTimeout: n.cfg.ElectionTimeout, AuthorityLease: root.Params.Lease(),
	}
}

// requireLessor returns the active lessor, or an error that explains why there is none.
func (n *Node) requireLessor() (*lessor.Lessor, error) {
	if le := n.activeLessor(); le != nil {
		return le, nil
	}
	return nil, n.notServing()
}

// notServing explains why this node is not serving, and names the leader if it is known.
func (n *Node) notServing() error {
	n.mu.Lock()
	g, state, fatal := n.group, n.state, n.err
	n.mu.Unlock()
	switch {
	case fatal != nil:
		return &leases.UnavailableError{Reason: n.cfg.Name + " has stopped: " + fatal.Error()}
	case n.ctx.Err() != nil:
		return &leases.UnavailableError{Reason: n.cfg.Name + " is stopping"}
	case g == nil:
		return &leases.UnavailableError{Reason: n.cfg.Name + " is " + state}
	}
	if n.usesArbiter() {
		if err := n.driver.notRaftError(); err != nil {
			return err
		}
	}
	_, id := g.Raft.LeaderWithID()
	switch {
	case id == "":
		return fmt.Errorf("%w: %s has no leader", leases.ErrNoQuorum, n.cfg.Name)
	case string(id) == n.identity().ServerID() || g.Raft.State() == raft.Leader:
		return &leases.UnavailableError{Reason: n.cfg.Name + " is " + state}
	default:
		return &leases.NotLeaderError{Node: n.cfg.Name, Leader: n.addressOf(string(id))}
	}
}

var _ leases.Backend = (*Node)(nil)

// Open implements leases.Backend for in-process clients. A node that is not serving forwards the
// session to the leader.
func (n *Node) Open(ctx context.Context, session leases.ID, on func(leases.Event)) (leases.Session, error) {
	b, err := n.backend()
	if err != nil {
		return nil, err
	}
	return b.Open(ctx, session, on)
}

// backend returns the local backend if this node is serving, or else a connection to the leader.
func (n *Node) backend() (leases.Backend, error) {
	if n.activeLessor() != nil {
		return localBackend{n}, nil
	}
	err := n.notServing()
	if n.ctx.Err() != nil {
		return nil, fmt.Errorf("%w: %w", leases.ErrClosed, err)
	}
	notLeader, ok := err.(*leases.NotLeaderError)
	if !ok || notLeader.Leader == "" {
		return nil, err
	}
	return n.forwardTo(notLeader.Leader)
}

// forwardTo returns a shared connection to a leader. The node closes it.
func (n *Node) forwardTo(leader string) (*transport.Conn, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.forward == nil {
		return nil, leases.ErrClosed
	}
	if conn := n.forward[leader]; conn != nil {
		return conn, nil
	}
	conn, err := transport.Dial(transport.DialConfig{Addrs: []string{leader}, TLS: n.cfg.TLS, Network: n.cfg.Network, Log: n.log})
	if err != nil {
		return nil, err
	}
	n.forward[leader] = conn
	return conn, nil
}

// Get implements leases.Reader.
func (l localBackend) Get(ctx context.Context, name string) (leases.State, error) {
	if err := leases.ValidateName(name); err != nil {
		return leases.State{}, err
	}
	le, err := l.node.requireLessor()
	if err != nil {
		return leases.State{}, err
	}
	return le.Get(ctx, name)
}

// List implements leases.Reader.
func (l localBackend) List(ctx context.Context, prefix, after string, limit int) (leases.Page, error) {
	if err := leases.ValidateList(prefix, after, limit); err != nil {
		return leases.Page{}, err
	}
	le, err := l.node.requireLessor()
	if err != nil {
		return leases.Page{}, err
	}
	return le.List(ctx, prefix, after, limit)
}

// Queue implements leases.Reader.
func (l localBackend) Queue(ctx context.Context, name string) ([]leases.Waiter, error) {
	if err := leases.ValidateName(name); err != nil {
		return nil, err
	}
	le, err := l.node.requireLessor()
	if err != nil {
		return nil, err
	}
	return le.Queue(ctx, name)
}

// Watch implements leases.Reader. Any member can serve it.
func (l localBackend) Watch(ctx context.Context, prefix string, from leases.Position, on func(leases.Batch) error) error {
	return l.node.Watch(ctx, prefix, from, on)
}

// Get implements leases.Reader.
func (n *Node) Get(ctx context.Context, name string) (leases.State, error) {
	b, err := n.backend()
	if err != nil {
		return leases.State{}, err
	}
	return b.Get(ctx, name)
}

// List implements leases.Reader.
func (n *Node) List(ctx context.Context, prefix, after string, limit int) (leases.Page, error) {
	b, err := n.backend()
	if err != nil {
		return leases.Page{}, err
	}
	return b.List(ctx, prefix, after, limit)
}

// Queue implements leases.Reader.
func (n *Node) Queue(ctx context.Context, name string) ([]leases.Waiter, error) {
	b, err := n.backend()
	if err != nil {
		return nil, err
	}
	return b.Queue(ctx, name)
}

// Check implements leases.Reader.
func (l localBackend) Check(ctx context.Context, name string, token tokens.Token) (leases.CheckResult, error) {
	h := leases.Ref{Name: name, Token: token}
	if err := h.Validate(); err != nil {
		return leases.CheckResult{}, err
	}
	le, err := l.node.requireLessor()
	if err != nil {
		return leases.CheckResult{}, err
	}
	return le.Check(ctx, h)
}

// Check implements leases.Reader.
func (n *Node) Check(ctx context.Context, name string, token tokens.Token) (leases.CheckResult, error) {
	b, err := n.backend()
	if err != nil {
		return leases.CheckResult{}, err
	}
	return b.Check(ctx, name, token)
}
