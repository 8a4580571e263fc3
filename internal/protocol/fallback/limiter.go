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
	// A flow's base rate is one request for each shard in basePeriod, divided among the members.
	// Renewals get one in renewPeriod, so that they finish within a client's request timeout.
	basePeriod  = 8 * time.Second
	renewPeriod = 2 * time.Second

	// minBusyRate is the least number of requests per second that the busy flows of all members get
	// together. Any arbiter can serve that, so if it still fails or is slow, load is not the cause.
	minBusyRate = 48

	// demandHalfLife is how fast a rule's earlier requests are forgotten.
	demandHalfLife = 2 * time.Second

	// maxBacklog is how long a rule's changes or renewals may have to wait before its acquires are
	// rejected.
	maxBacklog = time.Second

	// reportPeriod is how long a rule's wait stays visible, so that a steady overload gives a steady
	// alert.
	reportPeriod = 30 * time.Second
)

// allRoutine counts the routine renewals of all rules. Those are the renewals with a long TTL and
// timeout, which can afford to wait for a shared write.
var allRoutine = flow{kind: flowRoutine}

// flowLimiter decides when each flow of a node may send its next request to the arbiter, so that a
// busy one cannot delay the others (V19). A flow is one kind of work, such as reads or renewals, for
// one rule of the access policy (see flow.go). It is safe for concurrent use.
//
// The simple design would give each flow a fixed rate. But the arbiter's capacity is unknown, and a
// rate that suits every arbiter would waste most of a good one. So a flow has a low base rate that it
// always gets, and a spare rate on top, which is unlimited until the loadMonitor sees congestion.
//
// The limiter uses the generic cell rate algorithm (ITU-T I.371), a token bucket that is stored as
// one time per flow, paidUntil. Each request moves that time forward by its cost:
//
//   - While paidUntil is in the past, the flow has saved up the time since then, but at most enough
//     for one request per shard. A request that the savings cover starts at once, and costs the
//     interval of the base rate.
//   - Otherwise a request starts at paidUntil, or now if that has passed. It costs the interval of
//     the base and spare rates together, which is 0 without congestion.
//
// For example, with 64 shards and two members, a flow of reads has a base interval of 250 ms and
// saves up at most 16 s. After a quiet time, 64 reads start at once. If the spare rate is then 36
// per second, later ones start 25 ms apart, which is 4 + 36 per second.
type flowLimiter struct {
	shards  uint32
	created clock.Instant // flows have no savings then, so that a takeover has the arbiter to itself
	peers   atomic.Int32  // the number of other members, which have the same limits
	load    *loadMonitor
	log     *slog.Logger

	mu        sync.Mutex             // guards the fields below; acquired before loadMonitor.mu
	paidUntil map[flow]clock.Instant // the end of the time that each flow's requests have used
	demands   map[rule]demandCount   // each rule's recent requests; see checkGrant

	// These only inform operators.
	waits    map[rule]recentWait // each rule's longest wait, or its latest above maxBacklog
	pause    recentWait          // the latest pause of routine renewals, which is no rule's fault
	warned   bool                // the log has a warning about overload, but not yet about its end
	warnedAt clock.Instant       // the latest wait or pause that the warning covers
}

// recentWait is a delay that is reported until a given time.
type recentWait struct {
	wait  time.Duration
	until clock.Instant
}

// demandCount is a count of requests that decays exponentially.
type demandCount struct {
	count float64
	since clock.Instant // when count was exact
}

// at returns what is left of the count.
func (d demandCount) at(now clock.Instant) float64 {
	halfLives := now.Sub(d.since).Seconds() / demandHalfLife.Seconds()
	return d.count * math.Exp2(-halfLives)
}

func newFlowLimiter(shards uint32, load *loadMonitor, now clock.Instant, log *slog.Logger) *flowLimiter {
	return &flowLimiter{
		shards:    shards,
		created:   now,
		load:      load,
		log:       log,
		paidUntil: map[flow]clock.Instant{},
		demands:   map[rule]demandCount{},
		waits:     map[rule]recentWait{},
	}
}

