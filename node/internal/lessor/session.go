package lessor

import (
	"context"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/await"
)

// session is one client connection to the lessor. It implements leases.Session by passing each call
// to the lessor, and delivers the lessor's events to the client.
//
// Leases belong to the session ID, the client's secret identity, and not to the connection. Several
// connections can share an ID, for example while a client reconnects. Closing one therefore fails its
// own pending requests, but never ends a lease (S54).
type session struct {
	lessor *Lessor
	id     leases.ID
	info   leases.Info
	events func(leases.Event)              // see Lessor.Open
	quota  func(name string) *quotas.Quota // see Lessor.Open

	ctx    context.Context // ends when the session closes or the lessor stops
	cancel context.CancelCauseFunc

	// pending has the admitted requests that have no response yet. The value is the acquire that
	// contains the request, or nil for a release. Lessor.mu guards it.
	pending map[*request]*pendingAcquire

	mu         sync.Mutex     // guards the fields below; acquired after Lessor.mu
	queued     []leases.Event // not yet delivered, oldest first
	delivering bool           // a goroutine is running deliver
}

var _ leases.Session = (*session)(nil)

// maxQueuedEvents limits the buffer for a slow client. Events are hints, so dropping them is safe.
const maxQueuedEvents = 4096

// Open starts a session. events is called for one event at a time. quota returns the client's
// quota for a name, or nil.
func (le *Lessor) Open(
	id leases.ID, info leases.Info, events func(leases.Event), quota func(name string) *quotas.Quota,
) (leases.Session, error) {
	// In fallback mode, the arbiter stores the leases, split into shards. A client can use the
	// number of shards to send one renewal request per shard.
	if r, inFallback := le.replicator.(*fallbackReplicator); inFallback {
		info.Shards = r.config.Shards.Count
	}

	s := &session{
		lessor:  le,
		id:      id,
		info:    info,
		events:  events,
		quota:   quota,
		pending: map[*request]*pendingAcquire{},
	}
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

// callContext returns a child of ctx that also ends with the session, and a function to release it.
func (s *session) callContext(ctx context.Context) (context.Context, func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(s.ctx, func() { cancel(s.Err()) })

	return ctx, func() {
		stop()
		cancel(nil)
	}
}

func (s *session) Acquire(ctx context.Context, req leases.AcquireRequest) (leases.Grant, error) {
	if err := s.Err(); err != nil {
		return leases.Grant{}, err
	}

	grant, err := s.lessor.acquire(ctx, s, req)
	s.lessor.cfg.Metrics.CountAcquire(err)
	return grant, err
}

// StartAcquire is a non-blocking Acquire, which saves the server a goroutine per request. If it
// returns true, done is called exactly once: possibly at once, and no later than the end of the
// session. done must not block or call the session. If it returns false, nothing was started. The
// caller should then use Acquire, which returns the error or does the waiting that the request needs.
func (s *session) StartAcquire(req leases.AcquireRequest, done func(leases.Grant, error)) bool {
	if err := s.validate(req); err != nil {
		return false
	}

	le := s.lessor
	pending := s.newAcquire(req, func(grant leases.Grant, err error) {
		le.cfg.Metrics.CountAcquire(err)
		done(grant, err)
	})

	// These are the two cases in which Lessor.precheck would block. A Raft leader may have to raise
	// the TTL ceiling, the arbiter's upper bound on all TTLs. And before a request that does not
	// wait learns that its name is taken, this node must confirm that its view is current.
	if le.authority != nil && !le.authority.TTLAllowed(req.TTL) {
		return false
	}
	if !pending.mayWait() && le.taken(pending) {
		return false
	}

	err := le.start(pending)
	return err == nil
}

// StartRelease is a non-blocking Release, with the same contract as StartAcquire.
func (s *session) StartRelease(ref leases.Ref, done func(error)) bool {
	if err := s.lessor.validateRef(ref); err != nil {
		return false
	}

	req := &request{session: s, done: func(_ leases.Grant, err error) { done(err) }}
	err := s.lessor.startRelease(req, ref)
	return err == nil
}

func (s *session) Withdraw(ctx context.Context, name string, attempt leases.ID) error {
	ctx, cancel := s.callContext(ctx)
	defer cancel()

	return s.lessor.withdraw(ctx, s.id, name, attempt)
}

func (s *session) Renew(ctx context.Context, held []leases.Ref) ([]error, error) {
	// A renewal of nothing is a ping. Anyone may send one, so it must not cost a round trip to the
	// other members. Only in fallback mode does the replicator see it, and report on the arbiter.
	inFallback := s.info.Shards != 0 // Open sets Shards only in fallback mode
	if len(held) == 0 && !inFallback {
		return nil, nil
	}

	ctx, cancel := s.callContext(ctx)
	defer cancel()

	results, err := s.lessor.renew(ctx, s.id, held)
	countOutcomes(s.lessor.cfg.Metrics.renewals, "renewed", len(held), results, err)
	return results, err
}

func (s *session) Reclaim(ctx context.Context, epoch uint32, held []leases.ReclaimRequest) ([]error, error) {
	ctx, cancel := s.callContext(ctx)
	defer cancel()

	results, err := s.lessor.reclaim(ctx, s, epoch, held)
	countOutcomes(s.lessor.cfg.Metrics.reclaims, "reclaimed", len(held), results, err)
	return results, err
}

func (s *session) Release(ctx context.Context, ref leases.Ref) error {
	ctx, cancel := s.callContext(ctx)
	defer cancel()

	return s.lessor.release(ctx, s.id, ref)
}

func (s *session) Transfer(ctx context.Context, ref leases.Ref, to leases.ID) (bool, error) {
	ctx, cancel := s.callContext(ctx)
	defer cancel()

	return s.lessor.transfer(ctx, s.id, ref, to)
}

func (s *session) Done() <-chan struct{} { return s.ctx.Done() }

func (s *session) Err() error {
	if s.ctx.Err() == nil {
		return nil
	}
	return context.Cause(s.ctx)
}

// Close ends the session. That makes failPending run in another goroutine.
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

// request is an acquire or a non-blocking release that has no response yet. Its op's result, a
// timeout and the end of its session may all try to respond, and the first one wins. Lessor.mu guards
// it.
type request struct {
	session *session
	done    func(leases.Grant, error) // receives the response and must not block; nil once finished
	timer   *time.Timer               // enforces the wait limit of a queued acquire; otherwise nil
}

// admit registers a request with its session, so that it gets a response when the session ends.
// acquire is nil for a release. The caller must hold mu.
func (le *Lessor) admit(req *request, acquire *pendingAcquire) error {
	if err := le.checkServing(); err != nil {
		return err
	}
	if err := req.session.Err(); err != nil {
		return err
	}

	req.session.pending[req] = acquire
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

// reply responds to a request, unless it is already finished. The caller must hold Lessor.mu.
func (r *request) reply(grant leases.Grant, err error) {
	done := r.done
	if done == nil {
		return
	}

	r.forget()
	done(grant, err)
}

// fail is reply for an error.
func (r *request) fail(err error) { r.reply(leases.Grant{}, err) }

// failPending fails the requests of a session that has ended.
func (s *session) failPending() {
	for more := true; more; {
		more = s.failBatch()
	}
}

// failBatch fails up to maxBatch requests and reports whether more may remain.
func (s *session) failBatch() bool {
	le := s.lessor
	le.mu.Lock()
	defer le.mu.Unlock()

	lessorStopped := le.stopped()
	failed := 0
	for req, acquire := range s.pending {
		wasWaiting := false
		if acquire != nil {
			wasWaiting = le.cancelWait(acquire)
		}

		switch {
		case !lessorStopped: // only this connection has closed, and any op in flight continues
			req.fail(await.Unknown(s.ctx))
		case wasWaiting: // it has no op in flight, so it certainly was not granted
			req.fail(le.stoppedError())
		default: // leave it to the replicator, which knows whether its op may have been applied
			continue
		}

		failed++
		if failed == maxBatch {
			return true
		}
	}
	return false
}

// notify queues an event for the client. It does not block, because it is called with Lessor.mu held.
func (s *session) notify(event leases.Event) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if len(s.queued) == maxQueuedEvents || s.ctx.Err() != nil {
		return
	}

	s.queued = append(s.queued, event)
	if !s.delivering {
		s.delivering = true
		go s.deliver()
	}
}

// deliver passes the queued events to the client in order, and returns when there are none left. An
// idle session thus needs no goroutine.
func (s *session) deliver() {
	for {
		s.mu.Lock()
		if len(s.queued) == 0 {
			s.delivering = false
			s.mu.Unlock()
			return
		}

		events := s.queued
		s.queued = nil
		s.mu.Unlock()

		for _, event := range events {
			s.events(event)
		}
	}
}

// validate rejects an acquire that this session can never be granted, before it queues.
func (s *session) validate(req leases.AcquireRequest) error {
	le := s.lessor
	if err := req.Validate(); err != nil {
		return err
	}
	if err := le.checkDomain(req.Name); err != nil {
		return err
	}

	if limit := le.cfg.Limits.TTL; limit != 0 && req.TTL > limit {
		if le.servesDomain() {
			return leases.Invalidf("ttl", req.TTL.String(),
				"at most %v in domain %s (the members' --max-delegated-ttl)", limit, le.domain)
		}
		return leases.Invalidf("ttl", req.TTL.String(), "at most %s (the cluster's --max-ttl)", limit)
	}

	if quota := s.quota(req.Name); quota != nil && req.TTL > quota.MaxTTL {
		return leases.Invalidf("ttl", req.TTL.String(),
			"at most %v (the max-ttl of the policy rule for %s)", quota.MaxTTL, quota.Rule)
	}

	// A Raft leader can raise the TTL ceiling, but nothing raises it in fallback mode.
	if r, inFallback := le.replicator.(*fallbackReplicator); inFallback && req.TTL > r.epochConfig.Ceiling {
		return &leases.CeilingError{TTL: req.TTL, Ceiling: r.epochConfig.Ceiling, Fallback: true}
	}
	return nil
}
