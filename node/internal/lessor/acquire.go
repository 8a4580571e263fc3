package lessor

import (
	"context"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/await"
)

type acquireResult struct {
	grant leases.Grant
	err   error
}

// acquire blocks until the request is granted or rejected, its wait times out, or ctx ends.
func (le *Lessor) acquire(ctx context.Context, s *session, c leases.AcquireRequest) (leases.Grant, error) {
	if err := s.validate(c); err != nil {
		return leases.Grant{}, err
	}

	callback := make(chan acquireResult, 1)
	pending := s.newAcquire(c, func(g leases.Grant, err error) { callback <- acquireResult{g, err} })
	if err := le.precheck(ctx, pending); err != nil {
		return leases.Grant{}, err
	}
	if err := le.start(pending); err != nil {
		return leases.Grant{}, err
	}

	select {
	case a := <-callback:
		return a.grant, a.err
	case <-ctx.Done():
		le.mu.Lock()
		le.cancelWait(pending)
		pending.reply(leases.Grant{}, await.Unknown(ctx)) // no-op if it just completed
		le.mu.Unlock()
		a := <-callback
		return a.grant, a.err
	}
}

// precheck runs the checks that may block before a request is admitted.
func (le *Lessor) precheck(ctx context.Context, c *pendingAcquire) error {
	if le.authority == nil && c.Wait > 0 {
		return nil
	}

	ctx, done := c.session.callContext(ctx)
	defer done()
	if le.authority != nil {
		if err := le.authority.WaitForTTL(ctx, c.TTL); err != nil {
			return err
		}
	}
	if c.Wait > 0 {
		return nil
	}
	return le.failIfTaken(ctx, c)
}

// start admits a request. If it returns nil, the request gets a response no later than the end of
// its session.
func (le *Lessor) start(c *pendingAcquire) error {
	le.mu.Lock()
	defer le.mu.Unlock()
	if err := le.admit(&c.request, c); err != nil {
		return err
	}

	err := le.checkCeiling(c.TTL)
	if err == nil {
		err = le.enqueue(c)
	}
	if err != nil {
		c.forget()
	}
	return err
}

// checkCeiling repeats the check of a TTL under mu, because the ceiling may have been lowered (W5).
func (le *Lessor) checkCeiling(ttl time.Duration) error {
	if le.authority != nil && !le.authority.TTLAllowed(ttl) {
		return &leases.UnavailableError{Reason: "the TTL ceiling was just lowered"}
	}
	return nil
}

// failIfTaken rejects a non-waiting request once it has confirmed that the name is taken.
func (le *Lessor) failIfTaken(ctx context.Context, c *pendingAcquire) error {
	if !le.takenNow(c) {
		return nil
	}
	if err := le.replicator.confirmRead(ctx, c.Name); err != nil {
		return err
	}
	le.mu.Lock()
	defer le.mu.Unlock()
	if !le.taken(c) {
		return nil
	}
	return le.heldError(c.Name)
}

func (le *Lessor) takenNow(c *pendingAcquire) bool {
	le.mu.Lock()
	defer le.mu.Unlock()
	return le.taken(c)
}

// taken reports whether c would have to wait. The caller must hold mu.
func (le *Lessor) taken(c *pendingAcquire) bool {
	l := le.find(c.Name)
	if l != nil {
		return !grantedTo(l, c)
	}
	q := le.queues[c.Name]
	return q != nil && !(q.proposed != nil && q.proposed.Attempt == c.Attempt)
}

func grantedTo(l *leases.Lease, c *pendingAcquire) bool {
	return l.Attempt == c.Attempt && l.Session == c.session.id
}

func (le *Lessor) confirmedHeldError(ctx context.Context, name string) error {
	if err := le.replicator.confirmRead(ctx, name); err != nil {
		return err
	}
	le.mu.Lock()
	defer le.mu.Unlock()
	return le.heldError(name)
}

// heldError explains why a name was not granted. The caller must hold mu and must have confirmed
// the name's state.
func (le *Lessor) heldError(name string) error {
	e := &leases.HeldError{Name: name}
	q := le.queues[name]
	if q != nil {
		e.Waiters = len(q.waiting)
	}

	switch l := le.find(name); {
	case l != nil:
		e.Holder, e.Since, e.MaxRemaining = l.Owner, l.AcquiredAt, le.replicator.maxRemaining(l)
	case q != nil && q.proposed != nil:
		e.Holder = q.proposed.Owner
	default:
		if grace := le.graceError(); grace != nil {
			return grace
		}
	}
	return e
}
