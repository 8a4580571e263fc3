package client

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/protocol/holder"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

const (
	// maxBatch is the maximum number of leases per request.
	maxBatch = 1024
	// mergeDelay is long enough for all batches that waited for a session to notice that it is open.
	mergeDelay = 2 * time.Millisecond
	// A hypervisor can pause a machine with its clocks, and afterwards correct only the time of day. Leases may then
	// have expired unnoticed, so all are renewed within stepInterval of a forward step of at least minStep.
	minStep      = time.Second
	stepInterval = time.Second / 2
)

var processStart = time.Now()

// timeOfDaySteps returns the sum of the steps that the time of day has made in this process.
func timeOfDaySteps() time.Duration {
	now := time.Now()
	// Round(0) strips the monotonic reading, so this compares the wall clock with the monotonic one.
	return now.Round(0).Sub(processStart) - now.Sub(processStart)
}

// renewer keeps a client's leases alive. A goroutine for each would be simpler, but a client may hold
// many thousands. The renewer instead keeps them in one timer queue, and renews those that are due in a
// batch. Batches run concurrently, so a slow request does not delay the others.
//
// After a takeover, in which the surviving members continue without the old leader, the cluster may
// not know a lease. It then answers with a leases.GraceError, and the renewer reclaims the lease: it
// describes the lease to the cluster, which accepts it during a grace period. Each takeover has a
// higher epoch.
//
// A lease that is being renewed is either in the queue or in one batch, and every path through a batch
// schedules it again unless it has ended. The renewer does not watch for expiry; Client.deadlines does.
type renewer struct {
	client *Client

	mu    sync.Mutex // guards the fields below; innermost lock, may be taken under Lease.mu
	due   timerQueue // leases with no request in flight
	epoch uint32     // latest takeover logged

	steps     func() time.Duration // tests replace it
	lastSteps time.Duration        // the result of steps at the last timer
}

// renewal is a lease's renewal schedule.
type renewal struct {
	timerEntry
	active bool // between add and remove
	merged bool // merge has put off the next try
	tries  int  // consecutive failures
}

func newRenewer(c *Client) *renewer {
	r := &renewer{client: c, steps: timeOfDaySteps, lastSteps: timeOfDaySteps()}
	r.due = timerQueue{clock: c.clock, onTimer: r.onTimer, maxWait: stepInterval}
	return r
}

// currentInterval returns the time between renewals, which the cluster may have asked to shorten. It
// is never shortened below a tenth of the TTL.
func (l *Lease) currentInterval() time.Duration {
	if early := time.Duration(l.sessions.renewInterval.Load()); early > 0 {
		return min(l.renewInterval, max(early, l.req.TTL/10))
	}
	return l.renewInterval
}

// renewDelay returns the delay between sending a successful request and the next renewal.
func (l *Lease) renewDelay() time.Duration {
	d := l.currentInterval()
	// The jitter only shortens the delay, so it never uses up the margin for an outage.
	return d - rand.N(d/10)
}

// add starts renewing l at the given time. The caller must hold l.mu.
func (r *renewer) add(l *Lease, at clock.Instant) {
	r.mu.Lock()
	defer r.mu.Unlock()

	l.renewal.active = true
	r.due.schedule(&l.renewal.timerEntry, at)
}

// remove stops renewing l.
func (r *renewer) remove(l *Lease) {
	r.mu.Lock()
	defer r.mu.Unlock()

	l.renewal.active = false
	r.due.remove(&l.renewal.timerEntry)
}

func (r *renewer) stop() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.due.stop()
}

func (r *renewer) onTimer() {
	for _, due := range r.popDue(r.client.clock.Now()) {
		r.client.spawn(func() { r.renew(renewBatch{leases: due}) })
	}
}

// popDue returns the leases to renew now, by session. To form larger batches, it includes those due
// within a quarter of the first lease's renewal interval.
func (r *renewer) popDue(now clock.Instant) map[*sessionKeeper][]*Lease {
	r.mu.Lock()
	defer r.mu.Unlock()

	// If the time of day has jumped ahead, all leases are due.
	cutoff := now
	steps := r.steps()
	if steps-r.lastSteps >= minStep {
		cutoff = now.Add(leases.MaxTTL)
	}

	r.lastSteps = steps

	batches := map[*sessionKeeper][]*Lease{}
	for t := r.due.popDue(cutoff); t != nil; t = r.due.popDue(cutoff) {
		if len(batches) == 0 {
			cutoff = max(cutoff, now.Add(t.lease.currentInterval()/4))
		}
		batches[t.lease.sessions] = append(batches[t.lease.sessions], t.lease)
	}

	r.due.rearm()
	return batches
}

