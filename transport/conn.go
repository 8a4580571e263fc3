package transport

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/logqueue"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

const maxAddrs = 64

// DialConfig describes how to reach a cluster.
type DialConfig struct {
	Addrs   []string // "host:port" of 1 to 64 nodes or TCP load balancers
	TLS     *TLS     // nil: plaintext
	Network Network  // nil: TCP
	Log     *slog.Logger
	// Cluster is the ID of the only cluster to use. If it is zero, that is the first one that responds.
	Cluster leases.ID
	// FailOnMismatch reports a TLS failure or another cluster at every address as leases.ErrInvalid, which
	// clients do not retry. It applies only until the cluster has been reached once.
	FailOnMismatch bool
	// Direct uses only Addrs and redirects, and never asks a member to forward a call. Members set
	// it when they forward, so that a call cannot travel in a loop.
	Direct bool
	// NewClient says that the caller holds no lease before its first session on this Conn. Until then, a busy
	// member may delay it, and a cluster with too many clients refuses the session with leases.ErrExhausted.
	NewClient bool
}

// Conn is a connection to a cluster. It implements leases.Backend and is safe for concurrent use.
// It discovers the other members, and tries them after the configured addresses.
// It pins the ID of one cluster (see DialConfig.Cluster) and rejects responses from any other.
type Conn struct {
	cfg      DialConfig
	flushLog func(context.Context)
	ctx      context.Context // canceled by Close
	cancel   context.CancelCauseFunc
	running  sync.WaitGroup         // searches and session goroutines; Close waits for them
	ticket   atomic.Pointer[string] // the latest reconnect ticket, admission.NoTicket or nil
	reached  atomic.Bool            // the pinned cluster has responded

	addrCheck addrCheck

	mu           sync.Mutex             // guards the fields below
	pinned       leases.ID              // zero: no cluster yet
	links        map[string]*link       // active and idle links by key
	active       map[*link]bool         // links in use, including replaced ones
	addrs        []string               // cfg.Addrs, or the twin that has the session; replaced, never modified
	members      []string               // discovered addresses; replaced, never modified
	start        int                    // index in addrs where the next search starts
	first        string                 // if set, the address to try first
	avoid        string                 // if set, where the last session stream failed
	watchAvoid   string                 // if set, where the last watch failed
	anyNodeStart int                    // like start, for calls that any node can serve
	anyNodeFirst string                 // like first, for those calls
	delegates    map[string]string      // by domain, the address that served it last
	unreachable  map[string]unreachable // by address
	reconnect    reconnectState
	admission    admissionBackoff
}

var _ leases.Backend = (*Conn)(nil)

var errConnClosed = fmt.Errorf("%w: connection is no longer usable", leases.ErrClosed)

// Dial returns a Conn that connects on first use. Its errors are of type *leases.InvalidError.
func Dial(cfg DialConfig) (*Conn, error) {
	if len(cfg.Addrs) == 0 || len(cfg.Addrs) > maxAddrs {
		return nil, &leases.InvalidError{
			Field: "addresses", Value: fmt.Sprint(len(cfg.Addrs)), Want: fmt.Sprintf("from 1 to %d", maxAddrs),
		}
	}

	for _, addr := range cfg.Addrs {
		if host, port, err := net.SplitHostPort(addr); err != nil || host == "" || port == "" {
			return nil, &leases.InvalidError{Field: "address", Value: addr, Want: `"host:port"`}
		}
	}
	if cfg.Network == nil {
		cfg.Network = TCP()
	}
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}

	cfg.Addrs = slices.Clone(cfg.Addrs)
	ctx, cancel := context.WithCancelCause(context.Background())
	c := &Conn{
		cfg: cfg, ctx: ctx, cancel: cancel, links: map[string]*link{}, active: map[*link]bool{},
		pinned: cfg.Cluster, addrCheck: addrCheck{done: make(chan struct{})},
		addrs: cfg.Addrs, delegates: map[string]string{}, unreachable: map[string]unreachable{},
		reconnect: reconnectState{backends: map[string]string{}, pending: map[pendingKey]*pendingOpen{}},
	}

	c.addrCheck.conn = c
	if cfg.NewClient {
		c.ticket.Store(new(admission.NoTicket))
	}

	c.cfg.Log, c.flushLog = logqueue.Wrap(cfg.Log)
	return c, nil
}

// Close ends all sessions, calls and watches and waits for their goroutines, so it must not be
// called from an event or watch callback. It is idempotent.
func (c *Conn) Close() error {
	defer c.flushLog(context.Background())
	c.mu.Lock()
	c.cancel(errConnClosed)
	c.mu.Unlock()
	c.running.Wait()
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, l := range c.links { // only idle links remain
		l.close()
	}
	clear(c.links)
	return nil
}

