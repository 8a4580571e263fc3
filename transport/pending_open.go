package transport

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/leases"
)

// maxUnacknowledged is how long a member with many clients may be silent after a request for a session.
const maxUnacknowledged = 3 * time.Second

// pendingOpen is a request for a session that outlasts the call of Open that sent it.
//
// A client that has lost its session calls Open repeatedly, and each of those tries has a short
// timeout. When many clients reconnect, every request can be slower than a try. If each try started
// again at the back of the member's queue, none would finish. So the request runs in its own
// goroutine for up to maxQueueTime, and the next try resumes waiting for it.
//
// At any time, either one try waits for the request, or it is in reconnectState.pending. A session
// starts only once a try has claimed it, so none is left without an owner.
type pendingOpen struct {
	sent   time.Time
	reads  int64       // link.reads at that time
	opened atomic.Bool // the member has responded, and the session waits to be claimed
	cancel context.CancelFunc
	claim  chan func(leases.Event) // takes the event handler; unbuffered, so that the try is still waiting

	done    chan struct{} // closed when the fields below are set
	session *session
	err     error
}

// pendingKey identifies a request by its connection and the arguments of Open.
type pendingKey struct {
	link   *link
	id     leases.ID
	domain string
}

// openOrResume is like open, but continues an earlier try's request if the cluster has many clients. It
// reports whether the request remains pending after ctx has ended. The caller must have called enter.
func (c *Conn) openOrResume(
	ctx context.Context, key pendingKey, on func(leases.Event),
) (_ *session, pending bool, _ error) {
	c.mu.Lock()
	p, resumed := c.reconnect.pending[key]
	delete(c.reconnect.pending, key)
	if !resumed && c.reconnect.manyClients() {
		p = c.beginOpen(ctx, key)
	}
	c.mu.Unlock()

	if p == nil {
		s, err := c.open(ctx, key.link, key.id, key.domain, on)
		return s, false, err
	}

	select {
	// The member has opened the session, and this try claims it by passing its event handler.
	case p.claim <- on:
	case <-p.done: // the request has failed
	case <-ctx.Done():
		// After a timeout, the caller will try again. After a cancellation, it will not.
		timedOut := ctx.Err() != context.Canceled
		if timedOut && c.keepPending(key, p) {
			return nil, true, key.link.openError(ctx, nil) // nil: ctx ended first
		}
		p.cancel()
	}
	<-p.done

	// A member holds a request only for a few seconds. If an old one has failed, this try sends its own.
	if p.err != nil && resumed && ctx.Err() == nil {
		return c.openOrResume(ctx, key, on)
	}
	return p.session, false, p.err
}

// beginOpen sends a request with the headers of try, in the background. The caller must hold mu.
func (c *Conn) beginOpen(try context.Context, key pendingKey) *pendingOpen {
	ctx, cancel := context.WithTimeout(withHeaders(c.ctx, try), maxQueueTime)
	p := &pendingOpen{
		sent:   time.Now(),
		reads:  key.link.reads.Load(),
		cancel: cancel,
		claim:  make(chan func(leases.Event)),
		done:   make(chan struct{}),
	}

	key.link.refs++ // the request outlasts the try's reference
	c.running.Go(func() {
		defer cancel()

		claim := func() func(leases.Event) { return p.awaitClaim(ctx) }
		p.session, p.err = c.openFor(ctx, key.link, key.id, key.domain, claim)
		c.releaseLink(key.link, keepLink)

		// Closing done under the lock keeps keepPending from storing a request that has ended.
		c.mu.Lock()
		defer c.mu.Unlock()

		if c.reconnect.pending[key] == p {
			delete(c.reconnect.pending, key)
		}
		close(p.done)
	})
	return p
}

// awaitClaim returns the event handler of the try that claims the session, or nil if ctx ends first.
func (p *pendingOpen) awaitClaim(ctx context.Context) func(leases.Event) {
	p.opened.Store(true)

	select {
	case on := <-p.claim:
		return on
	case <-ctx.Done():
		return nil
	}
}

// keepPending leaves p for the next try and returns true, unless p has ended or its member may be lost.
func (c *Conn) keepPending(key pendingKey, p *pendingOpen) bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	select {
	case <-p.done:
		return false
	default:
	}

	// A member acknowledges a request that it holds, so the link's count of reads should have changed
	// by now. The estimate is how long the node expects all of its clients to need for reconnecting.
	acknowledged := key.link.reads.Load() != p.reads
	silent := !acknowledged && time.Since(p.sent) > min(c.reconnect.estimate, maxUnacknowledged)
	if silent || !key.link.ready() {
		return false
	}

	c.reconnect.pending[key] = p
	return true
}

// cancelPending ends the requests that a new session for domain has made needless.
func (r *reconnectState) cancelPending(domain string) {
	for key, p := range r.pending {
		if key.domain == domain {
			p.cancel()
		}
	}
}
