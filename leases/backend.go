package leases

import (
	"context"
	"time"

	"github.com/coordd/coordd/tokens"
)

// Backend is the service that a client uses: a connection to a cluster, or an embedded node. It is
// safe for concurrent use.
type Backend interface {
	Reader
	// Open tries once to start a session with the serving node; the caller retries with backoff. It
	// avoids the node on which the previous session failed, if possible. on is called serially for
	// each event and must not block.
	//
	// The session serves only the names for which DomainOf returns domain. If that is not empty, the
	// serving node is the domain's delegate. The first node asked takes a free domain.
	//
	// ErrNotLeader, ErrNoQuorum and ErrUnavailable are retryable and imply nothing about any lease.
	// Open can also return ErrWrongCluster, ErrClosed or, if there are too many domains, ErrExhausted.
	Open(ctx context.Context, session ID, domain string, on func(Event)) (Session, error)
}

// Reader provides read access to leases. It is safe for concurrent use. ErrNotLeader, ErrNoQuorum,
// ErrUnavailable and ErrUnknownOutcome are retryable.
//
// A prefix such as "@jobs/" selects names in that domain. Any other prefix selects replicated
// leases, which include the domains but not the names in them.
type Reader interface {
	// Get returns the state of a lease. It is linearizable.
	Get(ctx context.Context, name string) (State, error)
	// List returns up to limit (1 to MaxPage) held leases whose names start with prefix and are
	// greater than after.
	List(ctx context.Context, prefix, after string, limit int) (Page, error)
	// Queue returns the clients waiting for a lease, in queue order.
	Queue(ctx context.Context, name string) ([]Waiter, error)
	// Check returns the state of a token. It is linearizable.
	Check(ctx context.Context, name string, token tokens.Token) (CheckResult, error)
	// Watch calls on, in order, for all changes after from to names that start with prefix. A zero
	// from means now. The first call has no changes and gives the starting position.
	//
	// Watch runs until ctx ends or an error occurs, including one from on, and never returns nil. A
	// slow watcher blocks no one, but eventually gets ErrMissed. After ErrUnavailable or
	// ErrNoQuorum, resume at another node from the last batch's At.
	Watch(ctx context.Context, prefix string, from Position, on func(Batch) error) error
}

// Session is one client's connection to the serving node. It is safe for concurrent use.
//
// ErrUnavailable means that a call had no effect. ErrUnknownOutcome means that it may have taken
// effect, or still may. If ctx ends first, the error matches ErrUnknownOutcome and ctx's cause.
type Session interface {
	// Info returns what the node reported when the session was opened.
	Info() Info
	// Acquire requests a lease and queues for up to req.Wait. A retry with the same attempt ID
	// returns the same token. If ctx ends, the caller must withdraw the attempt. Errors are
	// ErrHeld, ErrNotHeld (withdrawn), ErrInvalid, ErrExhausted, ErrUnavailable and
	// ErrUnknownOutcome.
	Acquire(ctx context.Context, req AcquireRequest) (Grant, error)
	// Withdraw cancels an attempt. It removes the waiter, or releases the lease if it was granted.
	Withdraw(ctx context.Context, name string, attempt ID) error
	// Renew resets the TTL of each lease. The holder must count it from before the call. The slice
	// has one result per lease: nil, ErrNotHeld, ErrGrace (reclaim the lease) or a transient error.
	// The second result is a transient error that affects all leases.
	//
	// If Info has Shards, an empty batch is a ping. Its error matches ErrExhausted if the arbiter is slow, and
	// ErrUnavailable if the node cannot reach it.
	Renew(ctx context.Context, batch []Ref) ([]error, error)
	// Reclaim restores leases that are still valid after Renew returned a *GraceError for epoch.
	// Its results have the same meaning as those of Renew, plus ErrInvalid for a wrong proof.
	Reclaim(ctx context.Context, epoch uint32, batch []ReclaimRequest) ([]error, error)
	// Release ends a lease. It returns ErrNotHeld if the lease had already ended.
	Release(ctx context.Context, ref Ref) error
	// Transfer passes a lease to the waiter with the given Waiter.ID. If that is not possible, it
	// releases the lease and returns false. The holder must stop working before it calls Transfer.
	// It returns ErrNotHeld if the lease had already ended.
	Transfer(ctx context.Context, ref Ref, to ID) (bool, error)
	// Done is closed when the session ends. Err then returns the reason.
	Done() <-chan struct{}
	Err() error
	// Close ends the session and dequeues its waiters. Its leases remain until released or expired.
	Close() error
}

// Info describes the serving node and its cluster.
type Info struct {
	Cluster         ID
	Node            string // the serving node's name
	MaxClockDrift   float64
	MaxTTL          time.Duration
	ElectionTimeout time.Duration
	AuthorityLease  time.Duration // 0 without an arbiter
	// ReconnectTime estimates how long the node's clients need to connect again, and so how slow responses
	// may be after a failover. It is 0 if there are few clients, and behind a load balancer once the
	// session has promptly renewed a lease.
	ReconnectTime time.Duration
	// RenewInterval, if not 0, asks holders to renew this often, or every tenth of a TTL if that is longer. Their
	// leases then have more time left in a takeover. It may change with each renewal.
	RenewInterval time.Duration
	// Shards is the number of shards while the node serves in fallback mode, and otherwise 0.
	Shards uint32
}

// DefaultTTL returns the TTL of an acquire that sets none, in a session for domain, which may be empty. It is the
// constant DefaultTTL, unless the domain allows only less.
func (i Info) DefaultTTL(domain string) time.Duration {
	if domain == "" || i.MaxTTL == 0 {
		return DefaultTTL
	}
	return min(DefaultTTL, i.MaxTTL)
}

// Event is a notification from the serving node: Queued, Ended or Breaking.
type Event interface{ event() }

// Queued reports an attempt's queue position. Position 1 is the front.
type Queued struct {
	Name     string
	Attempt  ID
	Position int
	// Err is not nil if the name seems to be free, but cannot be granted for now. It matches ErrExhausted or
	// ErrUnavailable.
	Err error
}

// Ended notifies a holder that the cluster has ended its lease.
type Ended struct {
	Ref Ref
	Err error // a *NotHeldError
}

// Breaking notifies a holder that an operator broke its lease. Renewals will fail, so the holder
// should stop working and release it.
type Breaking struct{ Ref Ref }

func (Queued) event()   {}
func (Ended) event()    {}
func (Breaking) event() {}
