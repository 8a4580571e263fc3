package transport

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/leases"
)

// maxUnacknowledged is how long a member with many clients may be silent after a request for a session.
const maxUnacknowledged = 3 * time.Second

// pendingOpen is a request for a session that outlasts the try that sent it, for up to maxQueueTime. When
// many clients reconnect, every request can be slower than a try. If each try started again, none would finish.
type pendingOpen struct {
	sent   time.Time
	reads  int64       // of the link, at that time
	opened atomic.Bool // the member has responded
	cancel context.CancelFunc
	claim  chan func(leases.Event) // unbuffered, so that a session starts only for a try that waits

	done    chan struct{} // closed when the fields below are set
	session *session
	err     error
}

type pendingKey struct {
	link   *link
	id     leases.ID
	domain string
}

// openOrResume is like open, but continues an earlier try's request if the cluster has many clients. It
// reports whether the request remains pending after ctx has ended. The caller must have called enter.
func (c *Conn) openOrResume(
	ctx context.Context, key pendingKey, on func(leases.Event),
) (s *session, pending bool, err error) {
	c.mu.Lock()
	p, resumed := c.reconnect.pending[key]
	delete(c.reconnect.pending, key)
	if !resumed && c.reconnect.estimate > 0 {
		p = c.beginOpen(ctx, key)
	}

	c.mu.Unlock()
	if p == nil {
		s, err = c.open(ctx, key.link, key.id, key.domain, on)
		return s, false, err
	}

	select {
	case p.claim <- on:
	case <-p.done:
	case <-ctx.Done():
		if ctx.Err() != context.Canceled && c.keepPending(key, p) {
			return nil, true, key.link.openError(ctx, nil)
		}
		p.cancel()
	}

	<-p.done
	if p.err != nil && resumed && ctx.Err() == nil { // the member holds a request only for a few seconds
		return c.openOrResume(ctx, key, on)
	}
	return p.session, false, p.err
}

// beginOpen sends a request with the headers of try. The caller must hold mu.
func (c *Conn) beginOpen(try context.Context, key pendingKey) *pendingOpen {
	ctx, cancel := context.WithTimeout(withHeaders(c.ctx, try), maxQueueTime)
	p := &pendingOpen{
		sent: time.Now(), reads: key.link.reads.Load(), cancel: cancel,
		claim: make(chan func(leases.Event)), done: make(chan struct{}),
	}

	key.link.refs++
	c.running.Go(func() {
		defer cancel()
		p.session, p.err = c.openFor(ctx, key.link, key.id, key.domain, func() (on func(leases.Event)) {
			p.opened.Store(true)
			select {
			case on = <-p.claim:
			case <-ctx.Done():
			}
			return on
		})
		c.releaseLink(key.link, false)
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.reconnect.pending[key] == p {
			delete(c.reconnect.pending, key)
		}
		close(p.done)
	})
	return p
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

	silent := key.link.reads.Load() == p.reads &&
		time.Since(p.sent) > min(c.reconnect.estimate, maxUnacknowledged)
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