// Idle reports whether no call or session is using a connection.
func (c *Conn) Idle() bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	return len(c.active) == 0
}

// enter reports whether c is open. If so, the caller must call c.running.Done.
func (c *Conn) enter() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ctx.Err() != nil {
		return false
	}
	c.running.Add(1)
	return true
}

// Open opens a session at the serving node, or at the delegate of a domain. It tries each address
// for about a second and follows redirects. An address that is slow to connect loses its turn. If
// the serving node or delegate is unreachable, another member forwards the session. So does a member
// to which many clients reconnect at once.
//
// The first configured address that responds takes a free domain. Such a busy member may take one whose
// session has just ended.
func (c *Conn) Open(ctx context.Context, id leases.ID, domain string, on func(leases.Event)) (leases.Session, error) {
	if id.IsZero() {
		return nil, &leases.InvalidError{Field: "session", Value: "zeros", Want: "16 random bytes"}
	}
	if err := leases.ValidateDomain(domain); domain != "" && err != nil {
		return nil, err
	}
	if s, err := c.reopen(ctx, id, domain, on); err != nil {
		return nil, err
	} else if s != nil {
		return s, nil
	}
	if err := c.awaitBackoff(ctx, false); err != nil {
		return nil, err
	}

	var opened *session
	err := c.searchFor(ctx, domain, func(ctx context.Context, l *link, _ *search) (err error) {
		opened, err = c.open(ctx, l, id, domain, on)
		return err
	})
	if err != nil {
		c.recordFailedOpen(err)
		return nil, err
	}
	return opened, nil
}

// Status describes the cluster and, if name is not empty, that lease. If no serving node is found,
// it returns another node's view, in which Lease is nil and Cluster.Serving is false or
// Cluster.RenewError is set. It fails only if no node responds.
func (c *Conn) Status(ctx context.Context, name string) (*coorddv1.StatusResponse, error) {
	if name != "" {
		if err := leases.ValidateName(name); err != nil {
			return nil, err
		}
	}

	var best *coorddv1.StatusResponse
	consider := func(r *coorddv1.StatusResponse) {
		view := r.GetCluster() // a leader knows best why it is not serving
		if best == nil ||
			view.GetLeader() != "" && (best.GetCluster().GetLeader() == "" || view.GetLeader() == view.GetNode()) {
			best = r
		}
	}

	err := c.searchFor(ctx, "", func(ctx context.Context, l *link, s *search) error {
		r, err := c.nodeStatus(ctx, l, name)
		if err != nil {
			// A node that cannot read the lease may still describe the cluster.
			if name != "" && !isAccessError(err) {
				if view, err := c.nodeStatus(ctx, l, ""); err == nil {
					consider(view)
				}
			}
			return err
		}
		if r.GetCluster().GetServing() && (name != "" || r.GetCluster().GetRenewError() == "") {
			best = r
			return nil
		}
		consider(r)
		return notServing(r.GetCluster(), s)
	})
	if best != nil && !isAccessError(err) {
		return best, nil
	}
	return nil, err
}

// notServing returns the failure of a node with this view, and points s to the nodes that may serve.
func notServing(view *coorddv1.ClusterStatus, s *search) error {
	if !view.GetServing() && view.GetLeaderAddress() != "" &&
		(view.GetLeader() == "" || view.GetLeader() != view.GetNode()) {
		return &leases.NotLeaderError{Node: view.GetNode(), Leader: view.GetLeaderAddress()}
	}
	s.hint(view.GetLeaderAddress())
	for _, m := range view.GetMembers() {
		if view.GetServing() && m.GetReachable() && !m.GetNoArbiter() {
			s.hint(m.GetAddress()) // in fallback mode, another member may reach the arbiter
		}
	}
	return &leases.UnavailableError{Reason: "node is not serving: " + view.GetState()}
}

// ClusterStatus is like Status without a name. If it finds no serving node, it lets a member look for one. That
// member may have been left out by the others, whose addresses the caller may be unable to reach.
func (c *Conn) ClusterStatus(ctx context.Context) (*coorddv1.ClusterStatus, error) {
	resp, err := c.Status(ctx, "")
	view := resp.GetCluster()
	if err != nil || view.GetServing() || view.GetLeader() == view.GetNode() {
		return view, err
	}

	s := c.newSearch("")
	s.timeout = lastTryTimeout
	_, _ = c.walk(ctx, s, func(ctx context.Context, l *link, _ *search) error {
		r, err := coorddv1.NewCoorddClient(l.cc).Status(ctx, &coorddv1.StatusRequest{Verdict: true})
		if err == nil && r.GetCluster().GetCluster() == view.GetCluster() {
			view = r.GetCluster()
		}
		return err
	})
	return view, nil
}

