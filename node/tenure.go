package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/table"
)

// Lessor serves lease requests during one Raft term, authority window or fallback epoch. Call Init
// and then Run before any other method. It is safe for concurrent use.
type tenure struct {
	tenureConfig
	replicator replicator
	ctx        context.Context // ends when the lessor stops

	mu       sync.Mutex // guards the fields below and the replicator's state
	lines    map[string]*line
	places   places
	turns    uint64 // sequence number of the latest acquire
	waiters  int    // across all queues
	claims   int    // proposed acquires without a result
	ttls     ttls   // of queued and in-flight acquires
	sessions map[leases.ID]map[*session]struct{}
	gone     withdrawals
	grace    grace
	draining drain
}

// tenureConfig is what a tenure is made of, whatever its replicator.
type tenureConfig struct {
	node    string
	term    uint64 // of Raft; 0 where the registers are served
	clock   clock.Clock
	limits  limits
	rules   rules.Set
	metrics *metrics
	log     *slog.Logger

	// Where there is a ceiling of TTLs (W5), may reports whether a lease of that TTL may
	// be granted now, and allow waits until one may be, or says why not. may must
	// neither block nor call the tenure, whose mutex is held. nil: there is no ceiling.
	may   func(ttl time.Duration) bool
	allow func(ctx context.Context, ttl time.Duration) error

	// note is told each grant by the registers, which keep no history. It must neither
	// block nor call the tenure, whose mutex is held. nil: nobody is.
	note func(*leases.Lease)
}

type limits struct {
	claims, waiters, waitersPerName int
}

// Init loads the current leases. The lessor stops when ctx ends.
func (t *tenure) begin(ctx context.Context) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.ctx = ctx
	t.lines = map[string]*line{}
	t.ttls = ttls{}
	t.sessions = map[leases.ID]map[*session]struct{}{}
	t.gone = newWithdrawals()
	t.places = newPlaces()
	t.replicator.begin()
}

// Run starts the background goroutines in running. They stop when ctx ends.
func (t *tenure) run(ctx context.Context, running *sync.WaitGroup) {
	t.replicator.run(ctx, running)
	running.Go(func() { t.tellPlaces(ctx) })
}

// checkServing returns an error if the lessor is stopped or draining. The caller must hold mu.
func (t *tenure) serves() error {
	if t.ctx.Err() != nil {
		return t.over()
	}
	return t.draining.reason
}

func (t *tenure) over() error { return t.replicator.over() }

// propose submits op, and resubmits it if the epoch changes first. The caller must hold mu, and
// callback runs with mu held.
func (t *tenure) propose(op table.Op, answer fsm.Callback) {
	err := t.serves()
	if err == nil {
		err = t.replicator.propose(op, func(r table.Result, err error) {
			t.draining.proposed--
			if err == nil && r.Outcome == table.StaleEpoch {
				t.metrics.stale.Inc()
				t.proposeAnew(op, answer)
			} else {
				answer(r, err)
			}
			t.drained()
		})
	}
	if err != nil {
		answer(table.Result{}, err)
		return
	}
	t.draining.proposed++
}

// repropose resubmits an op from an earlier epoch. The caller must hold mu.
func (t *tenure) proposeAnew(op table.Op, answer fsm.Callback) {
	switch {
	case op.Kind == table.KindAcquire && t.gone.has(drawn{op.Session, op.Attempt}, t.clock):
		// The withdrawal may already have been applied in the new epoch.
		answer(table.Result{}, &leases.NotHeldError{Name: op.Name, Reason: leases.ReasonWithdrawn})
		return
	case op.Kind == table.KindTransfer && t.gone.has(drawn{op.Successor, op.Attempt}, t.clock):
		op.Kind = table.KindRelease // likewise for the successor
	}
	t.propose(op, answer)
}

func (t *tenure) decide(ctx context.Context, op table.Op) (table.Result, error) {
	answer, wait := awaited()
	t.mu.Lock()
	t.propose(op, answer)
	t.mu.Unlock()
	return wait(ctx)
}

