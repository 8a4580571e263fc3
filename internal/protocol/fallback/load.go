package fallback

import (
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
	// A request has queued at the arbiter if it took queueDelay longer than the fastest recent one,
	// while at least minConcurrency were in flight. In a comparison with the fastest ever, a store
	// that has become slower would look overloaded forever.
	queueDelay     = 150 * time.Millisecond
	minConcurrency = 6

	// The score rises with each request that has queued or failed, and falls with any other. These are
	// its thresholds. A node has at most renewalSlots + otherSlots requests in flight, so one stall
	// of this process delays too few to exceed overloadScore.
	strainScore   = minConcurrency
	overloadScore = renewalSlots + otherSlots
	maxScore      = 2 * overloadScore

	// failureScore is the weight of a request that fails under load, as when it is throttled. More
	// than 5% of failures then count as overload.
	failureScore = 20

	// loadWindow is how long a response says something about the arbiter's state.
	loadWindow = time.Second

	// latePeriod is how long renewals are paused after the last sign of congestion. The pause itself
	// removes those signs, so a shorter period lets the queue return too often.
	latePeriod = 6 * time.Second

	// minStall is how much longer than usual a request takes before it counts as dropped.
	minStall = 250 * time.Millisecond

	// outpacedAfter is how many slow responses in a row show that another member is faster, and
	// outpacedPeriod is how long that finding lasts.
	outpacedAfter  = 3
	outpacedPeriod = 2 * loadWindow
)

// loadMonitor infers the arbiter's state from this node's requests for shards. The arbiter does not
// report its load, so the evidence is how long requests take and whether they fail. It is safe for
// concurrent use.
//
// One flag for "slow" would not do, because the causes need different reactions. Sending less helps
// if requests queue, but not in an outage or on a slow link, where it would end leases for nothing.
// So the monitor tells these states apart:
//
//   - strained: several requests have just queued or failed. A second writer of a shard would make
//     that worse.
//   - overloaded: many have, and there are leases to keep alive. New grants are refused.
//   - congested: a large share of requests has been late or has failed. Their rate is limited, and
//     renewals wait to share writes.
//   - failing or stalled: requests fail or get no response. Other members and clients should go
//     elsewhere.
//   - outpaced: another member reaches the arbiter much faster, and should perform the renewals.
//
// Evidence is stored as the time until which it counts, so each state ends by itself when requests
// stop. For example, now.Before(m.respondsUntil) means that there was a response within the last
// loadWindow.
type loadMonitor struct {
	// slowLink is whether this member leaves its renewals to others because they are much faster.
	// The peerTracker sets it.
	slowLink atomic.Bool

	mu      sync.Mutex       // guards the fields below; innermost lock
	latency usualLatency     // of all requests that got a response
	writes  [8]time.Duration // the durations of the latest such writes, newest first

	// failingSince is the start of the first request that failed after the last response. It is 0
	// if none has.
	failingSince clock.Instant

	// score reacts within a second, and decides whether to grant. The spare rates last longer. They
	// are the requests per second that each kind of work gets beyond a fixed minimum (see
	// congestion.go).
	score      int       // from 0 to maxScore
	renewSpare spareRate // for the renewals of policy rules with a quota
	spare      spareRate // for other work

	// Until when the latest event of each kind counts.
	respondsUntil  clock.Instant // any response
	writesUntil    clock.Instant // a response to a write
	failsUntil     clock.Instant // a failure, unless a write has had a response since
	lateUntil      clock.Instant // a failure or a late response
	renewsUntil    clock.Instant // a client's renewal or reclaim
	highScoreUntil clock.Instant // a score above overloadScore
	outpacedUntil  clock.Instant // a sign that another member is much faster
}

func newLoadMonitor() *loadMonitor {
	return &loadMonitor{
		spare: spareRate{weight: 4, delay: 250 * time.Millisecond},

		// Delaying the renewals of short leases can end them, so it takes severe congestion.
		renewSpare: spareRate{weight: 1.5, delay: 800 * time.Millisecond},
	}
}

