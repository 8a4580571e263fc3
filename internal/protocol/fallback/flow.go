package fallback

import (
	"cmp"
	"log/slog"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/table"
)

// flow is one kind of work for one policy rule. While the arbiter is congested, each flow may start only
// so many requests, so that a busy one delays no other (V19). Other work in the same shard shares the request.
type flow struct {
	rule rule
	kind flowKind
}

// rule identifies a quota across reloads of the policy. The zero value stands for all that has no quota.
type rule struct{ id, names string }

func ruleOf(q *leases.Quota) rule {
	if !q.Partial() {
		return rule{}
	}
	return rule{q.ID, q.Rule}
}

type flowKind int

const (
	flowHold    flowKind = iota // renewals and reclaims that never wait here, because V18 limits their writes
	flowRenew                   // those that come early, or have a short TTL
	flowUnknown                 // those of leases that are not in the cache; a client can make up any number
	flowBreak                   // so that an operator can end the leases of a busy rule
	flowChange                  // all other ops
	flowRead
	flowList       // reads of all shards; see admitList
	flowWait       // polls for waiters
	flowBackground // other polls, expiries and turns; has no rule
)

const (
	// A flow always gets one request for each shard in basePeriod, divided among the members. Renewals get one in
	// holdPeriod, so that they finish within a client's request timeout. A quiet flow saves up one for each shard.
	basePeriod, holdPeriod = 8 * time.Second, 2 * time.Second
	// minHoldTTL is the shortest TTL whose renewals wait for maxWriteInterval.
	minHoldTTL = 10 * time.Second

	// Each flow also gets a spare rate, which has no limit at first. Congestion lowers it to firstSpare, and then
	// halves it once in each decreaseInterval. It recovers slowly at first, and is back at maxSpare in 30 s.
	firstSpare, maxSpare = 64, 1024
	decreaseInterval     = 250 * time.Millisecond
	spareOffset          = 8
	spareDoubling        = 4 * time.Second

	// maxBacklog is how long a rule's changes or renewals may have to wait before its acquires are rejected.
	maxBacklog = time.Second
	// reportPeriod is how long a rule's wait stays visible, so that a steady overload gives a steady alert.
	reportPeriod = 30 * time.Second
)

// flowLimiter paces the flows of one node with the generic cell rate algorithm (ITU-T I.371). It is safe for
// concurrent use.
type flowLimiter struct {
	shards  uint32
	created clock.Instant // flows have saved up nothing then, so that a takeover has the arbiter to itself
	peers   atomic.Int32  // other members that have the same limits
	log     *slog.Logger

	mu          sync.Mutex             // guards the fields below; innermost lock
	paidUntil   map[flow]clock.Instant // the end of the time that each flow's requests have used
	waits       map[rule]recentWait
	congested   bool // spare and congestedAt are set
	spare       float64
	congestedAt clock.Instant
}

// recentWait is a rule's longest wait, or its latest above maxBacklog.
type recentWait struct {
	wait  time.Duration
	until clock.Instant
}

func newFlowLimiter(shards uint32, now clock.Instant, log *slog.Logger) *flowLimiter {
	return &flowLimiter{
		shards: shards, created: now, log: log, paidUntil: map[flow]clock.Instant{}, waits: map[rule]recentWait{},
	}
}