// reserve counts one request of f, and returns when it may start.
func (l *flowLimiter) reserve(f flow, now clock.Instant) clock.Instant {
	// The first renewals after a takeover from Raft never wait, because their leases have little
	// time left. A list has paid in admitList.
	if f.kind == flowResume || f.kind == flowList {
		return now
	}

	l.mu.Lock()
	defer l.mu.Unlock()

	if l.warned && now.Sub(l.warnedAt) >= reportPeriod {
		l.warned = false
		l.log.Info("arbiter is no longer overloaded")
	}

	start := now
	if f.kind == flowRoutine {
		// Routine renewals wait only for their shard, so they get into no debt. They are counted to
		// find out whether they need that wait (see pauseRoutine).
		l.pay(allRoutine, now)
		l.paidUntil[allRoutine] = min(l.paidUntil[allRoutine], now)
	} else {
		start = l.pay(f, now)
	}

	if f.kind != flowBackground {
		l.recordWait(f.rule, start.Sub(now), now)
	}
	l.demands[f.rule] = demandCount{count: l.demands[f.rule].at(now) + 1, since: now}
	return start
}

// admitList decides whether a rule may list the leases of all shards. If so, it counts a read of each
// shard and returns now. Otherwise it returns when to ask again. A list pays for all its reads at
// once, because it would time out halfway if it waited for each.
func (l *flowLimiter) admitList(r rule, now clock.Instant) clock.Instant {
	l.mu.Lock()
	defer l.mu.Unlock()

	list := flow{r, flowList}
	if until := l.paidUntil[list]; now.Before(until) {
		l.recordWait(r, until.Sub(now), now)
		return until
	}

	for range l.shards {
		l.pay(list, now)
	}
	return now
}

// pay charges f for one request, and returns when that may start. The caller must hold mu.
func (l *flowLimiter) pay(f flow, now clock.Instant) clock.Instant {
	interval, maxSavings := l.base(f)

	// The savings are the time from paid to now. They start at created, and are at most maxSavings.
	paid := max(l.paidUntil[f], l.created, now.Add(-maxSavings))

	// Use the savings if they are enough.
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

// base returns the time between f's requests at its base rate, and how much time f can save up.
func (l *flowLimiter) base(f flow) (interval, maxSavings time.Duration) {
	period := basePeriod
	if f.kind == flowRoutine || f.kind == flowRenew {
		period = renewPeriod
	}
	period *= time.Duration(l.members())

	// A cluster with few shards gets no less than one with the default number.
	requests := max(l.shards, leases.DefaultShards)
	return period / time.Duration(requests), period
}

// baseRate returns f's base rate in requests per second.
func (l *flowLimiter) baseRate(f flow) float64 {
	interval, _ := l.base(f)
	return 1 / interval.Seconds()
}

// members returns the number of members that share the arbiter, including this one.
func (l *flowLimiter) members() int32 { return 1 + l.peers.Load() }

// busyInterval returns the time between the requests of a flow that has no savings. The caller must
// hold mu.
func (l *flowLimiter) busyInterval(f flow, now clock.Instant) time.Duration {
	spare := l.spareOf(f, now)
	if math.IsInf(spare, 1) {
		return 0
	}

	// The busy flows divide this member's part of minBusyRate in proportion to their base rates.
	own := l.baseRate(f)
	total := own
	for other := range l.paidUntil {
		if other != f && l.busy(other, now) {
			total += l.baseRate(other)
		}
	}
	minRate := minBusyRate / float64(l.members()) * own / total

	rate := max(own+spare, minRate)
	return time.Duration(float64(time.Second) / rate)
}

// spareOf returns f's rate beyond its base rate, which may be infinite.
func (l *flowLimiter) spareOf(f flow, now clock.Instant) float64 {
	other, renewals := l.load.spareRates(now)
	if !f.kind.keepsLease() {
		return other
	}

	// Delaying a renewal can end its lease. So a rate applies only to the renewals of a rule with a
	// quota, and not to its first or routine ones.
	if f.kind == flowRenew && f.rule != noQuota {
		return renewals
	}
	return math.Inf(1)
}

// busy reports whether f has saved up less than loadWindow, which is almost nothing. The caller
// must hold mu.
func (l *flowLimiter) busy(f flow, now clock.Instant) bool {
	return now.Before(l.paidUntil[f].Add(loadWindow))
}

// restricted reports whether f is busy although congestion has lasted for long enough to lower its
// spare rate at least twice.
func (l *flowLimiter) restricted(f flow, now clock.Instant) bool {
	l.mu.Lock()
	defer l.mu.Unlock()

	// The first decrease sets the spare rate to firstSpare, and each further one halves it.
	return l.busy(f, now) && l.spareOf(f, now) <= firstSpare/2
}

// pauseRoutine returns pause and records it, or returns 0 if routine renewals are too few to need one.
func (l *flowLimiter) pauseRoutine(pause time.Duration, now clock.Instant) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()

	if !l.busy(allRoutine, now) {
		return 0
	}

	l.extendWarning(now)
	if !now.Before(l.pause.until) {
		l.log.Warn("arbiter is overloaded or failing; delaying renewals so that more of them share a write")
	}

	l.pause = recentWait{wait: pause, until: now.Add(reportPeriod)}
	return pause
}

