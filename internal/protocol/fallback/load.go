package fallback

import (
	"cmp"
	"errors"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// ErrOverloaded rejects an acquire to leave the arbiter's capacity to renewals (V19). It matches
// leases.ErrExhausted.
var ErrOverloaded = errs.Errorf(leases.ErrExhausted,
	"%v: the arbiter is overloaded; try again later or raise its capacity", leases.ErrExhausted)

const (
	// A node has at most this many shard requests in flight, for shards with and without renewals.
	// This limits the queue that a request for the root register can find at the arbiter.
	renewalSlots = 32
	otherSlots   = 8
	// actionsPerSlot lets a shard read, write and retry without waiting for a slot in between.
	actionsPerSlot = 3
	// maxGrantQueue is the number of pending ops at which a shard rejects acquires. It leaves room
	// for renewals in the next write.
	maxGrantQueue = maxBatch / 2

	// A request has queued at the arbiter if it took queueDelay longer than the fastest recent one
	// while at least minConcurrency were in flight. With an older one, a store that has become
	// slower would refuse grants permanently.
	queueDelay     = 150 * time.Millisecond
	minConcurrency = 6
	// overloadScore is the excess of queued or failed requests that indicates overload. One stall
	// of this process delays too few requests to exceed it.
	overloadScore = renewalSlots + otherSlots
	// failureScore is the weight of a request that fails under load, as when it is throttled. More
	// than 5% of failures then count as overload.
	failureScore = 20
	// loadWindow is how long a response says something about the arbiter's state.
	loadWindow = time.Second
	// latePeriod is how long renewals are paused after the last sign of congestion. The pause itself removes
	// those signs, so a shorter one lets the queue return too often.
	latePeriod = 6 * time.Second
	// resumePeriod covers the first renewals after a takeover. Later ones have more time.
	resumePeriod = 8 * time.Second
	// minStall is how much longer than two round trips a request takes before it counts as dropped.
	minStall = 250 * time.Millisecond
	// outpacedAfter is how many slow responses in a row show that another member is faster.
	outpacedAfter = 3
)

// loadMonitor infers the arbiter's state from this node's shard requests. It is safe for concurrent
// use.
type loadMonitor struct {
	slowLink atomic.Bool // another member reports a much shorter round trip

	mu           sync.Mutex // guards the fields below; innermost lock
	latency      usualLatency
	writes       [8]time.Duration // of the latest that got a response, newest first
	failingSince clock.Instant    // the start of the first request that failed after the last response, or 0

	// score reacts within a second, and decides whether to grant. The spare rates last longer, and pace the flows.
	score             int
	spare, renewSpare spareRate
	// The ends of the periods in which the latest events count:
	respondsUntil, writesUntil clock.Instant // any response, and one to a write
	failsUntil, lateUntil      clock.Instant // a failure, and a failure or late response
	renewsUntil, shedsUntil    clock.Instant // a renewal, and a high score
	outpacedUntil              clock.Instant // a much faster member
}

func newLoadMonitor() *loadMonitor {
	return &loadMonitor{
		spare: spareRate{weight: 4, delay: 250 * time.Millisecond},
		// Delaying the renewals of short leases can end them, so it takes severe congestion.
		renewSpare: spareRate{weight: 1.5, delay: 800 * time.Millisecond},
	}
}

// record adds a finished action. inflight includes it.
func (m *loadMonitor) record(act Action, began, now clock.Instant, inflight int, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if !now.Before(m.respondsUntil) { // an outage is not overload
		m.score = 0
		m.shedsUntil = 0
		m.lateUntil = 0
	}

	var excess time.Duration
	change := 1
	failed := err != nil && !errors.Is(err, arbiter.ErrConflict)
	if failed {
		m.failsUntil, m.failingSince = now.Add(pollWithLeases), cmp.Or(m.failingSince, began)
		if inflight >= minConcurrency {
			change = failureScore
		}
	} else {
		took := now.Sub(began)
		excess = m.latency.add(took, now)
		if took < m.latency.fastestRecent()+queueDelay || inflight < minConcurrency {
			change = -1
		}
		m.respondsUntil = now.Add(loadWindow)
		m.failingSince = 0
		if _, write := act.(Swap); write {
			m.writesUntil = now.Add(loadWindow)
			m.failsUntil = 0
			copy(m.writes[1:], m.writes[:])
			m.writes[0] = took
		}
	}
	if failed || excess > queueDelay {
		m.lateUntil = now.Add(latePeriod)
	}

	m.spare.record(excess, failed, now)
	m.renewSpare.record(excess, failed, now)
	m.score = min(max(m.score+change, 0), 2*overloadScore)
	if m.score > overloadScore {
		m.shedsUntil = now.Add(loadWindow)
	}
}

// roundTrip returns the duration of the fastest recent request, or 0.
func (m *loadMonitor) roundTrip() time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.latency.recent[0]
}

// spareRates returns the requests per second that flows get beyond their base rates. They may be infinite.
func (m *loadMonitor) spareRates(now clock.Instant) (other, renewals float64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.spare.at(now), m.renewSpare.at(now)
}

// congested reports whether many requests were late or failed, and some still are. The spare rates alone would
// recover too slowly: a pause of renewals shortens the outage that their leases survive.
func (m *loadMonitor) congested(now clock.Instant) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return now.Before(m.lateUntil) && !math.IsInf(m.spare.at(now), 1)
}

// delaysRenewals reports whether held leases need all of the arbiter's capacity. Varying latency alone can look like
// strain or congestion, so those count only while the holders have little time left.
func (r *Replicator) delaysRenewals(now clock.Instant) bool {
	resuming := now.Sub(r.flows.created) < resumePeriod
	return r.load.overloaded(now) || resuming && (r.load.strained(now) || r.load.congested(now))
}

