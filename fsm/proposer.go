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

// Proposer appends ops, the commands to the lease table, to the Raft log during one leader's term.
//
// The simple design makes each op a log entry, but every entry costs a disk write and a round trip.
// So by default one entry is in flight at a time, and the ops that arrive meanwhile form the next one
// (group commit). If the majority is far away, an op could then wait a whole round trip before its
// entry even starts. In that case entries overlap; see SetRoundTrip.
//
// Each op that Propose accepts gets exactly one callback, in the order of the calls to Propose. Propose
// is safe for concurrent use.
type Proposer struct {
	// These fields are constant once Run is called. See NewProposer and the setters.
	log            Log
	term           uint64
	enqueueTimeout time.Duration
	level          func() uint32
	precheck       func() error                // may be nil
	postcheck      func(context.Context) error // may be nil
	roundTrip      func() time.Duration        // may be nil
	wake           chan struct{}               // tells Run that queue has ops; capacity 1

	mu      sync.Mutex // guards queue, spare and stopErr
	queue   []proposal // ops that are not in an entry yet
	spare   []proposal // empty buffer from a completed batch, to become the next queue
	stopErr error      // nil until Run returns

	// Only Run uses the fields below.
	buf      []byte         // encode buffer
	inFlight []pendingEntry // in log order
	latency  time.Duration  // of the latest commit
}

// Log is the part of *raft.Raft that a Proposer uses.
type Log interface {
	// Apply submits an entry. The timeout covers only enqueuing it.
	Apply(entry []byte, timeout time.Duration) raft.ApplyFuture
}

// Callback receives an op's result, or an error that matches leases.ErrUnavailable (not applied) or
// leases.ErrUnknownOutcome. It is called exactly once per op, in log order.
type Callback func(table.Result, error)

// With a distant majority, entries are at least 1/entriesPerRoundTrip of a round trip apart, which
// is the longest that an op waits for its entry. maxInFlight is higher than that number, because a
// commit takes disk writes as well as the round trip.
const (
	entriesPerRoundTrip = 8
	maxInFlight         = 12
)

// proposal is an op whose callback has not run yet.
type proposal struct {
	op       table.Op
	callback Callback
}

// pendingEntry is a batch that has left the queue, and whose callbacks have not run yet.
type pendingEntry struct {
	batch  []proposal
	future raft.ApplyFuture // nil if the batch was rejected before it reached Raft
	sent   time.Time        // when it was passed to Raft
	done   chan error       // receives the error for the callbacks, or nil once the entry is applied
}

// NewProposer returns a proposer for term. The caller must call Run. enqueueTimeout limits how long
// Raft may take to accept an entry. level returns the cluster's feature level, which says what kinds
// of op all members can read.
func NewProposer(log Log, term uint64, enqueueTimeout time.Duration, level func() uint32) *Proposer {
	return &Proposer{
		log:            log,
		term:           term,
		enqueueTimeout: enqueueTimeout,
		level:          level,
		wake:           make(chan struct{}, 1),
	}
}

// SetPrecheck sets a function to call just before each entry is submitted, because the leader can
// lose its right to grant leases while ops are queued (W2). Its error must match
// leases.ErrUnavailable, and fails all ops in the entry. Call SetPrecheck before Run.
func (p *Proposer) SetPrecheck(check func() error) { p.precheck = check }

// SetPostcheck sets a function to call after each entry is applied and before its results are
// delivered, because the leader may acknowledge an op only while it still has that right (A1). It may
// block until Run's context ends. If it fails, all ops in the entry have an unknown outcome. Call
// SetPostcheck before Run.
func (p *Proposer) SetPostcheck(check func(context.Context) error) { p.postcheck = check }

// SetRoundTrip sets a function that returns the network round trip of a commit. While it is
// positive, several entries may be in flight. Commit latency would be the wrong signal: it also
// rises when a disk is slow or the CPU is saturated, which is when large batches matter most. Call
// SetRoundTrip before Run.
func (p *Proposer) SetRoundTrip(roundTrip func() time.Duration) { p.roundTrip = roundTrip }

