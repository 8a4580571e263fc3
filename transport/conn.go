package transport

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/coordd/coordd/internal/logqueue"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/leases"
)

// Only the serving node can grant leases. That is the Raft leader, or any member in fallback mode, in
// which the leases are kept in an external store, the arbiter. Names in a domain, such as @jobs/42,
// are granted by the member that is the domain's delegate.
//
// The simple way to reach those nodes is to dial each address in turn and follow redirects. A search
// (search.go) does that, over one link, or gRPC connection, per address (link_pool.go). Three
// problems force the rest of the package:
//
//   - A lost site drops packets instead of refusing connections, and a holder must find another
//     member before its lease ends. See connect.go and discover.go.
//   - After a failover, all clients reconnect at once, and their TLS handshakes can outlast their
//     leases. See standby.go, reopen.go and admission.go.
//   - An address may be a load balancer, behind which the members cannot be reached directly. See
//     balancer.go and forward.go.

const maxAddrs = 64

// DialConfig describes how to reach a cluster. Only Addrs is required.
type DialConfig struct {
	Addrs   []string     // "host:port" of 1 to 64 nodes or TCP load balancers
	TLS     *TLS         // nil: plaintext
	Network Network      // nil: TCP
	Log     *slog.Logger // nil: no logging

	// Cluster is the ID of the only cluster to use. If it is zero, the Conn uses the first cluster
	// that responds.
	Cluster leases.ID

	// FailOnMismatch reports a TLS failure or another cluster at every address as leases.ErrInvalid,
	// which clients do not retry. It applies only until the cluster has been reached once.
	FailOnMismatch bool

	// Direct uses only Addrs and redirects, and never asks a member to forward a call. Members set
	// it when they forward, so that a call cannot travel in a loop. Applications leave it false.
	Direct bool

	// NewClient says that the caller holds no lease before its first session on this Conn. Until
	// then, a busy member may delay it, and a cluster with too many clients refuses the session with
	// leases.ErrExhausted.
	NewClient bool
}

// Conn is a connection to a cluster. It implements leases.Backend and is safe for concurrent use.
//
// It discovers the other members, and tries them after the configured addresses. It pins the ID of
// one cluster (see DialConfig.Cluster) and rejects responses from any other.
type Conn struct {
	cfg      DialConfig
	flushLog func(context.Context)

	ctx     context.Context // canceled by Close
	cancel  context.CancelCauseFunc
	running sync.WaitGroup // calls and goroutines that Close waits for; see enter

	// ticket is the latest reconnect ticket, which gives a handshake priority at a busy member. It
	// is admission.NoTicket while the client is new (see isNew), and otherwise nil or empty if there is
	// no ticket.
	ticket  atomic.Pointer[string]
	reached atomic.Bool // the pinned cluster has responded

	addrCheck addrCheck

	mu     sync.Mutex // guards the fields below
	pinned leases.ID  // zero until a cluster is pinned; it never changes afterwards

	// A link is closed when it leaves the last of these maps. See link_pool.go.
	links  map[string]*link // by link.key, the links that the next calls will use
	active map[*link]bool   // the links that have users

	// addrs is cfg.Addrs, except that a load balancer may appear under its twin name if the session
	// uses that. members has the addresses that the members advertise. Both slices are replaced,
	// never modified.
	addrs   []string
	members []string

	// These fields tell the next search where to begin. An empty address means no preference.
	start        int               // index in addrs where a search for the serving node starts
	first        string            // an address that it tries before those
	avoid        string            // an address that it tries last, because a session ended there
	anyNodeStart int               // like start, for calls that any node can serve
	anyNodeFirst string            // like first, for those calls
	watchAvoid   string            // like avoid, for watches
	delegates    map[string]string // like first, for each domain

	unreachable map[string]unreachable // recent failures, by address
	reconnect   reconnectState
	admission   admissionBackoff
}

var _ leases.Backend = (*Conn)(nil)

var errConnClosed = fmt.Errorf("%w: connection is no longer usable", leases.ErrClosed)

// Dial returns a Conn that connects on first use. The caller must close it. Errors are of type
// *leases.InvalidError.
func Dial(cfg DialConfig) (*Conn, error) {
	if err := validateAddrs(cfg.Addrs); err != nil {
		return nil, err
	}

	cfg.Addrs = slices.Clone(cfg.Addrs)
	if cfg.Network == nil {
		cfg.Network = TCP()
	}
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}

	ctx, cancel := context.WithCancelCause(context.Background())
	c := &Conn{
		cfg:         cfg,
		ctx:         ctx,
		cancel:      cancel,
		addrCheck:   addrCheck{done: make(chan struct{})},
		pinned:      cfg.Cluster,
		links:       map[string]*link{},
		active:      map[*link]bool{},
		addrs:       cfg.Addrs,
		delegates:   map[string]string{},
		unreachable: map[string]unreachable{},
		reconnect:   reconnectState{backends: map[string]string{}, pending: map[pendingKey]*pendingOpen{}},
	}
	c.addrCheck.conn = c
	c.cfg.Log, c.flushLog = logqueue.Wrap(cfg.Log)

	if cfg.NewClient {
		c.ticket.Store(new(admission.NoTicket))
	}
	return c, nil
}

func validateAddrs(addrs []string) error {
	if len(addrs) == 0 || len(addrs) > maxAddrs {
		return &leases.InvalidError{
			Field: "addresses", Value: fmt.Sprint(len(addrs)), Want: fmt.Sprintf("from 1 to %d", maxAddrs),
		}
	}

	for _, addr := range addrs {
		host, port, err := net.SplitHostPort(addr)
		valid := err == nil && host != "" && port != ""
		if !valid {
			return &leases.InvalidError{Field: "address", Value: addr, Want: `"host:port"`}
		}
	}
	return nil
}

// Close ends all sessions, calls and watches and waits for their goroutines, so it must not be
// called from an event or watch callback. It is idempotent.
func (c *Conn) Close() error {
	defer c.flushLog(context.Background())

	// The lock keeps enter from adding to running once Wait has begun.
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

// Idle reports whether no call or session is using a connection. A member uses it to close the Conns
// that it no longer needs.
func (c *Conn) Idle() bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	return len(c.active) == 0
}

// enter registers work that Close must wait for. It returns false if c is closed. Otherwise the
// caller must call c.running.Done.
func (c *Conn) enter() bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.ctx.Err() != nil {
		return false
	}

	c.running.Add(1)
	return true
}
