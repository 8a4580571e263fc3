// Package lessor serves lease requests on one node.
//
// The lease table (package table) only records who holds which name. A lessor adds everything that
// involves clients or time: sessions, queues of waiters, renewals and expiry. It changes the table
// by proposing commands, called ops.
//
// An acquire arrives on a session (session.go, acquire.go) and enters the FIFO queue for its name
// (queue.go). When it is first and the name is free, it is proposed (grant.go) to a replicator,
// which stores it in the Raft log (raft.go), in the arbiter (fallback.go) or only in memory
// (domain.go). The end of a lease advances its queue.
//
// A leader and a delegate keep deadlines only in memory (owned.go). Quorum checks keep a deposed
// leader from responding (quorum.go).
//
// Labels such as W1 and S40 refer to docs/design/protocol.md and protocol-rationale.md. Unless a
// type has its own mutex, "mu" in a comment means Lessor.mu.
package lessor

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/protocol/proof"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/await"
)

// Lessor serves lease requests for as long as this node has one particular right to do so:
//   - a Raft term that it leads, in a cluster without an arbiter;
//   - with an arbiter, a window within such a term, in which no other member can take over;
//   - a fallback epoch, in which all members keep the leases in the arbiter; or
//   - a delegation, its own lease on a domain of names, which it then serves from memory.
//
// A stopped lessor never resumes. The node creates a new one, and clients queue again.
//
// The simple design would lock the table, apply an op and respond. But an op must be replicated
// first, which takes a round trip, and a request may wait for its name indefinitely. So no request
// holds the lock while it waits. The lessor records it, proposes its op when its turn comes, and
// responds from the op's callback.
//
// Whenever mu is free:
//   - A name has at most one acquire or transfer from its queue in flight, that is, proposed and
//     without a result.
//   - queues has no entry without a waiting or in-flight request.
//   - waiters, inflight and ttls count exactly the requests that wait or are in flight.
//
// Call Init and then Run before any other method. It is safe for concurrent use.
type Lessor struct {
	// These fields are constant after Init.
	cfg        Config
	authority  Authority // says when a Raft leader that has an arbiter may serve; otherwise nil
	replicator replicator
	domain     string          // such as "@jobs"; empty if it serves the cluster's own table
	ctx        context.Context // ends when the lessor stops
	counts     *leaseCounts    // one stripe of the busiest counters, so that lessors rarely contend

	mu        sync.Mutex                          // guards the fields below and the replicator's state
	queues    map[string]*waitQueue               // by lease name
	positions positionUpdates                     // queues whose waiters have moved
	lastSeq   uint64                              // sequence number of the latest acquire
	waiters   int                                 // queued acquires, across all queues
	inflight  int                                 // proposed grants without a result
	ttls      ttlCounts                           // of queued and in-flight acquires
	sessions  map[leases.ID]map[*session]struct{} // the open connections of each session ID
	withdrawn withdrawals                         // acquires that their clients have canceled
	grace     gracePeriod                         // the pause in grants after a takeover; fallback mode only
	draining  drainState                          // the orderly shutdown before a handover to the arbiter
	signer    *proof.Signer                       // signs grants; not safe for concurrent use
}

// Config holds the settings common to all lessors.
type Config struct {
	Node    string // this node's name, for error messages
	Term    uint64 // 0 unless it serves a Raft term
	Clock   clock.Clock
	Limits  Limits
	Rules   rules.Set // lets tests turn off a safety rule
	Metrics *Metrics
	Log     *slog.Logger

	ProofKey proof.Key // signs grants and verifies reclaims
}

// Limits caps the number of leases, and of in-flight and queued acquires.
type Limits struct {
	Inflight       int           // grants in flight, beyond which an acquire of a free name fails
	Waiters        int           // queued acquires, across all names
	WaitersPerName int           // queued acquires for one name
	TTL            time.Duration // longest TTL of a new lease; 0 means no limit
	Leases         int           // in a table without shards; 0 means no limit
}

// maxBatch limits how many leases or requests a bulk operation handles each time it locks mu, so
// that renewals do not wait long for the lock.
const maxBatch = 1000

// retryDelay is the shortest pause before a failed expiry or queued acquire is proposed again.
const retryDelay = 100 * time.Millisecond

// Init loads the current leases. The lessor stops when ctx ends.
func (le *Lessor) Init(ctx context.Context) {
	le.mu.Lock()
	defer le.mu.Unlock()

	le.ctx = ctx
	le.counts = le.cfg.Metrics.nextStripe()
	le.queues = map[string]*waitQueue{}
	le.ttls = ttlCounts{}
	le.signer = le.cfg.ProofKey.Signer()
	le.sessions = map[leases.ID]map[*session]struct{}{}
	le.withdrawn = newWithdrawals()
	le.positions = newPositionUpdates()

	le.replicator.init()
}

// Run starts the background goroutines in running. They stop when ctx ends, which must be the
// context that was passed to Init.
func (le *Lessor) Run(ctx context.Context, running *sync.WaitGroup) {
	le.replicator.run(ctx, running)
	running.Go(func() { le.positionLoop(ctx) })
}

// Term returns Config.Term.
func (le *Lessor) Term() uint64 { return le.cfg.Term }

// servesDomain reports whether this is a delegate's lessor. See Domain.
func (le *Lessor) servesDomain() bool { return le.domain != "" }

// stopped reports whether the context passed to Init has ended.
func (le *Lessor) stopped() bool { return le.ctx.Err() != nil }

