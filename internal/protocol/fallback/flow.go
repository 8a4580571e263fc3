package fallback

import (
	"context"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// flow is one kind of work for one policy rule. While the arbiter is congested, each flow may start only
// so many requests, so that a busy one delays no other (V19). Other work in the same shard shares the request.
type flow struct {
	rule rule
	kind flowKind
}

// rule identifies a quota across reloads of the policy. The zero value stands for all that has no quota.
type rule struct{ id, names string }

func ruleOf(q *quotas.Quota) rule {
	if !q.Partial() {
		return rule{}
	}
	return rule{q.ID, q.Rule}
}

const (
	// routinePause is how long routine renewals wait after the last ones in their shard, while the arbiter is
	// congested and they exceed their base rate. So their load depends on neither the number of leases nor their
	// rules. It doubles if another node writes the shard too, which needs a conflict and a retry in that time.
	routinePause = 1500 * time.Millisecond
	// minRoutineTTL and minRoutineTimeout are the shortest TTL and request timeout that can afford the pause.
	minRoutineTTL, minRoutineTimeout = leases.DefaultTTL, 6 * time.Second
)

// canPause reports whether ctx's caller has said that it waits long enough for routinePause.
func canPause(ctx context.Context) bool {
	deadline, ok := ctx.Deadline()
	return ok && time.Until(deadline) >= minRoutineTimeout
}

type flowKind int

const (
	flowResume  flowKind = iota // the first renewals and reclaims of leases from earlier epochs; they never wait
	flowRoutine                 // later ones with a long TTL and timeout; they wait only for their shard (see routinePause)
	flowRenew                   // all other later ones
	flowUnknown                 // those of leases that are not in the cache; a client can make up any number
	flowBreak                   // so that an operator can end the leases of a busy rule
	flowChange                  // all other ops
	flowRead
	flowList       // reads of all shards; see admitList
	flowWait       // polls for waiters
	flowBackground // other polls, expiries and turns; has no rule
)

func (k flowKind) extends() bool { return k <= flowUnknown }

// kindOf returns the kind of flow that op belongs to. pause is the result of canPause.
func (s *Shard) kindOf(op table.Op, pause bool) flowKind {
	seen := s.known[op.Name]
	held := seen.lease != nil && seen.lease.Token == op.Token && seen.lease.Session == op.Session
	reclaim := op.Kind == table.KindReclaim
	switch {
	case op.Kind == table.KindBreak:
		return flowBreak
	case !extends(op):
		return flowChange
	case s.known == nil: // the first read of the epoch
		return flowResume
	case reclaim && (op.Epoch != s.cfg.Epoch || op.TTL > s.cfg.Ceiling), !held && !(reclaim && s.needsReclaim(op)):
		return flowUnknown
	case op.Token.Epoch() < s.cfg.Epoch && !seen.renewed && (held && !seen.lease.Broken || !held && !s.reclaimed[op.Name]):
		return flowResume
	case pause && held && seen.lease.TTL >= minRoutineTTL:
		return flowRoutine
	}
	return flowRenew
}

// needsReclaim reports whether the cache lacks op's lease, and its holder may still reclaim it.
func (s *Shard) needsReclaim(op table.Op) bool { return s.Find(op.Name) == nil && s.reclaimable(op) }

// skipsRead reports whether op is a renewal that may get the grace error without a read, if the arbiter is slow.
// A read would most likely say the same. One in each poll period still shows a lease that has been restored.
func (s *Shard) skipsRead(op table.Op, now clock.Instant) bool {
	return op.Kind == table.KindRenew && s.needsReclaim(op) && (!s.usable || now.Sub(s.lastRead) < pollWithLeases)
}

// propose queues op, unless it returns an error. pause is the result of canPause. The caller must hold mu.
func (d *shardDriver) propose(op table.Op, rule rule, pause bool, done Callback) error {
	now := d.r.cfg.Clock.Now()
	if op.Kind == table.KindAcquire {
		if err := d.r.flows.checkGrant(rule, d.r.load.overloaded(now), now); err != nil {
			return err
		}
		if d.pending(rule) >= maxGrantQueue {
			return ErrOverloaded
		}
	}

	kind := d.shard.kindOf(op, pause)
	if kind == flowRenew && leases.IsDomain(op.Name) {
		rule = ruleOf(nil) // several rules may depend on it
	}
	// The rule must leave room in the queue. The first renewal of each lease does not need any.
	if rule.id != "" && d.pending(rule) >= maxQueue/4 && (kind > flowRenew || d.shard.ahead[op.Name]) {
		return &leases.UnavailableError{Reason: "the policy rule for " + rule.names + " has too many ops in this shard"}
	}
	if d.shard.skipsRead(op, now) && d.r.load.slow(now) {
		return d.shard.graceError(now)
	}

	reserved := d.reserve(flow{rule, kind}, now)
	reserved.pending++
	d.shard.Propose(op, func(res table.Result, err error) {
		reserved.pending--
		d.deliver(func() { done(res, err) })
	})
	return nil
}

// shed rejects the queued ops that propose would reject by now. The caller must hold mu.
func (d *shardDriver) shed(now clock.Instant) {
	overloaded := d.r.load.overloaded(now)
	slow := d.r.load.slow(now)
	if !overloaded && !slow {
		return
	}

	d.shard.shed(func(op table.Op) error {
		switch {
		case op.Kind == table.KindAcquire && overloaded:
			return d.r.flows.checkGrant(ruleOf(d.r.cfg.NameQuota(op.Name)), true, now)
		case slow && d.shard.skipsRead(op, now):
			return d.shard.graceError(now)
		}
		return nil
	})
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
	if act == nil {
		return nil, wake
	}
	if at := d.admittedAt(now); now.Before(at) { // Next has responded to all that was due
		d.shard.postpone(now)
		return nil, at
	}
	return act, wake
}

// admittedAt returns the first time at which the shard may have an action to start. The caller must hold mu.
func (d *shardDriver) admittedAt(now clock.Instant) clock.Instant {
	for _, r := range d.reservations {
		r.poll = false
		if r.flow.kind == flowRoutine && !r.used {
			r.at = d.routineAt
		}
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

// pauseRoutine delays the next routine renewals after a successful action. The caller must hold mu.
func (d *shardDriver) pauseRoutine(now clock.Instant) {
	served := func(r *reservation) bool { return r.flow.kind.extends() && r.used && r.pending == 0 }
	if !d.r.load.congested(now) || !slices.ContainsFunc(d.reservations, served) {
		return
	}
	pause := routinePause
	if now.Before(d.shard.contendedUntil) {
		pause *= 2
	}
	d.routineAt = now.Add(d.r.flows.pauseRoutine(pause, now))
}

// refund undoes charge after a failure. The caller must hold mu.
func (d *shardDriver) refund(now clock.Instant) {
	for _, r := range d.reservations {
		if r.used && r.needed() {
			d.r.flows.refund(r.flow, now)
		}
	}
}
