package lessor

import (
	"context"
	"sync"
	"time"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// replicator stores leases and tracks their lifetimes, in the Raft log, the arbiter or a
// delegate's memory. Queues, sessions and notifications belong to the Lessor and are always the same.
//
// A replicator calls Lessor.ended for each lease that ends on this node and Lessor.breaking for
// each broken lease. Methods that are called with Lessor.mu held must not block.
type replicator interface {
	// init is called first, with mu held.
	init()
	// run starts background work. When ctx ends, all pending ops fail as unavailable or with an
	// unknown outcome.
	run(ctx context.Context, running *sync.WaitGroup)
	// stoppedError returns the error for requests to a stopped lessor.
	stoppedError() error

	// propose submits op in the current epoch. It is called with mu held. Unless it returns an
	// error, it calls callback once with mu held, possibly before it returns. Callbacks for one name
	// run in op order.
	propose(op table.Op, callback fsm.Callback) error

	// find returns the locally known lease for a name, or nil.
	find(name string) *leases.Lease
	// lookup is like find, but also returns the name's latest end record.
	lookup(name string) (*leases.Lease, leases.EndRecord)
	// confirmRead returns nil once find and lookup reflect all earlier changes to a name (N5).
	confirmRead(ctx context.Context, name string) error
	// check is a linearizable leases.Reader.Check. During a grace period, a token that it reports
	// as ended may still be reclaimed.
	check(ctx context.Context, h leases.Ref) (leases.CheckResult, error)
	// list is a linearizable leases.Reader.List.
	list(ctx context.Context, prefix, after string, limit int) (page, error)
	// setHasWaiters asks for prompt detection of a lease's end. It is called with mu held.
	setHasWaiters(name string, ok bool)

	// renew and reclaim behave as in leases.Session.
	renew(ctx context.Context, session leases.ID, held []leases.Ref) ([]error, error)
	reclaim(ctx context.Context, s *session, epoch uint32, held []leases.ReclaimRequest) ([]error, error)

	// granted records a grant by this node. It is called with mu held.
	granted(l *leases.Lease, waited bool)
	// unconfirmed reports whether l may expire before its TTL, because it was granted from the
	// queue and never renewed (S45). It is called with mu held.
	unconfirmed(l *leases.Lease) bool
	// maxRemaining returns how long l can last without a renewal. It is called with mu held.
	maxRemaining(l *leases.Lease) time.Duration

	// LongestTTL returns the longest TTL of a held lease, for lowering the TTL ceiling.
	longestTTL() time.Duration
	// shards returns the shard layout and the bytes used per shard. Both are zero without an
	// arbiter.
	shards() (leases.Shards, []uint32)
	// all returns the locally known leases.
	all() []*leases.Lease
	// count returns the number of locally known leases.
	count() int
}

// page is a range of held leases, sorted by name.
type page struct {
	at     leases.Position
	leases []*leases.Lease
	more   bool // more leases follow
}
