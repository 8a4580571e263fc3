package lessor

import (
	"context"
	"sync"
	"time"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// replicator stores a Lessor's leases and tracks their lifetimes. Queues, sessions and notifications
// belong to the Lessor, and are the same wherever the leases are stored. There are three replicators:
//   - raftReplicator, on a Raft leader, stores ops (commands to the lease table) in the Raft log.
//   - fallbackReplicator, on every member while Raft has no authority, stores the table in the
//     arbiter, split into shards.
//   - domainReplicator, on the delegate of a domain, keeps that domain's table in memory.
//
// A replicator calls Lessor.ended for each lease that ends on this node, other than by a transfer,
// and Lessor.breaking for each lease that an operator breaks (revokes). Below, mu is Lessor.mu.
// Methods that are called with it held must not block, and methods with a context are called
// without it.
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

	// find returns the locally known lease for a name, or nil. It may be out of date.
	find(name string) *leases.Lease

	// lookup is like find, but also returns how the name's last lease ended, if that is known.
	lookup(name string) (*leases.Lease, leases.EndRecord)

	// confirmRead returns nil once find and lookup reflect all changes to a name from before the call.
	// A definite response that does not come from an op's result needs this (N5).
	confirmRead(ctx context.Context, name string) error

	// check is a linearizable leases.Reader.Check. During the grace period after the arbiter has
	// taken over from Raft, a token that it reports as ended may still be restored by its holder,
	// which is called a reclaim.
	check(ctx context.Context, ref leases.Ref) (leases.CheckResult, error)

	// list is a linearizable leases.Reader.List.
	list(ctx context.Context, prefix, after string, limit int) (page, error)

	// setHasWaiters says whether requests wait for a name, so that the end of its lease should be
	// detected promptly. It is called with mu held.
	setHasWaiters(name string, hasWaiters bool)

	// renew and reclaim behave as in leases.Session: they return one error for each lease, or an error
	// for the whole request.
	renew(ctx context.Context, session leases.ID, held []leases.Ref) ([]error, error)
	reclaim(ctx context.Context, s *session, epoch uint32, held []leases.ReclaimRequest) ([]error, error)

	// granted records a grant by this node. waited says whether its request was queued. It is called
	// with mu held.
	granted(l *leases.Lease, waited bool)

	// unconfirmed reports whether l may expire before its TTL, because it was granted from the
	// queue and never renewed. Such a grant may have a short first deadline, in case its waiter has
	// died (S45). It is called with mu held.
	unconfirmed(l *leases.Lease) bool

	// maxRemaining returns how long l can last without a renewal. It is called with mu held.
	maxRemaining(l *leases.Lease) time.Duration

	// longestTTL returns the longest TTL of a held lease, for Lessor.LongestTTL. It is called with mu
	// held.
	longestTTL() time.Duration

	// shards returns the layout of the arbiter's shards, and the bytes that the leases take in each.
	// Both are zero without an arbiter.
	shards() (layout leases.Shards, usedBytes []uint32)

	// all returns the locally known leases.
	all() []*leases.Lease

	// count returns the number of locally known leases.
	count() int
}

// page is a range of held leases, sorted by name.
type page struct {
	at     leases.Position // of the table when the page was read
	leases []*leases.Lease
	more   bool // more leases follow
}
