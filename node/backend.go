package node

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/domains"
	"github.com/coordd/coordd/node/internal/lessor"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
)

// localBackend serves requests from this node's lessors. It never forwards them.
type localBackend struct{ node *Node }

var _ leases.Backend = localBackend{}

// Open implements leases.Backend.
func (l localBackend) Open(ctx context.Context, session leases.ID, domain string, on func(leases.Event)) (leases.Session, error) {
	n := l.node
	if session.IsZero() {
		return nil, &leases.InvalidError{Field: "session", Value: "none", Want: "16 random bytes"}
	}
	if domain == "" {
		le, err := n.requireLessor()
		if err != nil {
			return nil, err
		}
		return le.Open(session, n.info(), on)
	}
	if err := leases.ValidateDomain(domain); err != nil {
		return nil, err
	}
	d, err := n.domains.Take(ctx, domain)
	if err != nil {
		return nil, err
	}
	info := n.info()
	info.MaxTTL, info.AuthorityLease = n.cfg.MaxDelegatedTTL, 0 // takeovers do not affect its leases
	return d.Lessor.Open(session, info, on)
}

func (n *Node) info() leases.Info {
	root, _ := n.authorityRoot()
	return leases.Info{
		Cluster: n.identity().Cluster, Node: n.cfg.Name, MaxClockDrift: leases.MaxClockDrift, MaxTTL: n.cfg.MaxTTL,
		ElectionTimeout: n.cfg.ElectionTimeout, AuthorityLease: root.Params.Lease(),
	}
}

