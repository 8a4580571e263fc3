package fallback

import (
	"cmp"
	"log/slog"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

const (
	// A flow always gets one request for each shard in basePeriod, divided among the members. Renewals get one in
	// renewPeriod, so that they finish within a client's request timeout. A quiet flow saves up one for each shard.
	basePeriod, renewPeriod = 8 * time.Second, 2 * time.Second
	// minBusyRate is what the busy flows of all members get together, per second. Any arbiter can serve that, so
	// if it still fails or is slow, load is not the cause.
	minBusyRate = 48
	// demandHalfLife is how fast a rule's earlier requests are forgotten.
	demandHalfLife = 2 * time.Second

	// maxBacklog is how long a rule's changes or renewals may have to wait before its acquires are rejected.
	maxBacklog = time.Second
	// reportPeriod is how long a rule's wait stays visible, so that a steady overload gives a steady alert.
	reportPeriod = 30 * time.Second
)

// allRoutine counts the routine renewals of all rules.
var allRoutine = flow{kind: flowRoutine}

// flowLimiter paces the flows of one node with the generic cell rate algorithm (ITU-T I.371). It is safe for
// concurrent use.
type flowLimiter struct {
	shards  uint32
	created clock.Instant // flows have saved up nothing then, so that a takeover has the arbiter to itself
	peers   atomic.Int32  // other members that have the same limits
	load    *loadMonitor
	log     *slog.Logger

	mu        sync.Mutex             // guards the fields below; acquired before loadMonitor.mu
	paidUntil map[flow]clock.Instant // the end of the time that each flow's requests have used
	waits     map[rule]recentWait
	demands   map[rule]demandCount
	pause     recentWait    // the latest of routine renewals, which is no rule's fault
	warnedAt  clock.Instant // the latest wait or pause that the log has a warning for, or 0 once their end is logged
}

// recentWait is a rule's longest wait, or its latest above maxBacklog.
type recentWait struct {
	wait  time.Duration
	until clock.Instant
}

// demandCount is a count of requests that decays exponentially.
type demandCount struct {
	count float64
	since clock.Instant
}

func (d demandCount) at(now clock.Instant) float64 {
	return d.count * math.Exp2(-now.Sub(d.since).Seconds()/demandHalfLife.Seconds())
}

func newFlowLimiter(shards uint32, load *loadMonitor, now clock.Instant, log *slog.Logger) *flowLimiter {
	return &flowLimiter{
		shards: shards, created: now, load: load, log: log,
		paidUntil: map[flow]clock.Instant{}, waits: map[rule]recentWait{}, demands: map[rule]demandCount{},
	}
}

// reserve counts one request, and returns when it may start.
func (l *flowLimiter) reserve(f flow, now clock.Instant) clock.Instant {
	if f.kind == flowResume || f.kind == flowList {
		return now
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	if l.warnedAt != 0 && now.Sub(l.warnedAt) >= reportPeriod {
		l.warnedAt = 0
		l.log.Info("arbiter is no longer overloaded")
	}

	start := now
	if f.kind == flowRoutine { // it waits only for its shard, and so gets into no debt
		l.pay(allRoutine, now)
		l.paidUntil[allRoutine] = min(l.paidUntil[allRoutine], now)
	} else {
		start = l.pay(f, now)
	}
	if f.kind != flowBackground {
		l.recordWait(f.rule, start.Sub(now), now)
	}

	l.demands[f.rule] = demandCount{l.demands[f.rule].at(now) + 1, now}
	return start
}

// admitList counts a read of each shard and returns now, or returns when to ask again. A list that waited
// for each read would time out halfway.
func (l *flowLimiter) admitList(r rule, now clock.Instant) clock.Instant {
	l.mu.Lock()
	defer l.mu.Unlock()
	f := flow{r, flowList}
	if until := l.paidUntil[f]; now.Before(until) {
		l.recordWait(r, until.Sub(now), now)
		return until
	}
	for range l.shards {
		l.pay(f, now)
	}
	return now
}

// pay returns the start of f's next request. The caller must hold mu.
func (l *flowLimiter) pay(f flow, now clock.Instant) clock.Instant {
	interval, period := l.base(f)
	paid := max(l.paidUntil[f], l.created, now.Add(-period))
	if next := paid.Add(interval); !now.Before(next) {
		l.paidUntil[f] = next
		return now
	}
	start := max(paid, now)
	l.paidUntil[f] = start.Add(l.busyInterval(f, now))
	return start
}

// refund takes back a request that failed, because a throttled one uses no capacity.
func (l *flowLimiter) refund(f flow, now clock.Instant) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if now.Before(l.paidUntil[f]) {
		l.paidUntil[f] = l.paidUntil[f].Add(-l.busyInterval(f, now))
	}
}

// base returns the time between f's requests at its base rate, and for how long it can save them up.
func (l *flowLimiter) base(f flow) (interval, period time.Duration) {
	period = basePeriod
	if f.kind == flowRoutine || f.kind == flowRenew {
		period = renewPeriod
	}
	period *= time.Duration(1 + l.peers.Load())
	return period / time.Duration(max(l.shards, leases.DefaultShards)), period
}

// busyInterval returns the time between the requests of a flow that has saved up none. The caller must hold mu.
func (l *flowLimiter) busyInterval(f flow, now clock.Instant) time.Duration {
	spare := l.spareOf(f, now)
	if math.IsInf(spare, 1) {
		return 0
	}

	baseRate := func(f flow) float64 {
		interval, _ := l.base(f)
		return 1 / interval.Seconds()
	}

	own := baseRate(f)
	total := own
	for other := range l.paidUntil {
		if other != f && l.busy(other, now) {
			total += baseRate(other)
		}
	}

	rate := max(own+spare, minBusyRate/float64(1+l.peers.Load())*own/total)
	return time.Duration(float64(time.Second) / rate)
}

// recordWait must be called with mu held.
func (l *flowLimiter) recordWait(r rule, wait time.Duration, now clock.Instant) {
	recent := l.waits[r]
	if !now.Before(recent.until) {
		recent = recentWait{}
	}
	if wait > min(recent.wait, maxBacklog) {
		l.waits[r] = recentWait{wait, now.Add(reportPeriod)}
	}
	if wait <= maxBacklog {
		return
	}

	l.warnedAt = now
	if recent.wait <= maxBacklog {
		l.log.Warn("arbiter is overloaded; delaying the requests of a busy policy rule",
			"rule", cmp.Or(r.names, "clients without a quota"))
	}
}

// pauseRoutine returns pause and records it, or returns 0 if routine renewals are too few to need one.
func (l *flowLimiter) pauseRoutine(pause time.Duration, now clock.Instant) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.busy(allRoutine, now) {
		return 0
	}
	l.warnedAt = now
	if !now.Before(l.pause.until) {
		l.log.Warn("arbiter is overloaded or failing; delaying renewals so that more of them share a write")
	}
	l.pause = recentWait{pause, now.Add(reportPeriod)}
	return pause
}

