package fsm

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// Log is the part of *raft.Raft that a Proposer uses.
type Log interface {
	// Apply submits an entry. The timeout covers only enqueuing it.
	Apply(entry []byte, timeout time.Duration) raft.ApplyFuture
}

// Callback receives an op's result, or an error that matches leases.ErrUnavailable (not applied) or
// leases.ErrUnknownOutcome. It is called exactly once per op, in log order.
type Callback func(table.Result, error)

// With a distant majority, entries are at least 1/entriesPerRoundTrip of a round trip apart, which
// is the longest that an op waits for its entry. maxInFlight leaves room for disk writes.
const (
	entriesPerRoundTrip = 8
	maxInFlight         = 12
)

// Proposer appends ops to the log during one term. By default one entry is in flight at a time, and
// ops that arrive in the meantime form the next entry. Propose is safe for concurrent use.
type Proposer struct {
	log            Log
	term           uint64
	enqueueTimeout time.Duration
	level          func() uint32
	precheck       func() error                // may be nil
	postcheck      func(context.Context) error // may be nil
	roundTrip      func() time.Duration        // may be nil

	mu    sync.Mutex // guards queue, spare and ended
	queue []proposal
	spare []proposal // empty buffer from a completed batch
	ended error      // set when Run returns
	wake  chan struct{}

	// Only Run uses the fields below.
	buf      []byte         // encode buffer
	inFlight []pendingEntry // in log order
}

// pendingEntry is a batch whose callbacks have not run yet.
type pendingEntry struct {
	batch  []proposal
	future raft.ApplyFuture // nil if the batch was not submitted
	done   chan error       // receives the error for the callbacks, or nil once the entry is applied
}

type proposal struct {
	op       table.Op
	callback Callback
}

// NewProposer returns a proposer for term. The caller must call Run. enqueueTimeout limits how long
// Raft may take to accept an entry. level returns the feature level that the cluster uses.
func NewProposer(log Log, term uint64, enqueueTimeout time.Duration, level func() uint32) *Proposer {
	return &Proposer{
		log: log, term: term, enqueueTimeout: enqueueTimeout, level: level, wake: make(chan struct{}, 1),
	}
}

// SetPrecheck sets a function to call just before each entry is submitted, because the leader's
// window can close while ops are queued (W2). Its error must match leases.ErrUnavailable, and fails
// all ops in the entry. Call SetPrecheck before Run.
func (p *Proposer) SetPrecheck(check func() error) { p.precheck = check }

// SetPostcheck sets a function to call after each entry is applied and before its results are
// delivered (A1). It may block until Run's context ends. If it fails, all ops in the entry have an
// unknown outcome. Call SetPostcheck before Run.
func (p *Proposer) SetPostcheck(check func(context.Context) error) { p.postcheck = check }

// SetRoundTrip sets a function that returns the network round trip of a commit. While it is
// positive, several entries may be in flight. Commit latency would be the wrong signal: it also
// rises when the CPU is saturated, which is when large batches matter most. Call SetRoundTrip
// before Run.
func (p *Proposer) SetRoundTrip(roundTrip func() time.Duration) { p.roundTrip = roundTrip }

// Propose queues op without blocking. The callback runs on Run's goroutine. After Run has returned,
// Propose returns leases.ErrUnavailable and never calls it.
func (p *Proposer) Propose(op table.Op, callback Callback) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.ended != nil {
		return p.ended
	}
	p.queue = append(p.queue, proposal{op, callback})
	select {
	case p.wake <- struct{}{}:
	default:
	}
	return nil
}

// Run proposes ops until ctx ends. Queued ops then fail with leases.ErrUnavailable, and ops in
// flight with leases.ErrUnknownOutcome.
func (p *Proposer) Run(ctx context.Context) {
	defer p.end()
	spacing := time.NewTimer(time.Hour)
	defer spacing.Stop()
	var (
		spaced  <-chan time.Time // fires when the next entry may overlap the last one
		overlap bool             // spaced has fired
	)

	for ctx.Err() == nil {
		var wake <-chan struct{}
		if len(p.inFlight) == 0 || overlap && len(p.inFlight) < maxInFlight {
			if batch, data := p.next(); len(batch) == 0 {
				wake = p.wake
			} else {
				spaced = nil
				overlap = false
				if d := p.spacing(); d > 0 {
					spacing.Reset(d)
					spaced = spacing.C
				}
				p.inFlight = append(p.inFlight, p.submit(ctx, batch, data))
			}
		}
		var done <-chan error
		if len(p.inFlight) > 0 {
			done = p.inFlight[0].done
		}
		select {
		case <-ctx.Done():
		case <-wake:
		case <-spaced:
			spaced = nil
			overlap = true
		case err := <-done:
			p.finish(ctx, err)
		}
	}
}

