package client

import (
	"context"
	"fmt"
	"iter"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
)

// WatchOption configures one watch.
type WatchOption func(*watch)

// From starts a watch after p, which is the At field of an earlier batch or page. By default a
// watch starts at the current position.
func From(p leases.Position) WatchOption { return func(w *watch) { w.from = p } }

// Watch yields every change to leases whose names start with prefix, once and in order. The first
// batch is empty and gives the starting position. Later batches may also be empty. The watch
// resumes after connection and node failures. It may lag behind the leader, and a slow consumer
// does not delay other calls or watchers.
//
// The iteration ends with an error: ctx's cause, [leases.ErrClosed], ErrInvalid, ErrMissed if the
// changes are no longer retained, or ErrExhausted (only before the first batch).
//
// To mirror the leases, load them with Pages and watch From the first page's At. Delete a name when
// a change is Free. Store Token on ChangeGranted and Next on ChangeTransferred. Any other change
// means that the lease is broken but still held. Changes made during the listing are replayed, so
// the mirror can briefly go back in time. Start over after ErrMissed.
func (c *Client) Watch(ctx context.Context, prefix string, opts ...WatchOption) iter.Seq2[leases.Batch, error] {
	w := watch{client: c, prefix: prefix}
	for _, opt := range opts {
		opt(&w)
	}
	return func(yield func(leases.Batch, error) bool) {
		ctx, cancel := mergeCancel(ctx, c.callsCtx)
		defer cancel()

		w := w // copy, so that the iterator can be reused
		if err := w.run(ctx, yield); err != nil {
			yield(leases.Batch{}, err)
		}
	}
}

// watch is the state of one iteration over Watch.
type watch struct {
	client  *Client
	prefix  string
	from    leases.Position // position of the last delivered batch
	started bool            // a batch has been delivered
}

// run opens one stream after another, each from the last position that was delivered.
func (w *watch) run(ctx context.Context, yield func(leases.Batch, error) bool) error {
	c := w.client
	r := &retrier{client: c, op: fmt.Sprintf("watch leases %q", w.prefix)}

	return r.run(ctx, func(limit time.Duration) (done bool, err error) {
		from := w.from // a copy, because call runs in another goroutine
		call := func(ctx context.Context, on func(leases.Batch) error) error {
			return c.backend.Watch(ctx, w.prefix, from, on)
		}
		err = stream(ctx, r, limit, call, func(b leases.Batch) bool { return w.deliver(b, yield) })

		// A watch that has started waits for capacity, so that it survives a failover to a full node.
		refused := !w.started && errs.IsAny(err, leases.ErrExhausted)
		return refused || isPermanent(err), err
	})
}

// deliver yields b and reports whether to continue.
func (w *watch) deliver(b leases.Batch, yield func(leases.Batch, error) bool) bool {
	if w.started && len(b.Changes) == 0 && b.At == w.from {
		return true // skip the initial batch of a resumed stream
	}

	w.from = b.At
	w.started = true
	return yield(b, nil)
}