func (c *Conn) nodeStatus(ctx context.Context, l *link, name string) (*coorddv1.StatusResponse, error) {
	r, err := coorddv1.NewCoorddClient(l.cc).Status(ctx, &coorddv1.StatusRequest{Name: name})
	if err != nil {
		return nil, wire.ReadError(err)
	}
	if id, err := leases.ParseID(r.GetCluster().GetCluster()); err == nil {
		return r, c.checkCluster(id, false)
	}
	return r, nil // the node has no cluster yet
}

// checkCluster returns a *leases.WrongClusterError if another cluster is pinned. If none is pinned
// and pin is true, it pins this one.
func (c *Conn) checkCluster(cluster leases.ID, pin bool) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.pinned.IsZero() && c.pinned != cluster {
		return &leases.WrongClusterError{Want: c.pinned, Got: cluster}
	}
	if pin {
		c.pinned = cluster
		c.reached.Store(true)
	}
	return nil
}

// pinnedCluster returns the pinned cluster ID, or nil.
func (c *Conn) pinnedCluster() []byte {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.pinned.IsZero() {
		return nil
	}
	return bytes.Clone(c.pinned[:])
}

// startSession starts the session's goroutines. It returns false if c is closed.
func (c *Conn) startSession(s *session, token string, standbys []string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ctx.Err() != nil {
		return false
	}

	s.link.timeouts.Store(0)
	s.balanced = c.isBalancer(s.link.addr)
	if s.domain == "" {
		c.avoid = ""
		c.reconnect.abandoned = ""
		c.reconnect.refused = false
	}

	delete(c.reconnect.outages, s.domain)
	c.reconnect.cancelPending(s.domain)
	c.reconnect.estimate = s.info.ReconnectTime
	if !c.cfg.Direct && len(standbys) > 0 {
		// After a failover, only a few clients can afford a handshake each before the next.
		soon := c.reconnect.standbys == nil || s.info.ReconnectTime == 0 && !s.balanced
		c.chooseStandby(s, standbys)
		c.running.Go(func() { s.keepStandby(soon) })
	}

	s.link.refs++
	// Under overload, a member guarantees only a few sessions to each connection of a client.
	s.link.sessions++
	if !c.cfg.Direct && s.link.sessions >= admission.OwnCalls && c.links[s.link.key] == s.link {
		delete(c.links, s.link.key)
	}

	c.running.Go(s.send)
	c.running.Go(s.receive)
	if token != "" {
		c.running.Go(func() { s.refreshToken(token) })
	}

	c.cfg.Log.Debug("session opened", "node", s.info.Node, "addr", s.link.addr)
	return true
}

// policyChanged reports whether a member ended a stream only to apply a new policy. The client must
// return to that member. If all clients dialed the others at once, the handshakes could outlast leases.
func policyChanged(err error) bool { return errors.Is(err, leases.CausePolicyChanged) }

// sessionEnded releases the session's link and steers the next search away from its node.
func (c *Conn) sessionEnded(s *session, err error) {
	// A client closes its session after a timeout. If the node is only busy, a new connection would
	// queue behind all other handshakes. So the link stays until it times out again without any data.
	closed := errors.Is(err, leases.ErrClosed)
	if closed {
		s.link.lastRead.Store(int64(-redialAfter))
	}

	c.mu.Lock()
	s.link.sessions--
	if s.choosesStandby() {
		c.reconnect.disturbed = time.Now()
	}

	balanced := s.dependsOnBalancer()
	redial := closed && balanced && c.mayBalance(s.link.addr)
	switch {
	case policyChanged(err):
		if s.domain == "" {
			c.first = s.link.addr
		}
	case s.domain != "":
		delete(c.delegates, s.domain)
		o := outage{began: time.Now(), link: s.link}
		if closed {
			o.abandoned = s.link.addr
		}
		c.reconnect.setOutage(s.domain, o)
	default:
		c.avoid = s.link.addr
		c.first = ""
		c.reconnect.setOutage("", outage{began: time.Now(), link: s.link})
		if closed {
			c.reconnect.abandoned = s.link.addr
		} else if errors.Is(err, leases.ErrUnavailable) ||
			errors.Is(err, leases.ErrNotLeader) && !balanced { // a leader hands over before it stops
			c.reconnect.stopped = s.link.addr
		}
		if other, ok := errors.AsType[*leases.NotLeaderError](err); ok {
			c.first = other.Leader
		}
	}

	c.mu.Unlock()
	c.cfg.Log.Debug("session ended", "node", s.info.Node, "addr", s.link.addr, "err", err)
	c.releaseLink(s.link, s.link.needsRedial(redial) || policyChanged(err) && c.hasOldName(s.link))
}