func (le *Lessor) stoppedError() error { return le.replicator.stoppedError() }

// checkServing returns an error if the lessor is stopped or draining. The caller must hold mu.
func (le *Lessor) checkServing() error {
	if le.stopped() {
		return le.stoppedError()
	}
	return le.draining.reason
}

// find returns the locally known lease for a name, or nil. That may be out of date, so a definite
// response also needs replicator.confirmRead.
func (le *Lessor) find(name string) *leases.Lease { return le.replicator.find(name) }

// propose submits op, and calls callback once with its result or an error, possibly before it
// returns. The caller must hold mu, and callback runs with mu held.
func (le *Lessor) propose(op table.Op, callback fsm.Callback) {
	if err := le.checkServing(); err != nil {
		callback(table.Result{}, err)
		return
	}

	var err error
	if le.servesDomain() {
		// A domain applies the op at once, so nothing is left to drain or resubmit.
		err = le.replicator.propose(op, callback)
	} else {
		err = le.replicate(op, callback)
	}
	if err != nil {
		callback(table.Result{}, err)
	}
}

// replicate submits op and counts it, so that Drain can wait for it. An op applies only in the
// epoch in which it was proposed. A leader can raise the epoch, for example to get more fencing
// tokens, and replicate then resubmits the op (N6). If it returns an error, callback is not called.
// The caller must hold mu.
func (le *Lessor) replicate(op table.Op, callback fsm.Callback) error {
	err := le.replicator.propose(op, func(result table.Result, err error) {
		le.draining.proposed--

		if err == nil && result.Outcome == table.StaleEpoch {
			le.cfg.Metrics.stale.Inc()
			le.repropose(op, callback) // the replicator gives it the current epoch
		} else {
			callback(result, err)
		}

		le.signalIfDrained()
	})
	if err != nil {
		return err
	}

	// The callback cannot have run yet. The Raft and fallback replicators only queue the op, and
	// take mu before they call back.
	le.draining.proposed++
	return nil
}

// repropose resubmits an op from an earlier epoch. It must not grant a lease to an acquire that its
// client has canceled (withdrawn) meanwhile: the withdrawal may already have been applied in the
// new epoch, and nothing would then release the lease. The caller must hold mu.
func (le *Lessor) repropose(op table.Op, callback fsm.Callback) {
	switch op.Kind {
	case table.KindAcquire:
		if le.withdrawn.has(attemptKey{op.Session, op.Attempt}, le.cfg.Clock) {
			callback(table.Result{}, attemptWithdrawn(op.Name))
			return
		}
	case table.KindTransfer:
		if le.withdrawn.has(attemptKey{op.Successor, op.Attempt}, le.cfg.Clock) {
			op.Kind = table.KindRelease // the holder still gives up the lease, but nobody gets it
		}
	}

	le.propose(op, callback)
}

// proposeAndWait submits op and waits for its result. If ctx ends first, the outcome is unknown.
// The caller must not hold mu.
func (le *Lessor) proposeAndWait(ctx context.Context, op table.Op) (table.Result, error) {
	callback, wait := await.Result()

	le.mu.Lock()
	le.propose(op, callback)
	le.mu.Unlock()

	return wait(ctx)
}

// ended counts the end of a lease and offers its name to the first waiter. It notifies the holder
// if the lease expired or was broken, because the holder did not ask for that. The caller must hold
// mu.
func (le *Lessor) ended(l *leases.Lease, end leases.EndRecord) {
	le.counts.ended[end.Reason].Add(1)

	if end.Reason == leases.ReasonExpired || end.Reason == leases.ReasonBroken {
		le.notifyHolder(l, leases.Ended{Ref: l.Ref(), Err: end.Err()})

		if leases.IsDomain(l.Name) {
			le.cfg.Log.Warn("domain ended without a handover and is free again", "domain", l.Name,
				"delegate", l.Owner.Label, "reason", end.Reason)
		}
	}

	le.advance(l.Name)
}

// breaking notifies the holder that an operator broke its lease, which is still held but cannot be
// renewed. The caller must hold mu.
func (le *Lessor) breaking(l *leases.Lease) { le.notifyHolder(l, leases.Breaking{Ref: l.Ref()}) }

// notifyHolder sends an event on each of the holder's connections. The caller must hold mu.
func (le *Lessor) notifyHolder(l *leases.Lease, event leases.Event) {
	for s := range le.sessions[l.Session] {
		s.notify(event)
	}
}

// checkDomain rejects a name that another lessor serves, so that it is not reported as free.
func (le *Lessor) checkDomain(name string) error {
	if domain := leases.DomainOf(name); domain != le.domain {
		return leases.Invalidf("name", name, "a name in the session's domain %q: open a session for domain %q",
			le.domain, domain)
	}
	return nil
}

// validateRef returns a *leases.InvalidError unless ref is valid for this lessor.
func (le *Lessor) validateRef(ref leases.Ref) error {
	if err := ref.Validate(); err != nil {
		return err
	}
	return le.checkDomain(ref.Name)
}

// heldBy reports whether l, which may be nil, has ref's token and belongs to session.
func heldBy(l *leases.Lease, session leases.ID, ref leases.Ref) bool {
	return l != nil && l.Token == ref.Token && l.Session == session
}

// notHeld returns the error for a request about a lease that is not held. end says how it ended, as
// far as that is known.
func notHeld(ref leases.Ref, end leases.EndRecord) error {
	return &leases.NotHeldError{Name: ref.Name, Token: ref.Token, Reason: end.Reason, Next: end.Next}
}