// Propose queues op without blocking. The callback runs on Run's goroutine. After Run has returned,
// Propose returns an error that matches leases.ErrUnavailable, and never calls it.
func (p *Proposer) Propose(op table.Op, callback Callback) error {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.stopErr != nil {
		return p.stopErr
	}

	p.queue = append(p.queue, proposal{op: op, callback: callback})

	select {
	case p.wake <- struct{}{}:
	default:
	}
	return nil
}

// Run proposes ops until ctx ends. Queued ops then fail with leases.ErrUnavailable, and ops in
// flight with leases.ErrUnknownOutcome.
func (p *Proposer) Run(ctx context.Context) {
	defer p.stop()

	spacingTimer := time.NewTimer(time.Hour) // any duration, because it is reset before each use
	defer spacingTimer.Stop()

	// In this loop, a nil channel turns off its case of the select.
	var (
		spacingOver <-chan time.Time // fires when the next entry may overlap the last one
		mayOverlap  bool             // spacingOver has fired since the last entry
	)

	for ctx.Err() == nil {
		// Raft accepts no entry while it waits for the disk, so deliver the results that are ready first.
		if len(p.inFlight) > 0 && len(p.inFlight[0].done) > 0 {
			p.finishOldest(ctx, <-p.inFlight[0].done)
			continue
		}

		// Submit the next entry if there is room for one. New ops matter only if there is room and the
		// queue is empty.
		var wake <-chan struct{}
		roomToOverlap := mayOverlap && len(p.inFlight) < maxInFlight
		if len(p.inFlight) == 0 || roomToOverlap {
			batch, data := p.nextBatch()
			if len(batch) == 0 {
				wake = p.wake
			} else {
				mayOverlap = false
				spacingOver = p.startSpacing(spacingTimer)
				p.inFlight = append(p.inFlight, p.submit(ctx, batch, data))
			}
		}

		// Wait only for the oldest entry, so that callbacks run in log order.
		var oldestDone <-chan error
		if len(p.inFlight) > 0 {
			oldestDone = p.inFlight[0].done
		}

		select {
		case <-ctx.Done():
		case <-wake:
		case <-spacingOver:
			spacingOver = nil
			mayOverlap = true
		case err := <-oldestDone:
			p.finishOldest(ctx, err)
		}
	}
}

// startSpacing sets timer to the minimum time between overlapping entries, and returns its channel.
// It returns nil if entries must not overlap.
func (p *Proposer) startSpacing(timer *time.Timer) <-chan time.Time {
	if p.roundTrip == nil {
		return nil
	}

	roundTrip := p.roundTrip()
	if roundTrip <= 0 {
		return nil
	}

	// Entries overlap on the network, but a disk writes them one after another. If commits take much
	// longer than the network explains, more entries would only queue there.
	queueing := p.latency - 2*roundTrip
	timer.Reset(max(roundTrip/entriesPerRoundTrip, queueing))

	return timer.C
}

// nextBatch dequeues as many ops as fit in one entry, and returns them with the encoded entry. The
// batch is empty only if the queue is.
func (p *Proposer) nextBatch() ([]proposal, []byte) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if len(p.queue) == 0 {
		return nil, nil
	}

	// The first op is taken whatever its size, so that it cannot block the queue.
	data := appendEntryHeader(p.buf[:0], p.term)
	n := 0
	for n < len(p.queue) && n < maxOps {
		longer := table.AppendOp(data, p.queue[n].op)
		if n > 0 && len(longer) > maxBytes {
			break
		}

		data = longer
		n++
	}
	p.buf = data

	var batch []proposal
	if n < len(p.queue) {
		// The two share an array. Limit the batch's capacity, so that reusing it cannot overwrite the queue.
		batch = p.queue[:n:n]
		p.queue = p.queue[n:]
	} else {
		batch = p.queue
		p.queue = p.spare
		p.spare = nil
	}

	return batch, bytes.Clone(data) // Raft retains the slice
}

