package lessor

import (
	"context"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/await"
)

// session is one client connection to the lessor. Several can share a session ID.
type session struct {
	lessor *Lessor
	id     leases.ID
	info   leases.Info
	events func(leases.Event)
	quota  func(name string) *quotas.Quota

	ctx    context.Context // ends when the session closes or the lessor stops
	cancel context.CancelCauseFunc

	pending map[*request]*pendingAcquire // the value is nil for a release; guarded by Lessor.mu

	mu     sync.Mutex // guards queued and busy; events are delivered one at a time
	queued []leases.Event
	busy   bool
}

var _ leases.Session = (*session)(nil)

// maxQueuedEvents limits the buffer for a slow client. Events are hints, so dropping them is safe.
const maxQueuedEvents = 4096

// Open starts a session. events is called for one event at a time. quota returns the client's
// quota for a name, or nil.
func (le *Lessor) Open(
	id leases.ID, info leases.Info, events func(leases.Event), quota func(name string) *quotas.Quota,
) (leases.Session, error) {
	if r, ok := le.replicator.(*fallbackReplicator); ok {
		info.Shards = r.config.Shards.Count
	}

	s := &session{lessor: le, id: id, info: info, events: events, quota: quota, pending: map[*request]*pendingAcquire{}}
	s.ctx, s.cancel = context.WithCancelCause(le.ctx)
	le.mu.Lock()
	defer le.mu.Unlock()
	if err := le.checkServing(); err != nil {
		s.cancel(nil)
		return nil, err
	}
	if le.sessions[id] == nil {
		le.sessions[id] = map[*session]struct{}{}
	}

	le.sessions[id][s] = struct{}{}
	context.AfterFunc(s.ctx, s.failPending)
	return s, nil
}

func (s *session) Info() leases.Info { return s.info }

// callContext returns a child of ctx that also ends with the session.
func (s *session) callContext(ctx context.Context) (context.Context, func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(s.ctx, func() { cancel(s.Err()) })
	return ctx, func() { stop(); cancel(nil) }
}

func (s *session) Acquire(ctx context.Context, c leases.AcquireRequest) (leases.Grant, error) {
	if s.ctx.Err() != nil {
		return leases.Grant{}, s.Err()
	}
	g, err := s.lessor.acquire(ctx, s, c)
	s.lessor.cfg.Metrics.CountAcquire(err)
	return g, err
}

// StartAcquire is a non-blocking Acquire. If it returns true, done is called exactly once: possibly
// at once, and no later than the end of the session. done must not block or call the session. If it
// returns false, nothing was started. The caller should then use Acquire, which returns the error
// or waits for a quorum check or a higher TTL ceiling.
func (s *session) StartAcquire(c leases.AcquireRequest, done func(leases.Grant, error)) bool {
	if s.validate(c) != nil {
		return false
	}
	le := s.lessor
	pending := s.newAcquire(c, func(g leases.Grant, err error) {
		le.cfg.Metrics.CountAcquire(err)
		done(g, err)
	})
	if le.authority != nil && !le.authority.TTLAllowed(c.TTL) || c.Wait == 0 && le.takenNow(pending) {
		return false
	}
	return le.start(pending) == nil
}

// StartRelease is a non-blocking Release, with the same contract as StartAcquire.
func (s *session) StartRelease(h leases.Ref, done func(error)) bool {
	if s.lessor.validateRef(h) != nil {
		return false
	}
	return s.lessor.startRelease(&request{session: s, done: func(_ leases.Grant, err error) { done(err) }}, h) == nil
}

func (s *session) Withdraw(ctx context.Context, name string, attempt leases.ID) error {
	ctx, done := s.callContext(ctx)
	defer done()
	return s.lessor.withdraw(ctx, s.id, name, attempt)
}

func (s *session) Renew(ctx context.Context, held []leases.Ref) ([]error, error) {
	if len(held) == 0 && s.info.Shards == 0 {
		return nil, nil // anyone may ping, so it must not cost a quorum check
	}
	ctx, done := s.callContext(ctx)
	defer done()
	results, err := s.lessor.renew(ctx, s.id, held)
	countOutcomes(s.lessor.cfg.Metrics.renewals, "renewed", len(held), results, err)
	return results, err
}

// Reclaim implements leases.Session.
func (s *session) Reclaim(ctx context.Context, epoch uint32, held []leases.ReclaimRequest) ([]error, error) {
	ctx, done := s.callContext(ctx)
	defer done()
	results, err := s.lessor.reclaim(ctx, s, epoch, held)
	countOutcomes(s.lessor.cfg.Metrics.reclaims, "reclaimed", len(held), results, err)
	return results, err
}