// record adds a finished request. inflight is the number of requests in flight, including this one.
func (m *loadMonitor) record(action Action, began, now clock.Instant, inflight int, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()

	// An outage is not overload, so forget what happened before a silence.
	if !now.Before(m.respondsUntil) {
		m.score = 0
		m.highScoreUntil = 0
		m.lateUntil = 0
	}

	underLoad := inflight >= minConcurrency
	responded := err == nil || errors.Is(err, arbiter.ErrConflict)
	if responded {
		m.recordResponse(action, now.Sub(began), now, underLoad)
	} else {
		m.recordFailure(began, now, underLoad)
	}
}

// recordResponse is record for a request that got a response. The caller must hold mu.
func (m *loadMonitor) recordResponse(action Action, took time.Duration, now clock.Instant, underLoad bool) {
	m.respondsUntil = now.Add(loadWindow)
	m.failingSince = 0

	if _, isWrite := action.(Swap); isWrite {
		m.writesUntil = now.Add(loadWindow)
		m.failsUntil = 0
		copy(m.writes[1:], m.writes[:])
		m.writes[0] = took
	}

	excess := m.latency.add(took, now) // how much longer than usual it took
	if excess > queueDelay {
		m.lateUntil = now.Add(latePeriod)
	}

	const failed = false
	m.spare.record(excess, failed, now)
	m.renewSpare.record(excess, failed, now)

	queued := underLoad && took >= m.latency.fastestRecent()+queueDelay
	if queued {
		m.addScore(1, now)
	} else {
		m.addScore(-1, now)
	}
}

// recordFailure is record for a request that failed. The caller must hold mu.
func (m *loadMonitor) recordFailure(began, now clock.Instant, underLoad bool) {
	m.failsUntil = now.Add(pollWithLeases) // an idle node's next request may be its next poll
	if m.failingSince == 0 {
		m.failingSince = began
	}

	m.lateUntil = now.Add(latePeriod)

	const failed = true
	const excess = 0 // a failure counts however long it took
	m.spare.record(excess, failed, now)
	m.renewSpare.record(excess, failed, now)

	if underLoad {
		m.addScore(failureScore, now)
	} else {
		m.addScore(1, now)
	}
}

// addScore changes the score within its range. The caller must hold mu.
func (m *loadMonitor) addScore(change int, now clock.Instant) {
	m.score = min(max(m.score+change, 0), maxScore)
	if m.score > overloadScore {
		m.highScoreUntil = now.Add(loadWindow)
	}
}

// recordRenewal notes that there are held leases to protect.
func (m *loadMonitor) recordRenewal(now clock.Instant) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.renewsUntil = now.Add(leases.DefaultTTL)
}

// recordForward notes that another member has renewed a lease for this node. That member is much
// faster if it needed well under half as long as any of this node's latest requests.
func (m *loadMonitor) recordForward(began, now clock.Instant) {
	m.mu.Lock()
	defer m.mu.Unlock()

	ownBest := slices.Min(m.latency.last[:])
	if 2*now.Sub(began)+queueDelay < ownBest {
		m.outpacedUntil = now.Add(outpacedPeriod)
	}
}

// recordPeer compares this node with another member. peerRoundTrip is that member's slowestRecent,
// or 0 if it is unknown. began is the start of this node's oldest request in flight, or now.
func (m *loadMonitor) recordPeer(peerRoundTrip time.Duration, began, now clock.Instant) {
	m.mu.Lock()
	defer m.mu.Unlock()

	// This node is slow if all its latest responses were, or if it has been waiting for long
	// without getting any.
	lastResponse := m.respondsUntil.Add(-loadWindow)
	silence := now.Sub(max(m.waitingSince(began), lastResponse))
	ownRoundTrip := max(silence, slices.Min(m.latency.last[:outpacedAfter]))

	if peerRoundTrip > 0 && MuchSlower(ownRoundTrip, peerRoundTrip) {
		m.outpacedUntil = now.Add(outpacedPeriod)
	}
}

