package client

import (
	"context"
	"fmt"
	"iter"

	"github.com/coordd/coordd/tokens"
)

// Election campaigns for a lease repeatedly. The holder is the leader. An Election is not safe for
// concurrent use.
type Election struct {
	client *Client
	ctx    context.Context
	name   string
	opts   []LeaseOption
	err    error
}

// Elect returns an election for the named lease that lasts until ctx ends.
//
//	e := c.Elect(ctx, "scheduler")
//	for term := range e.Terms() {
//		schedule(term.Context(), term.Token())
//	}
//	return e.Err()
//
// Use Get to find the current leader and Watch to follow changes.
func (c *Client) Elect(ctx context.Context, name string, opts ...LeaseOption) *Election {
	return &Election{client: c, ctx: ctx, name: name, opts: opts}
}

// Terms yields once each time this client becomes the leader. When the loop body finishes, the
// client releases the lease and rejoins the back of the queue, with a backoff after very short
// terms. A break or panic also releases the lease. Each release waits up to 10s for a response.
//
// The iteration ends when the election's context ends or Acquire fails; see Err.
func (e *Election) Terms() iter.Seq[*Term] {
	return func(yield func(*Term) bool) {
		c := e.client
		e.err = nil

		// The backoff keeps a loop body that returns at once from flooding the cluster.
		for shortTerms := 0; e.ctx.Err() == nil; shortTerms++ {
			sleep(e.ctx, c.clock, backoff(shortTerms, backoffCap))

			l, err := c.acquireForWork(e.ctx, e.name, e.opts)
			if err != nil {
				e.err = err
				return
			}

			start := c.clock.Now()
			again := e.lead(l, yield)
			if !again {
				return
			}
			if longTerm := c.clock.Now().Sub(start) > backoffCap; longTerm {
				shortTerms = 0
			}
		}

		e.err = fmt.Errorf("election %q: %w", e.name, context.Cause(e.ctx))
	}
}

// lead runs the loop body for one term and reports whether to continue.
func (e *Election) lead(l *Lease, yield func(*Term) bool) bool {
	ctx, cancel := mergeCancel(l.Context(), e.ctx)
	defer cancel()
	defer e.client.releaseAfterWork(e.ctx, l, nil) // a loop body has no error
	return yield(&Term{lease: l, ctx: ctx})
}

// Err returns why Terms stopped: the context's cause, [leases.ErrClosed] or [leases.ErrInvalid]. It
// returns nil while the loop runs and after the caller breaks out of it.
func (e *Election) Err() error { return e.err }

// Term is one period of leadership. It is safe for concurrent use.
type Term struct {
	lease *Lease
	ctx   context.Context
}

// Context returns a context that ends with the term or the election. It carries the values of the
// election's context and works with [FromContext]. All of the leader's work must stop when it ends.
func (t *Term) Context() context.Context { return t.ctx }

// Token returns the term's fencing token.
func (t *Term) Token() tokens.Token { return t.lease.Token() }

// Lease returns the term's lease. Transfer it to pass leadership to a specific candidate.
func (t *Term) Lease() *Lease { return t.lease }

// Resign ends the term without waiting for the loop body to finish. See [Lease.Release].
func (t *Term) Resign(ctx context.Context) error { return t.lease.Release(ctx) }