// reserve counts one request, and returns when it may start.
func (l *flowLimiter) reserve(f flow, now clock.Instant) clock.Instant {
	if f.kind == flowHold || f.kind == flowList || f == (flow{kind: flowRenew}) {
		return now
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	start := l.pay(f, now)
	if f.kind != flowBackground {
		l.recordWait(f.rule, start.Sub(now), now)
	}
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
	period, burst := basePeriod, float64(max(l.shards, leases.DefaultShards))
	if f.kind == flowRenew {
		period = holdPeriod
	}
	rate := burst / period.Seconds() / float64(1+l.peers.Load())
	paid := max(l.paidUntil[f], l.created, now.Add(-seconds(burst/rate)))
	if next := paid.Add(seconds(1 / rate)); !now.Before(next) {
		l.paidUntil[f] = next
		return now
	}
	start := max(paid, now)
	l.paidUntil[f] = start.Add(seconds(1 / (rate + l.spareAt(now))))
	return start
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
	if wait > maxBacklog && recent.wait <= maxBacklog {
		l.log.Warn("arbiter is overloaded; delaying the requests of a busy policy rule",
			"rule", cmp.Or(r.names, "clients without a quota"))
	}
}

func seconds(s float64) time.Duration { return time.Duration(s * float64(time.Second)) }

// spareAt returns the spare rate, which may be infinite. The caller must hold mu.
func (l *flowLimiter) spareAt(now clock.Instant) float64 {
	growth := math.Exp2(max(now.Sub(l.congestedAt)-loadWindow, 0).Seconds() / spareDoubling.Seconds())
	spare := (l.spare+spareOffset)*growth - spareOffset
	if !l.congested || spare > maxSpare {
		return math.Inf(1)
	}
	return spare
}

// decrease lowers the spare rate.
func (l *flowLimiter) decrease(now clock.Instant) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.congested || now.Sub(l.congestedAt) >= decreaseInterval {
		l.spare, l.congested, l.congestedAt = min(l.spareAt(now)/2, firstSpare), true, now
	}
}

// checkGrant returns an error if a rule's acquires must be rejected. While the arbiter is overloaded, that is so
// unless another rule is the cause.
func (l *flowLimiter) checkGrant(r rule, overloaded bool, now clock.Instant) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	backlog := max(l.paidUntil[flow{r, flowChange}], l.paidUntil[flow{r, flowRenew}], now).Sub(now)
	switch {
	case backlog > maxBacklog && r != rule{}:
		return errs.Errorf(
			ErrOverloaded,
			"%v: the arbiter is overloaded, and the policy rule for %s has used its share; "+
				"make fewer requests, or raise the arbiter's capacity",
			leases.ErrExhausted,
			r.names,
		)
	case backlog > maxBacklog:
		return ErrOverloaded
	case !overloaded:
		return nil
	}
	for other, recent := range l.waits {
		if other != r && backlog == 0 && recent.wait > maxBacklog && now.Before(recent.until) {
			return nil
		}
	}
	return ErrOverloaded
}

// use lists the rules that have had to wait recently.
func (l *flowLimiter) use(now clock.Instant) (all []leases.QuotaUse) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for r, recent := range l.waits {
		if now.Before(recent.until) {
			all = append(all, leases.QuotaUse{
				Rule: r.names, Resource: leases.QuotaArbiterWait,
				Used: int(recent.wait.Milliseconds()), Limit: int(maxBacklog.Milliseconds()),
			})
		}
	}
	return all
}

// kindOf returns the kind of flow that op belongs to.
func (s *Shard) kindOf(op table.Op, now clock.Instant) flowKind {
	seen, ttl := s.known[op.Name], op.TTL
	switch l := seen.lease; {
	case op.Kind == table.KindBreak:
		return flowBreak
	case !extends(op):
		return flowChange
	case s.known == nil: // the first read of the epoch
		return flowHold
	case l != nil && l.Token == op.Token && l.Session == op.Session && !l.Broken:
		ttl = l.TTL
	case op.Kind != table.KindReclaim || op.Epoch != s.cfg.Epoch || !s.reclaimable(op):
		return flowUnknown
	}
	if ttl < minHoldTTL || seen.renewed && now.Sub(seen.first) < ttl/8 {
		return flowRenew
	}
	return flowHold
}

// reclaimable reports whether the cache lacks op's lease, and its holder may still reclaim it.
func (s *Shard) reclaimable(op table.Op) bool {
	return s.Find(op.Name) == nil && !s.cfg.GraceDone && !s.view.Closed && op.Token.Epoch() < s.cfg.Epoch
}