// renew renews a batch, and immediately reclaims any leases affected by a takeover.
func (r *renewer) renew(b renewBatch) {
	todo := []renewBatch{b}
	for len(todo) > 0 {
		next := todo[0]
		todo = append(todo[1:], r.call(next)...)
	}
}

// renewBatch is a request to renew or reclaim leases that share a sessionKeeper.
type renewBatch struct {
	epoch  uint32   // the epoch to reclaim them in; zero for a renewal
	leases []*Lease // never empty
}

func (b renewBatch) isReclaim() bool { return b.epoch != 0 }

// call sends a batch, applies the results and returns the leases that must be reclaimed.
func (r *renewer) call(b renewBatch) []renewBatch {
	c := r.client
	sessions := b.leases[0].sessions

	minTTL := b.leases[0].req.TTL
	maxTTL := minTTL
	for _, l := range b.leases {
		minTTL = min(minTTL, l.req.TTL)
		maxTTL = max(maxTTL, l.req.TTL)
	}

	// After the longest TTL, every held lease in the batch has expired anyway.
	ctx, cancel := withTimeout(c.ctx, maxTTL)
	defer cancel()

	s := r.connect(ctx, b, requestTimeout(minTTL))
	if s == nil {
		return nil
	}

	sent := c.clock.Now()
	var included []*Lease
	var results []error // one for each included lease, or none if the whole request failed
	err := sessions.extend(ctx, s, minTTL, func(ctx context.Context, s leases.Session) error {
		// The new deadlines count from here: after any wait, but before sending.
		sent = c.clock.Now()
		included = r.ready(b)
		if len(included) == 0 {
			return nil
		}

		received, err := b.send(ctx, s, included)
		if err != nil {
			return err
		}

		results = received
		return allTransient(results)
	})
	sessions.setRenewInterval(s, c.clock.Now().Sub(sent))

	if len(results) == 0 && err != nil {
		r.renewFailed(sent, err, b.leases...)
		return nil
	}
	return r.applyResults(b.epoch, sent, included, results)
}

// connect returns the session in which to send b as one request. Otherwise it reschedules the leases
// or starts a renewal for each part of b, and returns nil.
func (r *renewer) connect(ctx context.Context, b renewBatch, timeout time.Duration) leases.Session {
	c := r.client
	sessions := b.leases[0].sessions
	began := c.clock.Now()

	s, _, _ := sessions.current()
	if s == nil {
		var err error
		s, err = sessions.getWithin(ctx, 2*timeout)
		if err != nil {
			r.renewFailed(began, err, b.leases...)
			return nil
		}

		if inFallback := sessions.callsOf(s) != nil; inFallback {
			merged := r.merge(b.leases)
			if merged {
				return nil
			}
		}
	}

	parts, err := sessions.split(ctx, s, timeout, b.leases)
	if err != nil {
		r.renewFailed(began, err, b.leases...)
		return nil
	}
	if len(parts) == 1 {
		return s
	}

	for _, part := range parts {
		c.spawn(func() { r.renew(renewBatch{epoch: b.epoch, leases: part}) })
	}
	return nil
}

// merge puts off a batch that has waited for a session, so that it forms one batch with all others
// that did. That matters in fallback mode, where the leases are divided among the shards of an
// external store, and each batch may need a request for every shard. It returns false if the batch
// was already put off since its last try, because merging has no backoff and could otherwise repeat
// forever.
func (r *renewer) merge(batch []*Lease) bool {
	at := r.client.clock.Now().Add(mergeDelay)
	r.mu.Lock()
	defer r.mu.Unlock()

	if batch[0].renewal.merged {
		return false
	}

	for _, l := range batch {
		r.schedule(l, at)
		l.renewal.merged = true
	}
	return true
}

// ready returns the leases that may be sent now, and reschedules the rest unless they have ended.
// Each lease's holder, the state machine that knows whether it is still valid, decides.
func (r *renewer) ready(b renewBatch) (included []*Lease) {
	for _, l := range b.leases {
		event := (*holder.Holder).Renew
		want := holder.Send
		if b.isReclaim() {
			event = reclaim(b.epoch)
			want = holder.SendReclaim
		}

		action := l.step(event)
		if action == want {
			included = append(included, l)
		} else {
			r.scheduleRetry(l, r.client.clock.Now())
		}
	}
	return included
}

// reclaim returns the holder event for a takeover in epoch.
func reclaim(epoch uint32) func(*holder.Holder, clock.Instant) holder.Action {
	return func(h *holder.Holder, now clock.Instant) holder.Action { return h.Reclaim(epoch, now) }
}