// MuchSlower reports whether a member with the given round trip to the arbiter should leave its
// renewals to one with the other. A smaller difference is not worth a forwarded request, or the load
// on that member.
func MuchSlower(roundTrip, other time.Duration) bool { return roundTrip > 2*other+300*time.Millisecond }

// strained reports whether several recent requests queued or failed.
func (m *loadMonitor) strained(now clock.Instant) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.score >= strainScore && now.Before(m.respondsUntil)
}

// overloaded reports whether renewals depend on an arbiter that queues or throttles many requests.
func (m *loadMonitor) overloaded(now clock.Instant) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return now.Before(m.highScoreUntil) && now.Before(m.respondsUntil) && now.Before(m.renewsUntil)
}

// congested reports whether many requests were late or failed, and some still are. The spare rate
// alone would take too long to recover. Renewals are paused in this state, which shortens the outage
// that their leases can survive.
func (m *loadMonitor) congested(now clock.Instant) bool {
	m.mu.Lock()
	defer m.mu.Unlock()

	// The spare rate is finite only after many late or failed requests.
	return now.Before(m.lateUntil) && !math.IsInf(m.spare.at(now), 1)
}

// slow reports whether the arbiter is strained or congested, or takes long for another reason.
func (m *loadMonitor) slow(now clock.Instant) bool {
	return m.strained(now) || m.congested(now) || m.roundTrip() > queueDelay || m.slowLink.Load()
}

// failing reports whether a recent request failed and no recent write got a response.
func (m *loadMonitor) failing(now clock.Instant) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return now.Before(m.failsUntil) && !now.Before(m.writesUntil)
}

// stalled reports whether a request that is in flight since began is far slower than recent responses.
func (m *loadMonitor) stalled(began, now clock.Instant) bool {
	m.mu.Lock()
	defer m.mu.Unlock()

	// While other responses arrive, allow for as much variation as they have shown.
	usual := 2 * m.latency.last[0]
	if now.Before(m.respondsUntil) {
		usual = max(usual, m.latency.slowest)
	}
	return now.Sub(m.waitingSince(began)) > minStall+usual
}

// outpaced reports whether another member has recently been much faster than this node.
func (m *loadMonitor) outpaced(now clock.Instant) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return now.Before(m.outpacedUntil)
}

// responsive reports whether a request like action got a response recently. A response to a read says
// nothing about writes.
func (m *loadMonitor) responsive(action Action, now clock.Instant) bool {
	m.mu.Lock()
	defer m.mu.Unlock()

	if _, isWrite := action.(Swap); isWrite {
		return now.Before(m.writesUntil)
	}
	return now.Before(m.respondsUntil)
}

// roundTrip returns the duration of the fastest recent request, or 0 before the first response.
func (m *loadMonitor) roundTrip() time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.latency.fastestNow
}

// slowestRecent returns the longest duration of the latest requests, of the latest writes, and of a
// request in flight since began. Without a recent write it returns 0 for "unknown", because reads may
// be much faster.
func (m *loadMonitor) slowestRecent(began, now clock.Instant) time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()

	if !now.Before(m.writesUntil) {
		return 0
	}

	waiting := now.Sub(m.waitingSince(began))
	return max(slices.Max(m.latency.last[:]), slices.Max(m.writes[:]), waiting)
}

// spareRates returns the requests per second that flows get beyond their base rates (see
// flowLimiter). They may be infinite.
func (m *loadMonitor) spareRates(now clock.Instant) (other, renewals float64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.spare.at(now), m.renewSpare.at(now)
}

// waitingSince returns since when this node has been waiting for a response. That is began, or the
// start of an earlier request that failed after the last response. The caller must hold mu.
func (m *loadMonitor) waitingSince(began clock.Instant) clock.Instant {
	if m.failingSince == 0 {
		return began
	}
	return min(began, m.failingSince)
}
