package fsm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/table"
)

// Log is the part of *raft.Raft that a Proposer uses.
type Log interface {
	// Apply submits an entry. The timeout covers only enqueuing it.
	Apply(entry []byte, timeout time.Duration) raft.ApplyFuture
}

// Callback receives an op's result, or an error that matches leases.ErrUnavailable (not applied) or
// leases.ErrUnknownOutcome. It is called exactly once per op, in log order.
type Callback func(table.Result, error)

// Proposer appends ops to the log during one term. One entry is in flight at a time, and ops that
// arrive in the meantime form the next entry. Propose is safe for concurrent use.
type Proposer struct {
	log            Log
	term           uint64
	enqueueTimeout time.Duration
	maxOpVersion   func() (version uint32, node string)
	precheck       func() error                // may be nil
	postcheck      func(context.Context) error // may be nil

	mu    sync.Mutex // guards queue, spare and ended
	queue []proposal
	spare []proposal // empty buffer from a completed batch
	ended error      // set when Run returns
	wake  chan struct{}

	buf []byte // encode buffer, used only by Run
}

type proposal struct {
	op       table.Op
	callback Callback
}

// NewProposer returns a proposer for term. The caller must call Run. enqueueTimeout limits how long
// Raft may take to accept an entry. maxOpVersion returns the highest op version that all voters
// support, and the name of a voter that supports no higher one.
func NewProposer(log Log, term uint64, enqueueTimeout time.Duration, maxOpVersion func() (uint32, string)) *Proposer {
	return &Proposer{log: log, term: term, enqueueTimeout: enqueueTimeout, maxOpVersion: maxOpVersion, wake: make(chan struct{}, 1)}
}

// SetPrecheck sets a function to call just before each entry is submitted, because the leader's
// window can close while ops are queued (W2). Its error must match leases.ErrUnavailable, and fails
// all ops in the entry. Call SetPrecheck before Run.
func (p *Proposer) SetPrecheck(check func() error) { p.precheck = check }

// SetPostcheck sets a function to call after each entry is applied and before its results are
// delivered (A1). It may block until Run's context ends. If it fails, all ops in the entry have an
// unknown outcome. Call SetPostcheck before Run.
func (p *Proposer) SetPostcheck(check func(context.Context) error) { p.postcheck = check }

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
	defer p.end(&leases.UnavailableError{Reason: fmt.Sprintf("leader term %d has ended", p.term)})
	for {
		batch, data := p.next()
		if len(batch) > 0 {
			p.commit(ctx, batch, data)
			p.reuse(batch)
		}
		if ctx.Err() != nil {
			return
		}
		if len(batch) > 0 {
			continue
		}
		select {
		case <-ctx.Done():
			return
		case <-p.wake:
		}
	}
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
		data, n = longer, n+1
	}
	p.buf = data
	batch := p.queue[:n:n]
	if n < len(p.queue) {
		p.queue = p.queue[n:]
	} else {
		batch, p.queue, p.spare = p.queue, p.spare, nil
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

func (p *Proposer) commit(ctx context.Context, batch []proposal, data []byte) {
	if version, node := p.maxOpVersion(); !supported(batch, version) {
		fail(batch, &leases.UnavailableError{Reason: fmt.Sprintf("node %s supports ops only up to version %d; upgrade it first", node, version)})
		return
	}
	if ctx.Err() != nil {
		fail(batch, &leases.UnavailableError{Reason: fmt.Sprintf("leader term %d has ended", p.term)})
		return
	}
	if p.precheck != nil {
		if err := p.precheck(); err != nil {
			fail(batch, err)
			return
		}
	}
	future := p.log.Apply(data, p.enqueueTimeout)
	done := make(chan error, 1)
	go func() { done <- future.Error() }()
	select {
	case err := <-done:
		if err != nil {
			fail(batch, mapRaftError(err))
			return
		}
	case <-ctx.Done():
		fail(batch, fmt.Errorf("%w: leadership lost while committing the request", leases.ErrUnknownOutcome))
		return
	}
	applied := future.Response().(Applied)
	switch {
	case applied.StaleTerm:
		fail(batch, &leases.UnavailableError{Reason: fmt.Sprintf("leader term %d has ended", p.term)})
	case len(applied.Results) != len(batch):
		fail(batch, fmt.Errorf("%w: this node could not apply the log entry", leases.ErrUnknownOutcome))
	case p.postcheck != nil && p.postcheck(ctx) != nil:
		fail(batch, fmt.Errorf("%w: authority lost while committing the request", leases.ErrUnknownOutcome))
	default:
		for i, b := range batch {
			b.callback(applied.Results[i], nil)
		}
	}
}

func supported(batch []proposal, version uint32) bool {
	for _, b := range batch {
		if b.op.Kind.Version() > version {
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
	if errors.Is(err, raft.ErrEnqueueTimeout) || errors.Is(err, raft.ErrNotLeader) || errors.Is(err, raft.ErrLeadershipTransferInProgress) {
		return &leases.UnavailableError{Reason: err.Error()}
	}
	return fmt.Errorf("%w: %w", leases.ErrUnknownOutcome, err)
}

func (p *Proposer) end(cause error) {
	p.mu.Lock()
	queue := p.queue
	p.queue, p.ended = nil, cause
	p.mu.Unlock()
	fail(queue, cause)
}