// reuse keeps a completed batch's buffer for a later queue, unless it is oversized.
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

	// A future has no channel that Run could select on, so a goroutine waits for it.
	sent := time.Now()
	future := p.log.Apply(data, p.enqueueTimeout)
	go func() { done <- mapRaftError(future.Error()) }()

	return pendingEntry{batch: batch, future: future, sent: sent, done: done}
}

// check returns an error if batch must not be submitted now.
func (p *Proposer) check(ctx context.Context, batch []proposal) error {
	// A member that cannot read an op would halt.
	if level := p.level(); !supported(batch, level) {
		return errs.Errorf(leases.ErrUnavailable,
			"the request needs a feature level above %d; upgrade all members first", level)
	}

	if ctx.Err() != nil {
		return p.termEndedError()
	}
	if p.precheck != nil {
		return p.precheck()
	}
	return nil
}

// finishOldest runs the callbacks of the oldest entry, whose done channel has yielded err.
func (p *Proposer) finishOldest(ctx context.Context, err error) {
	entry := p.inFlight[0]
	p.inFlight = slices.Delete(p.inFlight, 0, 1)
	defer p.reuse(entry.batch)

	if err != nil {
		fail(entry.batch, err)
		return
	}

	p.latency = time.Since(entry.sent)

	results, err := p.results(ctx, entry)
	if err != nil {
		fail(entry.batch, err)
		return
	}

	for i := range entry.batch {
		entry.batch[i].callback(results[i], nil)
	}
}

// results returns one result for each op of a committed entry, once they may be delivered.
func (p *Proposer) results(ctx context.Context, entry pendingEntry) ([]table.Result, error) {
	applied := entry.future.Response().(Applied)
	if applied.staleTerm {
		return nil, p.termEndedError()
	}

	// This node's FSM has halted, but other members may have applied the entry.
	if len(applied.Results) != len(entry.batch) {
		return nil, fmt.Errorf("%w: this node could not apply the log entry", leases.ErrUnknownOutcome)
	}

	if p.postcheck != nil {
		if err := p.postcheck(ctx); err != nil {
			return nil, fmt.Errorf("%w: authority lost while committing the request", leases.ErrUnknownOutcome)
		}
	}
	return applied.Results, nil
}

// stop fails all remaining ops in order, and makes Propose reject new ones.
func (p *Proposer) stop() {
	for _, entry := range p.inFlight {
		if entry.future == nil {
			fail(entry.batch, <-entry.done) // why it was rejected
			continue
		}

		// The next leader may still commit it.
		fail(entry.batch, fmt.Errorf("%w: leadership lost while committing the request", leases.ErrUnknownOutcome))
	}

	err := p.termEndedError()

	p.mu.Lock()
	queue := p.queue
	p.queue = nil
	p.stopErr = err
	p.mu.Unlock()

	fail(queue, err) // without the lock, because a callback may call Propose
}

// termEndedError returns the error for an op that was not applied and never will be.
func (p *Proposer) termEndedError() error {
	return &leases.UnavailableError{Reason: fmt.Sprintf("leader term %d has ended", p.term)}
}

// supported reports whether a cluster at the given feature level can read every op in batch.
func supported(batch []proposal, level uint32) bool {
	for i := range batch {
		if batch[i].op.Kind.Level() > level {
			return false
		}
	}
	return true
}

// fail passes err to each op's callback.
func fail(batch []proposal, err error) {
	for _, proposal := range batch {
		proposal.callback(table.Result{}, err)
	}
}

// mapRaftError converts a Raft error to one for a Callback. Only the errors that Raft returns before
// it appends an entry guarantee that the entry will never be applied.
func mapRaftError(err error) error {
	if err == nil {
		return nil
	}

	if errs.IsAny(err, raft.ErrEnqueueTimeout, raft.ErrNotLeader, raft.ErrLeadershipTransferInProgress) {
		return errs.Errorf(leases.ErrUnavailable, "%v", err)
	}
	return fmt.Errorf("%w: %w", leases.ErrUnknownOutcome, err)
}