// Result returns a callback for one op and a function that waits for the callback's result.
func awaited() (answer fsm.Callback, wait func(context.Context) (table.Result, error)) {
	type outcome struct {
		result table.Result
		err    error
	}
	done := make(chan outcome, 1)
	answer = func(r table.Result, err error) { done <- outcome{r, err} }
	wait = func(ctx context.Context) (table.Result, error) {
		select {
		case o := <-done:
			return o.result, o.err
		case <-ctx.Done():
			return table.Result{}, unknown(ctx)
		}
	}
	return answer, wait
}

// ended notifies the holder of an expired or broken lease and advances the queue. The caller must
// hold mu.
func (t *tenure) ended(l *leases.Lease, e leases.EndRecord) {
	t.metrics.endings[e.Reason].Inc()
	if e.Reason == leases.ReasonExpired || e.Reason == leases.ReasonBroken {
		t.tell(l, leases.Ended{Ref: l.Ref(), Err: e.Err()})
	}
	t.advance(l.Name)
}

// breaking notifies the holder that its lease was broken. The caller must hold mu.
func (t *tenure) breaking(l *leases.Lease) { t.tell(l, leases.Breaking{Ref: l.Ref()}) }

// notifyHolder sends an event on each of the holder's connections. The caller must hold mu.
func (t *tenure) tell(l *leases.Lease, e leases.Event) {
	for s := range t.sessions[l.Session] {
		s.on(e)
	}
}

func (t *tenure) find(name string) *leases.Lease { return t.replicator.find(name) }

func (t *tenure) renew(ctx context.Context, session leases.ID, held []leases.Ref) ([]error, error) {
	for _, h := range held {
		if err := h.Validate(); err != nil {
			return nil, err
		}
	}
	return t.replicator.renew(ctx, session, held)
}

func (t *tenure) reclaim(ctx context.Context, session leases.ID, epoch uint32, held []leases.ReclaimRequest) ([]error, error) {
	for _, c := range held {
		if err := c.Validate(); err != nil {
			return nil, err
		}
	}
	return t.replicator.reclaim(ctx, session, epoch, held)
}

func (t *tenure) release(ctx context.Context, session leases.ID, h leases.Ref) error {
	if err := h.Validate(); err != nil {
		return err
	}
	r, err := t.decide(ctx, releaseOp(session, h))
	return released(h, r, err)
}

func releaseOp(session leases.ID, h leases.Ref) table.Op {
	return table.Op{Kind: table.KindRelease, Name: h.Name, Session: session, Token: h.Token}
}

// releaseError converts the result of a release to an error. During a grace period, releasing an
// unknown lease succeeds, because its holder will not reclaim it.
func released(h leases.Ref, r table.Result, err error) error {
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
func (t *tenure) startRelease(r *request, h leases.Ref) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if err := t.admit(r, nil); err != nil {
		return err
	}
	t.propose(releaseOp(r.session.id, h), func(result table.Result, err error) {
		r.reply(leases.Grant{}, released(h, result, err))
	})
	return nil
}

func notHeld(h leases.Ref, e leases.EndRecord) error {
	return &leases.NotHeldError{Name: h.Name, Token: h.Token, Reason: e.Reason, Next: e.Next}
}

// unknown is what a call ends with that ctx has ended. Its caller knows the bound.
func unknown(ctx context.Context) error {
	cause := context.Cause(ctx)
	switch cause {
	case context.DeadlineExceeded:
		cause = inWords{"the time that the call was given is over", cause}
	case context.Canceled:
		cause = inWords{"it was given up", cause}
	}
	return fmt.Errorf("%w: no answer so far: %w", leases.ErrUnknownOutcome, cause)
}

// inWords says better what cause is.
type inWords struct {
	words string
	cause error
}

func (e inWords) Error() string { return e.words }
func (e inWords) Unwrap() error { return e.cause }