// spacing returns the minimum time between overlapping entries, or 0 if they must not overlap.
func (p *Proposer) spacing() time.Duration {
	if p.roundTrip == nil {
		return 0
	}
	return p.roundTrip() / entriesPerRoundTrip
}

// next dequeues and encodes as many ops as fit in one entry.
func (p *Proposer) next() ([]proposal, []byte) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.queue) == 0 {
		return nil, nil
	}

	data := appendEntryHeader(p.buf[:0], p.term)
	n := 0
	for n < len(p.queue) && n < maxOps {
		longer := table.AppendOp(data, p.queue[n].op)
		if n > 0 && len(longer) > maxBytes {
			break
		}
		data = longer
		n = n + 1
	}

	p.buf = data
	batch := p.queue[:n:n]
	if n < len(p.queue) {
		p.queue = p.queue[n:]
	} else {
		batch = p.queue
		p.queue = p.spare
		p.spare = nil
	}
	return batch, bytes.Clone(data) // Raft retains the slice
}

// reuse keeps the batch's buffer unless it is oversized.
func (p *Proposer) reuse(batch []proposal) {
	clear(batch)
	p.mu.Lock()
	defer p.mu.Unlock()
	if cap(batch) <= maxOps {
		p.spare = batch[:0]
	}
}

// submit passes an entry to Raft. A rejected batch also becomes a pendingEntry, so that its
// callbacks do not overtake earlier ones.
func (p *Proposer) submit(ctx context.Context, batch []proposal, data []byte) pendingEntry {
	done := make(chan error, 1)
	if err := p.check(ctx, batch); err != nil {
		done <- err
		return pendingEntry{batch: batch, done: done}
	}
	future := p.log.Apply(data, p.enqueueTimeout)
	go func() { done <- mapRaftError(future.Error()) }()
	return pendingEntry{batch, future, done}
}

// check returns an error if batch must not be submitted now.
func (p *Proposer) check(ctx context.Context, batch []proposal) error {
	if level := p.level(); !supported(batch, level) {
		return errs.Errorf(leases.ErrUnavailable,
			"the request needs a feature level above %d; upgrade all members first", level)
	}
	if ctx.Err() != nil {
		return p.termEnded()
	}
	if p.precheck != nil {
		return p.precheck()
	}
	return nil
}

// finish runs the callbacks of the oldest entry, whose done channel has yielded err.
func (p *Proposer) finish(ctx context.Context, err error) {
	e := p.inFlight[0]
	p.inFlight = slices.Delete(p.inFlight, 0, 1)
	defer p.reuse(e.batch)
	if err != nil {
		fail(e.batch, err)
		return
	}

	applied := e.future.Response().(Applied)
	switch {
	case applied.StaleTerm:
		fail(e.batch, p.termEnded())
	case len(applied.Results) != len(e.batch):
		fail(e.batch, fmt.Errorf("%w: this node could not apply the log entry", leases.ErrUnknownOutcome))
	case p.postcheck != nil && p.postcheck(ctx) != nil:
		fail(e.batch, fmt.Errorf("%w: authority lost while committing the request", leases.ErrUnknownOutcome))
	default:
		for i := range e.batch {
			e.batch[i].callback(applied.Results[i], nil)
		}
	}
}

func (p *Proposer) termEnded() error {
	return &leases.UnavailableError{Reason: fmt.Sprintf("leader term %d has ended", p.term)}
}

func supported(batch []proposal, level uint32) bool {
	for i := range batch {
		if batch[i].op.Kind.Level() > level {
			return false
		}
	}
	return true
}

func fail(batch []proposal, err error) {
	for _, b := range batch {
		b.callback(table.Result{}, err)
	}
}

// mapRaftError classifies a Raft error. Only errors returned before dispatch guarantee that the
// entry will never be applied.
func mapRaftError(err error) error {
	if err == nil {
		return nil
	}
	if errs.IsAny(err, raft.ErrEnqueueTimeout, raft.ErrNotLeader, raft.ErrLeadershipTransferInProgress) {
		return errs.Errorf(leases.ErrUnavailable, "%v", err)
	}
	return fmt.Errorf("%w: %w", leases.ErrUnknownOutcome, err)
}

// end fails all remaining ops, in order.
func (p *Proposer) end() {
	for _, e := range p.inFlight {
		if e.future == nil {
			fail(e.batch, <-e.done)
		} else {
			fail(e.batch, fmt.Errorf("%w: leadership lost while committing the request", leases.ErrUnknownOutcome))
		}
	}

	cause := p.termEnded()
	p.mu.Lock()
	queue := p.queue
	p.queue = nil
	p.ended = cause
	p.mu.Unlock()
	fail(queue, cause)
}