// send returns one result per lease.
func (b renewBatch) send(ctx context.Context, s leases.Session, included []*Lease) (results []error, err error) {
	if !b.isReclaim() {
		held := make([]leases.Ref, len(included))
		for i, l := range included {
			held[i] = leases.Ref{Name: l.Name(), Token: l.Token()}
		}
		results, err = s.Renew(ctx, held)
	} else {
		reqs := make([]leases.ReclaimRequest, len(included))
		for i, l := range included {
			reqs[i] = l.reclaimRequest()
		}
		results, err = s.Reclaim(ctx, b.epoch, reqs)
	}
	if err == nil && len(results) != len(included) {
		err = &leases.UnavailableError{
			Reason: fmt.Sprintf("sent %d leases to renew or reclaim but received %d results",
				len(included), len(results)),
		}
	}
	return results, err
}

// allTransient returns the first error if every result is a transient failure. This detects a node
// that cannot reach the arbiter, which fails each lease separately.
func allTransient(results []error) error {
	if slices.ContainsFunc(results, isDefinite) {
		return nil
	}
	return results[0]
}

// applyResults updates each lease and returns those that must be reclaimed, grouped by epoch.
func (r *renewer) applyResults(epoch uint32, sent clock.Instant, included []*Lease, results []error) []renewBatch {
	byEpoch := map[uint32][]*Lease{}
	for i, l := range included {
		err := results[i]
		switch {
		case err == nil:
			r.renewed(l, sent)
		case errors.Is(err, leases.ErrNotHeld):
			l.step(func(h *holder.Holder, now clock.Instant) holder.Action { return h.Rejected(err, now) })
		default:
			if later, ok := l.reclaimEpoch(err, epoch); ok {
				byEpoch[later] = append(byEpoch[later], l)
			} else {
				r.renewFailed(sent, err, l)
			}
		}
	}

	var reclaims []renewBatch
	for epoch, all := range byEpoch {
		b := renewBatch{epoch: epoch, leases: all}
		r.logTakeover(b)
		reclaims = append(reclaims, b)
	}
	return reclaims
}

// reclaimEpoch returns the epoch in which to reclaim l. It returns false unless err reports a
// takeover later than sentEpoch and l can still be reclaimed. sentEpoch is 0 for a renewal. Requiring
// a later epoch keeps a refused reclaim from being repeated without a backoff.
func (l *Lease) reclaimEpoch(err error, sentEpoch uint32) (uint32, bool) {
	grace, ok := errors.AsType[*leases.GraceError](err)
	if !ok || grace.Epoch <= sentEpoch {
		return 0, false
	}

	action := l.step(reclaim(grace.Epoch))
	return grace.Epoch, action == holder.SendReclaim
}

// logTakeover logs each takeover once.
func (r *renewer) logTakeover(b renewBatch) {
	r.mu.Lock()
	isNew := b.epoch > r.epoch
	r.epoch = max(r.epoch, b.epoch)
	r.mu.Unlock()

	if isNew {
		r.client.log.Info("reclaiming leases after a takeover", "epoch", b.epoch)
	}
}

// renewed handles a successful renewal or reclaim.
func (r *renewer) renewed(l *Lease, sent clock.Instant) {
	action := l.step(func(h *holder.Holder, now clock.Instant) holder.Action { return h.Renewed(sent, now) })
	if action == holder.Send {
		r.scheduleRetry(l, sent) // a new grant needs one prompt renewal, and this was too late
		return
	}
	r.scheduleNext(l, sent)
}

// renewFailed records a transient error and schedules a retry.
func (r *renewer) renewFailed(sent clock.Instant, err error, failed ...*Lease) {
	for _, l := range failed {
		l.renewFailed(err)
		r.scheduleRetry(l, sent)
	}
}

func (r *renewer) scheduleNext(l *Lease, sent clock.Instant) {
	r.mu.Lock()
	defer r.mu.Unlock()

	l.renewal.tries = 0
	r.schedule(l, sent.Add(l.renewDelay()))
}

// scheduleRetry backs off from the start of the failed try, so that a timeout adds no more delay.
func (r *renewer) scheduleRetry(l *Lease, tried clock.Instant) {
	r.mu.Lock()
	defer r.mu.Unlock()

	l.renewal.tries++
	r.schedule(l, tried.Add(backoff(l.renewal.tries, requestTimeout(l.req.TTL))))
}

// schedule puts l back into the queue. The caller must hold mu.
func (r *renewer) schedule(l *Lease, at clock.Instant) {
	l.renewal.merged = false
	if l.renewal.active { // false if l was removed while its request was in flight
		r.due.schedule(&l.renewal.timerEntry, at)
	}
}