func (s *session) Release(ctx context.Context, h leases.Ref) error {
	ctx, done := s.callContext(ctx)
	defer done()
	return s.lessor.release(ctx, s.id, h)
}

func (s *session) Transfer(ctx context.Context, h leases.Ref, to leases.ID) (bool, error) {
	ctx, done := s.callContext(ctx)
	defer done()
	return s.lessor.transfer(ctx, s.id, h, to)
}

func (s *session) Done() <-chan struct{} { return s.ctx.Done() }

func (s *session) Err() error {
	if s.ctx.Err() == nil {
		return nil
	}
	return context.Cause(s.ctx)
}

func (s *session) Close() error {
	s.cancel(leases.ErrClosed)
	le := s.lessor
	le.mu.Lock()
	defer le.mu.Unlock()
	delete(le.sessions[s.id], s)
	if len(le.sessions[s.id]) == 0 {
		delete(le.sessions, s.id)
	}
	return nil
}

// request is a call that has no response yet. Lessor.mu guards it.
type request struct {
	session *session
	done    func(leases.Grant, error) // must not block; nil once called
	timer   *time.Timer               // enforces the wait limit, if any
}

// admit registers a request with its session. c is nil for a release. The caller must hold mu.
func (le *Lessor) admit(r *request, c *pendingAcquire) error {
	if err := le.checkServing(); err != nil {
		return err
	}
	if r.session.ctx.Err() != nil {
		return r.session.Err()
	}
	r.session.pending[r] = c
	return nil
}

// forget unregisters a request without responding. The caller must hold Lessor.mu.
func (r *request) forget() {
	r.done = nil
	delete(r.session.pending, r)
	if r.timer != nil {
		r.timer.Stop()
	}
}

// reply completes a request at most once. The caller must hold Lessor.mu.
func (r *request) reply(g leases.Grant, err error) {
	if done := r.done; done != nil {
		r.forget()
		done(g, err)
	}
}

// failPending fails the requests of a closed session. If the lessor has stopped, it leaves proposed
// ops to the replicator, which knows whether they may have been applied.
func (s *session) failPending() {
	for s.failBatch() {
	}
}

// failBatch fails one batch of requests and reports whether more may remain.
func (s *session) failBatch() bool {
	le := s.lessor
	le.mu.Lock()
	defer le.mu.Unlock()
	stopped := le.ctx.Err() != nil
	n := 0
	for r, c := range s.pending {
		switch removed := c != nil && le.cancelWait(c); {
		case removed && stopped:
			r.reply(leases.Grant{}, le.stoppedError())
		case !stopped:
			r.reply(leases.Grant{}, await.Unknown(s.ctx))
		default:
			continue
		}
		n++
		if n == maxBatch {
			return true
		}
	}
	return false
}

// notify queues an event. It does not block, because it is called with Lessor.mu held.
func (s *session) notify(e leases.Event) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.queued) == maxQueuedEvents || s.ctx.Err() != nil {
		return
	}
	s.queued = append(s.queued, e)
	if !s.busy {
		s.busy = true
		go s.deliver()
	}
}

func (s *session) deliver() {
	for {
		s.mu.Lock()
		if len(s.queued) == 0 {
			s.busy = false
			s.mu.Unlock()
			return
		}
		events := s.queued
		s.queued = nil
		s.mu.Unlock()
		for _, e := range events {
			s.events(e)
		}
	}
}

// validate rejects an acquire that this session can never be granted, before it queues.
func (s *session) validate(c leases.AcquireRequest) error {
	le := s.lessor
	if err := c.Validate(); err != nil {
		return err
	}
	if err := le.checkDomain(c.Name); err != nil {
		return err
	}

	switch limit := le.cfg.Limits.TTL; {
	case limit == 0 || c.TTL <= limit:
	case le.domain != "":
		return leases.Invalidf("ttl", c.TTL.String(), "at most %v in domain %s (the members' --max-delegated-ttl)",
			limit, le.domain)
	default:
		return leases.Invalidf("ttl", c.TTL.String(), "at most %s (the cluster's --max-ttl)", limit)
	}
	if q := s.quota(c.Name); q != nil && c.TTL > q.MaxTTL {
		return leases.Invalidf("ttl", c.TTL.String(), "at most %v (the max-ttl of the policy rule for %s)", q.MaxTTL,
			q.Rule)
	}
	if r, ok := le.replicator.(*fallbackReplicator); ok && c.TTL > r.epoch.Ceiling {
		return &leases.CeilingError{TTL: c.TTL, Ceiling: r.epoch.Ceiling, Fallback: true}
	}
	return nil
}
