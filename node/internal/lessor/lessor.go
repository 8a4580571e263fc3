// Package lessor serves lease requests on one node.
//
// An acquire arrives on a session (session.go) and enters the FIFO queue for its name (queue.go).
// When it is first and the name is free, it is proposed to a replicator, which stores it in the Raft
// log (raft.go), in the arbiter (fallback.go) or only in memory (domain.go). The end of a lease
// advances its queue.
//
// A leader and a delegate keep deadlines only in memory (owned.go). Quorum checks keep a deposed
// leader from responding (quorum.go).
package lessor

import (
	"cmp"
	"context"
	"errors"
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

// Lessor serves lease requests during one Raft term, authority window, fallback epoch or
// delegation. Call Init and then Run before any other method. It is safe for concurrent use.
type Lessor struct {
	cfg        Config
	authority  Authority // nil without an arbiter and in fallback mode
	replicator replicator
	domain     string          // empty unless it serves a delegation
	ctx        context.Context // ends when the lessor stops
	counts     *leaseCounts

	mu        sync.Mutex // guards the fields below and the replicator's state
	queues    map[string]*waitQueue
	positions positionUpdates
	lastSeq   uint64    // sequence number of the latest acquire
	waiters   int       // across all queues
	inflight  int       // proposed acquires without a result
	ttls      ttlCounts // of queued and in-flight acquires
	sessions  map[leases.ID]map[*session]struct{}
	withdrawn withdrawals
	grace     gracePeriod
	draining  drainState
	signer    *proof.Signer
}

// Config holds the settings common to all lessors.
type Config struct {
	Node    string // for error messages
	Term    uint64 // 0 unless it serves a Raft term
	Clock   clock.Clock
	Limits  Limits
	Rules   rules.Set
	Metrics *Metrics
	Log     *slog.Logger

	ProofKey proof.Key // signs grants and verifies reclaims
}

// Limits caps the number of leases, and of in-flight and queued acquires.
type Limits struct {
	Inflight, Waiters, WaitersPerName int
	TTL                               time.Duration // longest TTL of a new lease; 0 means no limit
	Leases                            int           // in a table without shards; 0 means no limit
}

// Init loads the current leases. The lessor stops when ctx ends.
func (le *Lessor) Init(ctx context.Context) {
	le.mu.Lock()
	defer le.mu.Unlock()
	le.ctx, le.counts = ctx, le.cfg.Metrics.nextStripe()
	le.queues = map[string]*waitQueue{}
	le.ttls = ttlCounts{}
	le.signer = le.cfg.ProofKey.Signer()
	le.sessions = map[leases.ID]map[*session]struct{}{}
	le.withdrawn = newWithdrawals()
	le.positions = newPositionUpdates()
	le.replicator.init()
}

// Run starts the background goroutines in running. They stop when ctx ends.
func (le *Lessor) Run(ctx context.Context, running *sync.WaitGroup) {
	le.replicator.run(ctx, running)
	running.Go(func() { le.positionLoop(ctx) })
}

// Term returns Config.Term.
func (le *Lessor) Term() uint64 { return le.cfg.Term }

// checkServing returns an error if the lessor is stopped or draining. The caller must hold mu.
func (le *Lessor) checkServing() error {
	if le.ctx.Err() != nil {
		return le.stoppedError()
	}
	return le.draining.reason
}

func (le *Lessor) stoppedError() error { return le.replicator.stoppedError() }

// propose submits op. The caller must hold mu, and callback runs with mu held.
func (le *Lessor) propose(op table.Op, callback fsm.Callback) {
	err := le.checkServing()
	switch {
	case err != nil:
	case le.domain != "": // applied at once, so nothing is left to drain or resubmit
		err = le.replicator.propose(op, callback)
	default:
		err = le.replicate(op, callback)
	}
	if err != nil {
		callback(table.Result{}, err)
	}
}

// replicate submits op, and resubmits it if the epoch changes first. The caller must hold mu.
func (le *Lessor) replicate(op table.Op, callback fsm.Callback) error {
	err := le.replicator.propose(op, func(r table.Result, err error) {
		le.draining.proposed--
		if err == nil && r.Outcome == table.StaleEpoch {
			le.cfg.Metrics.stale.Inc()
			le.repropose(op, callback)
		} else {
			callback(r, err)
		}
		le.signalIfDrained()
	})
	if err == nil {
		le.draining.proposed++
	}
	return err
}

// repropose resubmits an op from an earlier epoch. The caller must hold mu.
func (le *Lessor) repropose(op table.Op, callback fsm.Callback) {
	switch {
	case op.Kind == table.KindAcquire && le.withdrawn.has(attemptKey{op.Session, op.Attempt}, le.cfg.Clock):
		// The withdrawal may already have been applied in the new epoch.
		callback(table.Result{}, &leases.NotHeldError{Name: op.Name, Reason: leases.ReasonWithdrawn})
		return
	case op.Kind == table.KindTransfer && le.withdrawn.has(attemptKey{op.Successor, op.Attempt}, le.cfg.Clock):
		op.Kind = table.KindRelease // likewise for the successor
	}
	le.propose(op, callback)
}

func (le *Lessor) proposeAndWait(ctx context.Context, op table.Op) (table.Result, error) {
	callback, wait := await.Result()
	le.mu.Lock()
	le.propose(op, callback)
	le.mu.Unlock()
	return wait(ctx)
}

// recordGrant starts the deadline of a new lease and counts it. The caller must hold mu.
func (le *Lessor) recordGrant(l *leases.Lease, waited bool) {
	le.replicator.granted(l, waited)
	le.counts.grants.Add(1)
}

// ended notifies the holder of an expired or broken lease and advances the queue. The caller must
// hold mu.
func (le *Lessor) ended(l *leases.Lease, e leases.EndRecord) {
	le.counts.ended[e.Reason].Add(1)
	if e.Reason == leases.ReasonExpired || e.Reason == leases.ReasonBroken {
		le.notifyHolder(l, leases.Ended{Ref: l.Ref(), Err: e.Err()})
		if leases.IsDomain(l.Name) {
			le.cfg.Log.Warn("domain ended without a handover and is free again", "domain", l.Name,
				"delegate", l.Owner.Label, "reason", e.Reason)
		}
	}
	le.advance(l.Name)
}

// breaking notifies the holder that its lease was broken. The caller must hold mu.
func (le *Lessor) breaking(l *leases.Lease) { le.notifyHolder(l, leases.Breaking{Ref: l.Ref()}) }

// notifyHolder sends an event on each of the holder's connections. The caller must hold mu.
func (le *Lessor) notifyHolder(l *leases.Lease, e leases.Event) {
	for s := range le.sessions[l.Session] {
		s.notify(e)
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

// validateRef returns a *leases.InvalidError unless h is valid for this lessor.
func (le *Lessor) validateRef(h leases.Ref) error {
	if err := h.Validate(); err != nil {
		return err
	}
	return le.checkDomain(h.Name)
}

func (le *Lessor) find(name string) *leases.Lease { return le.replicator.find(name) }

func (le *Lessor) renew(ctx context.Context, session leases.ID, held []leases.Ref) ([]error, error) {
	for _, h := range held {
		if err := le.validateRef(h); err != nil {
			return nil, err
		}
	}
	return le.replicator.renew(ctx, session, held)
}

// reclaim passes on only the requests with a valid proof, because the replicator may have no record
// to check them against (S80).
func (le *Lessor) reclaim(
	ctx context.Context, s *session, epoch uint32, held []leases.ReclaimRequest,
) ([]error, error) {
	results := make([]error, len(held))
	var proven []leases.ReclaimRequest
	for i, c := range held {
		if err := cmp.Or(c.Validate(), le.checkDomain(c.Name)); err != nil {
			return nil, err
		}
		if le.cfg.Rules.On(rules.ReclaimProof) {
			results[i] = le.cfg.ProofKey.Verify(c.Ref, c.Proof)
		}
		if results[i] == nil {
			proven = append(proven, c)
		}
	}
	if len(proven) == 0 {
		return results, nil
	}

	reclaimed, err := le.replicator.reclaim(ctx, s, epoch, proven)
	if err != nil {
		return nil, err
	}

	for i := range results {
		if results[i] == nil {
			results[i], reclaimed = reclaimed[0], reclaimed[1:]
		}
	}
	return results, nil
}

func (le *Lessor) release(ctx context.Context, session leases.ID, h leases.Ref) error {
	if err := le.validateRef(h); err != nil {
		return err
	}
	r, err := le.proposeAndWait(ctx, releaseOp(session, h))
	return releaseError(h, r, err)
}

func releaseOp(session leases.ID, h leases.Ref) table.Op {
	return table.Op{Kind: table.KindRelease, Name: h.Name, Session: session, Token: h.Token}
}

// releaseError converts the result of a release to an error. During a grace period, releasing an
// unknown lease succeeds, because its holder will not reclaim it.
func releaseError(h leases.Ref, r table.Result, err error) error {
	switch {
	case errors.Is(err, leases.ErrGrace):
		return nil
	case err == nil && r.Outcome != table.Freed:
		return notHeld(h, r.End)
	}
	return err
}

// startRelease is a non-blocking release. If it returns nil, r gets a response no later than the
// end of its session.
func (le *Lessor) startRelease(r *request, h leases.Ref) error {
	le.mu.Lock()
	defer le.mu.Unlock()
	if err := le.admit(r, nil); err != nil {
		return err
	}
	le.propose(releaseOp(r.session.id, h), func(result table.Result, err error) {
		r.reply(leases.Grant{}, releaseError(h, result, err))
	})
	le.advanceEarly(r.session.id, h)
	return nil
}

func notHeld(h leases.Ref, e leases.EndRecord) error {
	return &leases.NotHeldError{Name: h.Name, Token: h.Token, Reason: e.Reason, Next: e.Next}
}