// spareOf returns f's rate beyond its base rate.
func (l *flowLimiter) spareOf(f flow, now clock.Instant) float64 {
	other, renewals := l.load.spareRates(now)
	switch {
	case f.kind > flowRenew:
		return other
	case f.kind == flowRenew && f.rule != rule{}:
		return renewals
	}
	return math.Inf(1)
}

// restricted reports whether f is busy although congestion has persisted.
func (l *flowLimiter) restricted(f flow, now clock.Instant) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.busy(f, now) && l.spareOf(f, now) <= firstSpare/2
}

// busy reports whether f has saved up almost nothing. The caller must hold mu.
func (l *flowLimiter) busy(f flow, now clock.Instant) bool {
	return now.Before(l.paidUntil[f].Add(loadWindow))
}

// checkGrant returns an error if a rule's acquires must be rejected. While the arbiter is overloaded, that is so
// unless the rule makes few changes, and less than a third of all requests.
func (l *flowLimiter) checkGrant(r rule, overloaded bool, now clock.Instant) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	own := max(l.paidUntil[flow{r, flowChange}], l.paidUntil[flow{r, flowRenew}])
	switch {
	case own.Sub(now) > maxBacklog && r != rule{}:
		const format = "%v: the arbiter is overloaded, and the policy rule for %s has used its share; " +
			"make fewer requests, or raise the arbiter's capacity"
		return errs.Errorf(ErrOverloaded, format, leases.ErrExhausted, r.names)
	case own.Sub(now) > maxBacklog:
		return ErrOverloaded
	case !overloaded:
		return nil
	}

	var total float64
	for _, d := range l.demands {
		total += d.at(now)
	}
	if !l.busy(flow{r, flowChange}, now) && 3*l.demands[r].at(now)+1 < total {
		return nil
	}
	return ErrOverloaded
}

// use lists the rules that have had to wait recently, and the pause of all rules' renewals.
func (l *flowLimiter) use(now clock.Instant) (all []quotas.Use) {
	l.mu.Lock()
	defer l.mu.Unlock()
	add := func(u quotas.Use, recent recentWait) {
		if now.Before(recent.until) {
			u.Resource = quotas.ArbiterWait
			u.Used, u.Limit = int(recent.wait.Milliseconds()), int(maxBacklog.Milliseconds())
			all = append(all, u)
		}
	}

	for r, recent := range l.waits {
		add(quotas.Use{Rule: r.names}, recent)
	}

	add(quotas.Use{Flag: "the arbiter's capacity"}, l.pause)
	return all
}
