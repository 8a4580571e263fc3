package fallback

import (
	"cmp"
	"math"
	"time"

	"github.com/coordd/coordd/leases/clock"
)

// This file has the two estimators with which a loadMonitor adapts to a congested arbiter. The
// arbiter does not report its load, so congestion shows only as requests that fail or take longer
// than usual. usualLatency says by how much a request was late. spareRate turns those delays and the
// failures into a limit on requests per second, much as TCP does.

const (
	// A request is compared with the fastest of the last one or two fastestPeriods. Older ones do not
	// count, because sending fewer requests does not help a store that has simply become slower.
	fastestPeriod = 3 * time.Second

	// But a lasting queue must not become the norm, so the usual duration is at most maxUsualDelay
	// above the fastest ever.
	maxUsualDelay = 200 * time.Millisecond
)

// usualLatency estimates how long a request takes without congestion. Each duration is 0 until there
// has been a response. The loadMonitor's mutex guards it.
type usualLatency struct {
	fastestNow    time.Duration // in the current period
	fastestBefore time.Duration // in the previous period
	fastestEver   time.Duration
	periodEnd     clock.Instant

	// One response says little about a store whose latency varies, so these keep more.
	last         [8]time.Duration // the latest durations, newest first
	slowest      time.Duration    // kept until no response has taken half as long for latePeriod
	slowestUntil clock.Instant
}

// add takes the duration of a request, and returns its excess over the usual one.
func (u *usualLatency) add(took time.Duration, now clock.Instant) time.Duration {
	if !now.Before(u.periodEnd) {
		u.fastestBefore = cmp.Or(u.fastestNow, took)
		u.fastestNow = took
		u.periodEnd = now.Add(fastestPeriod)
	}

	u.fastestNow = min(u.fastestNow, took)
	if u.fastestEver == 0 || took < u.fastestEver {
		u.fastestEver = took
	}

	copy(u.last[1:], u.last[:])
	u.last[0] = took

	// A response that is over half as slow keeps slowest from being forgotten.
	if !now.Before(u.slowestUntil) {
		u.slowest = 0
	}
	if took > u.slowest/2 {
		u.slowest = max(u.slowest, took)
		u.slowestUntil = now.Add(latePeriod)
	}

	usual := min(u.fastestRecent(), u.fastestEver+maxUsualDelay)
	return took - usual
}

// fastestRecent returns the shortest duration in the current and the previous period.
func (u *usualLatency) fastestRecent() time.Duration { return min(u.fastestNow, u.fastestBefore) }

const (
	// A prompt response lowers a spareRate's score by scoreStep. A failed or late request raises it
	// by scoreStep times the weight. A score above congestedScore means congestion, and the maximum
	// is little higher, so that a few prompt responses end it.
	scoreStep          = 2
	congestedScore     = 30
	maxCongestionScore = 40

	// Congestion lowers an unlimited rate to firstSpare requests per second, and then halves it once
	// in each decreaseInterval.
	firstSpare       = 64
	decreaseInterval = 250 * time.Millisecond

	// From loadWindow after the last decrease, the rate plus spareOffset doubles in each
	// spareDoubling. The offset lets a rate near 0 recover. Within about 15 s the rate exceeds
	// maxSpare, and is then unlimited again.
	spareOffset   = 8
	spareDoubling = 2 * time.Second
	maxSpare      = 1024
)

// spareRate is the number of requests per second that a flow gets beyond its base rate. A flow is
// one kind of work for one group of clients (see flow.go), and its base rate is the low rate that
// it always gets. The rate is unlimited at first, drops quickly while the arbiter is congested, and
// then recovers slowly. The loadMonitor's mutex guards it.
//
// For example, with a weight of 4, each late response adds 8 to the score, so the fourth in a row
// limits the rate to 64. If responses stay late, it drops to 32 after 250 ms, and then to 16. If
// they are prompt from then on, it stays at 16 for loadWindow (1 s), is 40 two seconds later, and
// 88 after two more.
type spareRate struct {
	// The arbiter is congested if more than one in 1+weight requests fail, or are late by more than
	// delay. Both are constant.
	weight float64
	delay  time.Duration

	score       float64       // from 0 to maxCongestionScore
	rate        float64       // as of the last decrease
	decreasedAt clock.Instant // 0 if never
}

// record takes the result of a request. excess is by how much a response was late.
func (s *spareRate) record(excess time.Duration, failed bool, now clock.Instant) {
	if failed || excess > s.delay {
		s.score = min(s.score+scoreStep*s.weight, maxCongestionScore)
	} else {
		s.score = max(s.score-scoreStep, 0)
	}

	// Only a response lowers the rate, because an outage is not congestion.
	if failed {
		return
	}

	if s.score > congestedScore && now.Sub(s.decreasedAt) >= decreaseInterval {
		s.rate = min(s.at(now)/2, firstSpare)
		s.decreasedAt = now
	}
}

// at returns the current rate, which is infinite if there is no limit.
func (s *spareRate) at(now clock.Instant) float64 {
	if s.decreasedAt == 0 {
		return math.Inf(1)
	}

	recovering := max(now.Sub(s.decreasedAt)-loadWindow, 0)
	growth := math.Exp2(recovering.Seconds() / spareDoubling.Seconds())
	rate := (s.rate+spareOffset)*growth - spareOffset
	if rate > maxSpare {
		return math.Inf(1)
	}
	return rate
}
