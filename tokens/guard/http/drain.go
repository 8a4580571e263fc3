package httpguard

import (
	"context"
	"errors"
	"io"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

// drain tracks this process's active requests, including those whose token is still being checked.
type drain struct {
	mu     sync.Mutex // guards the fields below
	scopes map[string]map[*entry]struct{}
}

// entry is one request.
type entry struct {
	token  tokens.Token
	cancel context.CancelCauseFunc
	done   chan struct{} // closed when the request has ended
}

// register adds a request and returns its cancelable context.
func (d *drain) register(ctx context.Context, f guard.Fence) (context.Context, *entry) {
	ctx, cancel := context.WithCancelCause(ctx)
	e := &entry{token: f.Token, cancel: cancel, done: make(chan struct{})}
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.scopes[f.Scope] == nil {
		d.scopes[f.Scope] = map[*entry]struct{}{}
	}
	d.scopes[f.Scope][e] = struct{}{}
	return ctx, e
}

func (d *drain) unregister(scope string, e *entry) {
	e.cancel(nil)
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.scopes[scope], e)
	if len(d.scopes[scope]) == 0 {
		delete(d.scopes, scope)
	}
	close(e.done)
}

// supersede cancels the requests with tokens lower than f's and waits for them or for ctx. f must
// have been accepted, so that no new request with a lower token can start.
func (d *drain) supersede(ctx context.Context, f guard.Fence) error {
	for _, e := range d.cancelOlder(f) {
		select {
		case <-e.done:
		case <-ctx.Done():
			return newProblem(TypeDraining,
				"requests with older tokens are still running; this request was not processed, retry it")
		}
	}
	return nil
}

// cancelOlder cancels and returns the requests with tokens lower than f's.
func (d *drain) cancelOlder(f guard.Fence) []*entry {
	older := d.older(f)
	for _, e := range older {
		e.cancel(&guard.StaleError{Scope: f.Scope, Offered: e.token, Seen: f.Token})
	}
	return older
}

func (d *drain) older(f guard.Fence) (found []*entry) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for e := range d.scopes[f.Scope] {
		if e.token < f.Token {
			found = append(found, e)
		}
	}
	return found
}

// superseded returns the cause if a newer request canceled ctx, and nil otherwise.
func superseded(ctx context.Context) *guard.StaleError {
	stale, _ := errors.AsType[*guard.StaleError](context.Cause(ctx))
	return stale
}

// body interrupts Read and Close when the request's context ends. Both would otherwise block on a
// client that stalls in the middle of its body.
type body struct {
	io.ReadCloser
	ctx        context.Context
	controller *http.ResponseController
	eof        atomic.Bool // fully read, so no call can block
	connBroken atomic.Bool // the connection must not be reused
}

// withBody returns a copy of r with ctx and an interruptible body.
func withBody(ctx context.Context, w http.ResponseWriter, r *http.Request) (*http.Request, *body) {
	b := &body{ReadCloser: r.Body, ctx: ctx, controller: http.NewResponseController(w)}
	r = r.WithContext(ctx)
	if r.Body != nil && r.Body != http.NoBody {
		r.Body = b
	}
	return r, b
}

// past is an expired deadline.
var past = time.Unix(1, 0)

func (b *body) Read(p []byte) (n int, err error) {
	interrupted := b.interruptible(func() { n, err = b.ReadCloser.Read(p) })
	if err == io.EOF {
		b.eof.Store(true)
	}
	if !interrupted {
		return n, err
	}
	if err == io.EOF {
		// At EOF an HTTP/1 server starts a background read, and the expired deadline then cancels
		// the context of the whole connection.
		b.connBroken.Store(true)
	}
	return n, context.Cause(b.ctx)
}

func (b *body) Close() (err error) {
	if !b.interruptible(func() { err = b.ReadCloser.Close() }) {
		return err
	}
	b.connBroken.Store(true) // the unread body would be parsed as the next request
	return context.Cause(b.ctx)
}

// interruptible calls f and expires the read deadline if the context ends meanwhile.
func (b *body) interruptible(f func()) (interrupted bool) {
	if b.eof.Load() {
		f()
		return false
	}

	set := make(chan struct{})
	stop := context.AfterFunc(b.ctx, func() {
		b.controller.SetReadDeadline(past) // if this is unsupported, f keeps blocking
		close(set)
	})

	f()
	if stop() {
		return false
	}

	<-set
	return true
}