// memberAddresses returns the addresses of this node and the other members, for clients.
func (n *Node) memberAddresses() []string {
	addrs := []string{n.cfg.Advertise}
	if g := n.raftGroup(); g != nil {
		for _, s := range g.Servers() {
			addrs = append(addrs, n.addressOf(string(s.ID)))
		}
	}
	for _, e := range n.addresses.reachable(2 * n.cfg.ElectionTimeout) { // some may be outside the group
		addrs = append(addrs, e.address)
	}
	for _, m := range n.withExcluded(nil) { // a lost site may return while the session lasts
		addrs = append(addrs, m.Address)
	}
	slices.Sort(addrs)
	return slices.DeleteFunc(slices.Compact(addrs), func(a string) bool { return a == "" })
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
// session to the leader or the delegate. It takes a free domain itself, so that its process can
// acquire those names without a round trip.
func (n *Node) Open(ctx context.Context, session leases.ID, domain string, on func(leases.Event)) (leases.Session, error) {
	return forward(n, func(b leases.Backend) (leases.Session, error) { return b.Open(ctx, session, domain, on) })
}

// forward makes a call on this node, and follows a redirect.
func forward[T any](n *Node, call func(leases.Backend) (T, error)) (none T, err error) {
	if n.ctx.Err() != nil {
		return none, fmt.Errorf("%w: %w", leases.ErrClosed, n.notServing())
	}
	result, err := call(localBackend{n})
	redirect, ok := err.(*leases.NotLeaderError)
	if !ok || redirect.Leader == "" {
		return result, err
	}
	conn, err := n.forwardTo(redirect.Leader)
	if err != nil {
		return none, err
	}
	return call(conn)
}

// forwardTo returns a shared connection to a leader or delegate. The node closes it.
func (n *Node) forwardTo(leader string) (*transport.Conn, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.forward == nil {
		return nil, leases.ErrClosed
	}
	if conn := n.forward[leader]; conn != nil {
		return conn, nil
	}
	conn, err := transport.Dial(transport.DialConfig{Addrs: []string{leader}, TLS: n.cfg.TLS, Network: n.cfg.Network, Log: n.log, Direct: true})
	if err != nil {
		return nil, err
	}
	n.forward[leader] = conn
	return conn, nil
}

// disconnectSilent ends the calls forwarded to members that have stopped responding, which
// keepalives would take 15 s to notice. It takes the addresses that it returned last time, so that
// it disconnects only once per outage.
func (n *Node) disconnectSilent(leader string, known []string) (silent []string) {
	for _, e := range n.addresses.silent(2 * n.cfg.ElectionTimeout) {
		if e.address == leader { // Raft still hears from it
			continue
		}
		silent = append(silent, e.address)
		if slices.Contains(known, e.address) {
			continue
		}
		n.mu.Lock()
		conns := slices.Collect(maps.Values(n.forward)) // any of them may have followed a redirect
		n.mu.Unlock()
		for _, conn := range conns {
			conn.Disconnect(e.address)
		}
	}
	return silent
}

// reader responds to reads of some names.
type reader interface {
	Get(ctx context.Context, name string) (leases.State, error)
	List(ctx context.Context, prefix, after string, limit int) (leases.Page, error)
	Queue(ctx context.Context, name string) ([]leases.Waiter, error)
	Check(ctx context.Context, h leases.Ref) (leases.CheckResult, error)
}

// read calls the local reader for a name or prefix, unless invalid is set.
func read[T any](ctx context.Context, n *Node, name string, invalid error, call func(reader) (T, error)) (none T, err error) {
	if invalid != nil {
		return none, invalid
	}
	le, err := n.lessorFor(ctx, name)
	switch {
	case err != nil:
		return none, err
	case le == nil:
		return call(domains.Free{})
	}
	return call(le)
}

// lessorFor returns the local lessor for a name or prefix. It returns nil if that is in a domain
// without a delegate.
func (n *Node) lessorFor(ctx context.Context, name string) (*lessor.Lessor, error) {
	domain := leases.DomainOf(name)
	if domain == "" {
		return n.requireLessor()
	}
	d, err := n.domains.Find(ctx, domain)
	if d == nil {
		return nil, err
	}
	return d.Lessor.Lessor, nil
}

// Get implements leases.Reader.
func (l localBackend) Get(ctx context.Context, name string) (leases.State, error) {
	return read(ctx, l.node, name, leases.ValidateName(name), func(r reader) (leases.State, error) { return r.Get(ctx, name) })
}

// List implements leases.Reader.
func (l localBackend) List(ctx context.Context, prefix, after string, limit int) (leases.Page, error) {
	return read(ctx, l.node, prefix, leases.ValidateList(prefix, after, limit), func(r reader) (leases.Page, error) { return r.List(ctx, prefix, after, limit) })
}

// Queue implements leases.Reader.
func (l localBackend) Queue(ctx context.Context, name string) ([]leases.Waiter, error) {
	return read(ctx, l.node, name, leases.ValidateName(name), func(r reader) ([]leases.Waiter, error) { return r.Queue(ctx, name) })
}

// Check implements leases.Reader.
func (l localBackend) Check(ctx context.Context, name string, token tokens.Token) (leases.CheckResult, error) {
	h := leases.Ref{Name: name, Token: token}
	return read(ctx, l.node, name, h.Validate(), func(r reader) (leases.CheckResult, error) { return r.Check(ctx, h) })
}

// Get implements leases.Reader.
func (n *Node) Get(ctx context.Context, name string) (leases.State, error) {
	return forward(n, func(b leases.Backend) (leases.State, error) { return b.Get(ctx, name) })
}

// List implements leases.Reader.
func (n *Node) List(ctx context.Context, prefix, after string, limit int) (leases.Page, error) {
	return forward(n, func(b leases.Backend) (leases.Page, error) { return b.List(ctx, prefix, after, limit) })
}

// Queue implements leases.Reader.
func (n *Node) Queue(ctx context.Context, name string) ([]leases.Waiter, error) {
	return forward(n, func(b leases.Backend) ([]leases.Waiter, error) { return b.Queue(ctx, name) })
}

// Check implements leases.Reader.
func (n *Node) Check(ctx context.Context, name string, token tokens.Token) (leases.CheckResult, error) {
	return forward(n, func(b leases.Backend) (leases.CheckResult, error) { return b.Check(ctx, name, token) })
}