// slow reports whether the arbiter is strained or congested, or takes long for another reason.
func (m *loadMonitor) slow(now clock.Instant) bool {
	return m.strained(now) || m.congested(now) || m.roundTrip() > queueDelay || m.slowLink.Load()
}

// MuchSlower reports whether a member with the given round trip to the arbiter should leave its renewals to one
// with the other. A smaller difference is not worth a forwarded request, or the load on that member.
func MuchSlower(roundTrip, other time.Duration) bool { return roundTrip > 2*other+300*time.Millisecond }

// slowestRecent returns the longest duration of the latest requests, of the latest writes, and of a request in
// flight since began. It returns 0 without a recent write, because reads may be much faster.
func (m *loadMonitor) slowestRecent(began, now clock.Instant) time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	if !now.Before(m.writesUntil) {
		return 0
	}
	return max(slices.Max(m.latency.last[:]), slices.Max(m.writes[:]), now.Sub(m.waitingSince(began)))
}

// recordForward notes that another member has renewed a lease for this node.
func (m *loadMonitor) recordForward(began, now clock.Instant) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if 2*now.Sub(began)+queueDelay < slices.Min(m.latency.last[:]) {
		m.outpacedUntil = now.Add(2 * loadWindow)
	}
}

// recordPeer takes another member's slowestRecent, and the start of this node's oldest request in flight.
func (m *loadMonitor) recordPeer(roundTrip time.Duration, began, now clock.Instant) {
	m.mu.Lock()
	defer m.mu.Unlock()
	silence := now.Sub(max(m.waitingSince(began), m.respondsUntil.Add(-loadWindow)))
	if roundTrip > 0 && MuchSlower(max(silence, slices.Min(m.latency.last[:outpacedAfter])), roundTrip) {
		m.outpacedUntil = now.Add(2 * loadWindow)
	}
}

// outpaced reports whether another member has recently needed much less time than one of this node's requests.
func (m *loadMonitor) outpaced(now clock.Instant) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return now.Before(m.outpacedUntil)
}

// recordRenewal notes that there are held leases to protect.
func (m *loadMonitor) recordRenewal(now clock.Instant) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.renewsUntil = now.Add(leases.DefaultTTL)
}

// overloaded reports whether renewals depend on an arbiter that queues or throttles many requests.
func (m *loadMonitor) overloaded(now clock.Instant) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return now.Before(min(m.shedsUntil, m.respondsUntil, m.renewsUntil))
}

// responsive reports whether a request like act got a response recently. Reads say nothing about writes.
func (m *loadMonitor) responsive(act Action, now clock.Instant) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if _, write := act.(Swap); write {
		return now.Before(m.writesUntil)
	}
	return now.Before(m.respondsUntil)
}

// stalled reports whether a request that is in flight since began is far slower than recent responses.
func (m *loadMonitor) stalled(began, now clock.Instant) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	usual := 2 * m.latency.last[0]
	if now.Before(m.respondsUntil) {
		usual = max(usual, m.latency.slowest)
	}
	return now.Sub(m.waitingSince(began)) > minStall+usual
}

// waitingSince returns began, or the start of an earlier request that failed after the last response. The caller
// must hold mu.
func (m *loadMonitor) waitingSince(began clock.Instant) clock.Instant {
	return min(began, cmp.Or(m.failingSince, began))
}

// strained reports whether several recent requests queued or failed.
func (m *loadMonitor) strained(now clock.Instant) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.score >= minConcurrency && now.Before(m.respondsUntil)
}

// failing reports whether a recent request failed and no recent write got a response.
func (m *loadMonitor) failing(now clock.Instant) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return now.Before(m.failsUntil) && !now.Before(m.writesUntil)
}

// slot is a place in one of the Replicator's semaphores. The zero value holds none.
type slot struct {
	semaphore chan struct{}
	actions   int // performed since it was acquired
}

func (s *slot) release() {
	if s.semaphore != nil {
		<-s.semaphore
	}
	*s = slot{}
}

// acquire obtains a slot unless s holds one. If it has to wait, it postpones the pending action and
// returns false, so that ops that arrive meanwhile share the write.
func (d *shardDriver) acquire(s *slot) bool {
	if s.semaphore == d.r.renewalSlots && d.restricted() {
		s.release()
	}
	if s.semaphore != nil {
		return true
	}

	semaphore := d.semaphore()
	select {
	case semaphore <- struct{}{}:
		s.semaphore = semaphore
		return true
	default:
	}

	d.mu.Lock()
	d.shard.postpone(d.r.cfg.Clock.Now())
	d.mu.Unlock()
	for {
		promoted := d.renewalQueued
		if semaphore == d.r.renewalSlots {
			promoted = nil // keep the position in the semaphore's queue
		}
		select {
		case semaphore <- struct{}{}: // Close cancels the requests that hold the slots
			s.semaphore = semaphore
			return false
		case <-promoted:
			semaphore = d.semaphore()
		}
	}
}

func (d *shardDriver) semaphore() chan struct{} {
	var renewing bool
	d.inspect(func() { renewing = d.shard.renewing() })
	if renewing && !d.restricted() {
		return d.r.renewalSlots
	}
	return d.r.otherSlots
}

// restricted reports whether the shard has renewals, but only of rules that congest the arbiter. Those get few
// slots, because a rate does not limit the retries that are already under way.
func (d *shardDriver) restricted() (found bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, r := range d.reservations {
		if r.pending > 0 && r.flow.kind.extends() {
			found = d.r.flows.restricted(r.flow, d.r.cfg.Clock.Now())
			if !found {
				break
			}
		}
	}
	return found
}