// propose queues op, unless it returns an error. The caller must hold mu.
func (d *shardDriver) propose(op table.Op, rule rule, done Callback) error {
	now := d.r.cfg.Clock.Now()
	if op.Kind == table.KindAcquire {
		if err := d.r.flows.checkGrant(rule, d.r.load.overloaded(now), now); err != nil {
			return err
		}
		if d.pending(rule) >= maxGrantQueue {
			return ErrOverloaded
		}
	}
	reserved := d.reserve(flow{rule, d.shard.kindOf(op, now)}, now)
	if op.Kind == table.KindRenew && now.Before(reserved.at) && d.shard.reclaimable(op) {
		return d.shard.graceError(now) // a holder need not wait for a read that most likely says the same
	}
	reserved.pending++
	d.shard.Propose(op, func(res table.Result, err error) {
		reserved.pending--
		d.deliver(func() { done(res, err) })
	})
	return nil
}

// reservation allows one flow to start an action in one shard.
type reservation struct {
	flow    flow
	at      clock.Instant
	pending int  // ops or reads that have no response yet
	poll    bool // a poll or an expiry waits for it
	used    bool // later work needs another; its own may be retried at once
}

func (r *reservation) needed() bool { return r.pending > 0 || r.poll }

// reserve returns the reservation that new work of f joins. The caller must hold mu.
func (d *shardDriver) reserve(f flow, now clock.Instant) *reservation {
	for _, r := range d.reservations {
		if r.flow == f && !r.used {
			return r
		}
	}
	r := &reservation{flow: f, at: d.r.flows.reserve(f, now)}
	d.reservations = append(d.reservations, r)
	return r
}

// pending returns the number of ops and reads of a rule that have no response yet. The caller must hold mu.
func (d *shardDriver) pending(rule rule) (n int) {
	for _, r := range d.reservations {
		if r.flow.rule == rule {
			n += r.pending
		}
	}
	return n
}

// next is Shard.Next, but returns no action until a reservation is due. The caller must hold mu.
func (d *shardDriver) next() (Action, clock.Instant) {
	now := d.r.cfg.Clock.Now()
	if at := d.admittedAt(now); now.Before(at) {
		return nil, at
	}
	d.shard.delayReads = !slices.ContainsFunc(d.reservations, func(r *reservation) bool {
		return (r.flow.kind == flowRead || r.flow.kind == flowList) && r.needed() && !now.Before(r.at)
	})
	act, wake := d.shard.Next(now)
	if at := d.admittedAt(now); act != nil && now.Before(at) { // Next has responded to all that was due
		d.shard.postpone(now)
		return nil, at
	}
	return act, wake
}

// admittedAt returns the first time at which the shard may have an action to start. The caller must hold mu.
func (d *shardDriver) admittedAt(now clock.Instant) clock.Instant {
	for _, r := range d.reservations {
		r.poll = false
	}
	at := d.shard.nextRefresh(now)
	if !now.Before(at) {
		at = never
		for rule := range d.waitingRules {
			d.reserve(flow{rule, flowWait}, now).poll = true
		}
		if len(d.waitingRules) == 0 {
			d.reserve(flow{kind: flowBackground}, now).poll = true
		}
	}
	for _, r := range d.reservations {
		if r.needed() {
			at = min(at, r.at)
		}
	}
	return at
}

// charge counts the action that is about to start against the reservations that are due.
func (d *shardDriver) charge(now clock.Instant) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.reservations = slices.DeleteFunc(d.reservations, func(r *reservation) bool { return r.used && !r.needed() })
	for _, r := range d.reservations {
		if r.needed() && !now.Before(r.at) {
			if r.used {
				d.r.flows.reserve(r.flow, now)
			}
			r.used = true
		}
	}
}
