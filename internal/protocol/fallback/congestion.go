package fallback

import (
	"cmp"
	"math"
	"time"

	"github.com/coordd/coordd/leases/clock"
)

const (
	// A request is late if it takes much longer than the fastest of the last one or two fastestPeriods. Older ones
	// do not count, because fewer requests do not help a store that is just slow. But a lasting queue must not
	// become the norm, so the usual duration is at most maxUsualDelay above the fastest ever.
	fastestPeriod = 3 * time.Second
	maxUsualDelay = 200 * time.Millisecond

	// congestedScore is ten or so failed or late requests in a row.
	congestedScore = 30

	// A spare rate has no limit at first. Congestion lowers it to firstSpare, and then halves it once in each
	// decreaseInterval. It recovers slowly at first, and is back at maxSpare in 15 s.
	firstSpare, maxSpare = 64, 1024
	decreaseInterval     = 250 * time.Millisecond
	spareOffset          = 8
	spareDoubling        = 2 * time.Second
)

// usualLatency estimates how long a request takes without congestion.
type usualLatency struct {
	recent    [2]time.Duration // the fastest of the current and the previous period
	fastest   time.Duration
	periodEnd clock.Instant

	// One response says little about a store whose latency varies.
	last         [8]time.Duration // newest first
	slowest      time.Duration    // kept until no response has taken half as long for latePeriod
	slowestUntil clock.Instant
}

// add takes the duration of a request, and returns its excess over the usual one.
func (u *usualLatency) add(took time.Duration, now clock.Instant) time.Duration {
	if !now.Before(u.periodEnd) {
		u.recent, u.periodEnd = [2]time.Duration{took, cmp.Or(u.recent[0], took)}, now.Add(fastestPeriod)
	}

	u.recent[0], u.fastest = min(u.recent[0], took), min(cmp.Or(u.fastest, took), took)
	copy(u.last[1:], u.last[:])
	u.last[0] = took
	if !now.Before(u.slowestUntil) {
		u.slowest = 0
	}
	if took > u.slowest/2 {
		u.slowest, u.slowestUntil = max(u.slowest, took), now.Add(latePeriod)
	}
	return took - min(u.fastestRecent(), u.fastest+maxUsualDelay)
}

func (u *usualLatency) fastestRecent() time.Duration { return min(u.recent[0], u.recent[1]) }

// spareRate adapts the requests per second that a flow gets beyond its base rate.
type spareRate struct {
	// The arbiter is congested if more than one in 1+weight requests fail, or are late by more than delay.
	weight float64
	delay  time.Duration

	score       float64
	rate        float64
	decreasedAt clock.Instant // 0 if never
}

// record takes the result of a request. Only a response lowers the rate, because an outage is not congestion.
func (s *spareRate) record(excess time.Duration, failed bool, now clock.Instant) {
	if failed || excess > s.delay {
		s.score = min(s.score+2*s.weight, congestedScore*4/3)
	} else {
		s.score = max(s.score-2, 0)
	}
	if !failed && s.score > congestedScore && now.Sub(s.decreasedAt) >= decreaseInterval {
		s.rate = min(s.at(now)/2, firstSpare)
		s.decreasedAt = now
	}
}

// at returns the rate, which may be infinite.
func (s *spareRate) at(now clock.Instant) float64 {
	growth := math.Exp2(max(now.Sub(s.decreasedAt)-loadWindow, 0).Seconds() / spareDoubling.Seconds())
	if rate := (s.rate+spareOffset)*growth - spareOffset; s.decreasedAt != 0 && rate <= maxSpare {
		return rate
	}
	return math.Inf(1)
}