// checkGrant returns an error if a rule's acquires must be rejected. overloaded is whether renewals
// depend on an arbiter that queues or throttles many requests (see loadMonitor.overloaded).
func (l *flowLimiter) checkGrant(r rule, overloaded bool, now clock.Instant) error {
	l.mu.Lock()
	defer l.mu.Unlock()

	// A rule that cannot keep up with the work that it has gets no more leases.
	paid := max(l.paidUntil[flow{r, flowChange}], l.paidUntil[flow{r, flowRenew}])
	backlog := paid.Sub(now) // how long its next change or renewal would wait
	if backlog > maxBacklog {
		if r == noQuota {
			return ErrOverloaded
		}

		const format = "%v: the arbiter is overloaded, and the policy rule for %s has used its share; " +
			"make fewer requests, or raise the arbiter's capacity"
		return errs.Errorf(ErrOverloaded, format, leases.ErrExhausted, r.names)
	}

	if !overloaded {
		return nil
	}

	// A rule is not the cause of the overload if it makes few changes, and less than a third of all
	// requests.
	var total float64
	for _, count := range l.demands {
		total += count.at(now)
	}
	fewChanges := !l.busy(flow{r, flowChange}, now)
	smallShare := 3*l.demands[r].at(now)+1 < total
	if fewChanges && smallShare {
		return nil
	}
	return ErrOverloaded
}

// recordWait notes for how long a rule's request must wait, and warns when such waits begin to exceed
// maxBacklog. The caller must hold mu.
func (l *flowLimiter) recordWait(r rule, wait time.Duration, now clock.Instant) {
	var reported time.Duration
	if recent := l.waits[r]; now.Before(recent.until) {
		reported = recent.wait
	}

	if wait > reported || wait > maxBacklog {
		l.waits[r] = recentWait{wait: wait, until: now.Add(reportPeriod)}
	}
	if wait <= maxBacklog {
		return
	}

	l.extendWarning(now)
	if reported <= maxBacklog {
		l.log.Warn("arbiter is overloaded; delaying the requests of a busy policy rule",
			"rule", cmp.Or(r.names, "clients without a quota"))
	}
}

// extendWarning postpones the log message that the overload has ended. The caller must hold mu.
func (l *flowLimiter) extendWarning(now clock.Instant) {
	l.warned = true
	l.warnedAt = now
}

// use lists the rules that have had to wait recently, and the pause of all rules' renewals.
func (l *flowLimiter) use(now clock.Instant) []quotas.Use {
	l.mu.Lock()
	defer l.mu.Unlock()

	var all []quotas.Use
	add := func(use quotas.Use, recent recentWait) {
		if !now.Before(recent.until) {
			return
		}

		use.Resource = quotas.ArbiterWait
		use.Used = int(recent.wait.Milliseconds())
		use.Limit = int(maxBacklog.Milliseconds())
		all = append(all, use)
	}

	for r, recent := range l.waits {
		add(quotas.Use{Rule: r.names}, recent)
	}
	add(quotas.Use{Flag: "the arbiter's capacity"}, l.pause)
	return all
}
