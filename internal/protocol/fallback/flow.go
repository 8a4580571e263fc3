package fallback

import (
	"context"
	"time"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// This file sorts a node's work into flows, and rejects the ops that an overloaded arbiter has no
// room for.
//
// In fallback mode, all clients share the arbiter's limited capacity. If one of them could use it up,
// the others' renewals would be late and their leases would end (V19). So work is grouped by the
// rule of the access policy that it falls under, and by its kind. While the arbiter is congested,
// each such flow may start only so many requests. flowLimiter computes those rates, and
// reservation.go applies them to a shard.
//
// A takeover, the unplanned switch from Raft to the arbiter, starts a new epoch. The shards then
// lack the leases of earlier epochs, until their holders restore them with an op called a reclaim.

const (
	// maxGrantQueue is the number of a rule's pending ops and reads in a shard at which its acquires
	// are rejected. It leaves room for renewals in the next write.
	maxGrantQueue = maxBatch / 2
	// maxRuleQueue is the part of a shard's queue that a rule with a quota may fill.
	maxRuleQueue = maxQueue / 4
)

// flow is one kind of work for one policy rule.
type flow struct {
	rule rule
	kind flowKind
}

// rule identifies a policy rule's quota across reloads of the policy. It is unrelated to the safety
// rules in package rules.
type rule struct {
	id    string // quotas.Quota.ID
	names string // the names that the rule covers, for messages
}

// noQuota stands for all work that has no quota, or one that allows the whole of each resource.
var noQuota = rule{}

// ruleOf returns the rule of a quota, which may be nil.
func ruleOf(quota *quotas.Quota) rule {
	if !quota.Partial() {
		return noQuota
	}
	return rule{id: quota.ID, names: quota.Rule}
}

// flowKind is a kind of work. The first four are renewals, and reclaims, with which holders restore
// their leases after a takeover.
type flowKind int

const (
	// flowResume is the first renewal or reclaim of a lease from an earlier epoch. The takeover has
	// used up much of that lease's time, so it never waits.
	flowResume flowKind = iota
	// flowRoutine is any other one with a long TTL and timeout. It waits only for a pause in its own
	// shard (see routinePause).
	flowRoutine
	// flowRenew is any other one with a short TTL or timeout.
	flowRenew
	// flowUnknown is one that will probably fail, for example because its lease is not in the cache.
	// A client can make up any number of these.
	flowUnknown

	flowBreak      // an operator's revocations, which must not wait behind a busy rule's changes
	flowChange     // all other ops
	flowRead       // reads of one shard
	flowList       // reads of all shards; see admitList
	flowWait       // polls for clients that wait for a lease
	flowBackground // work that no client asked for, such as other polls and expiries; it has no rule
)

// extends reports whether k consists of renewals and reclaims.
func (k flowKind) extends() bool { return k.keepsLease() || k == flowUnknown }

// keepsLease reports whether k consists of renewals and reclaims that are likely to succeed.
func (k flowKind) keepsLease() bool { return k == flowResume || k == flowRoutine || k == flowRenew }

const (
	// routinePause is how long routine renewals wait after the last renewals in their shard, while
	// the arbiter is congested and they exceed their base rate. Their load thus depends on neither
	// the number of leases nor their rules.
	routinePause = 1500 * time.Millisecond

	// These are the shortest TTL and request timeout that can afford the pause.
	minRoutineTTL     = leases.DefaultTTL
	minRoutineTimeout = 6 * time.Second
)

// canPause reports whether ctx's caller has said that it waits long enough for routinePause.
func canPause(ctx context.Context) bool {
	deadline, ok := ctx.Deadline()
	return ok && time.Until(deadline) >= minRoutineTimeout
}

// kindOf returns the kind of flow that op belongs to. mayPause is the result of canPause.
func (s *Shard) kindOf(op table.Op, mayPause bool) flowKind {
	switch {
	case op.Kind == table.KindBreak:
		return flowBreak
	case !extends(op):
		return flowChange
	case s.known == nil: // the shard has not been read in this epoch, so assume the most urgent kind
		return flowResume
	}

	// To succeed, op must extend a lease in the cache, or be a valid reclaim of a missing one. seen
	// is zero if the name is not in the cache.
	seen := s.known[op.Name]
	held := seen.lease != nil && seen.lease.Token == op.Token && seen.lease.Session == op.Session
	restores := op.Kind == table.KindReclaim && s.needsReclaim(op)
	plausible := held || restores
	if !plausible || s.invalidReclaim(op) {
		return flowUnknown
	}

	if s.resumes(op, seen) {
		return flowResume
	}
	if mayPause && held && seen.lease.TTL >= minRoutineTTL {
		return flowRoutine
	}
	return flowRenew
}

// invalidReclaim reports whether op is a reclaim that fails whatever the shard holds.
func (s *Shard) invalidReclaim(op table.Op) bool {
	if op.Kind != table.KindReclaim {
		return false
	}
	return op.Epoch != s.cfg.Epoch || op.TTL > s.cfg.Ceiling
}

// resumes reports whether op is the first to extend a lease from an earlier epoch. seen is that lease
// in the cache, or zero if it is missing.
func (s *Shard) resumes(op table.Op, seen observation) bool {
	if op.Token.Epoch() >= s.cfg.Epoch || seen.renewed {
		return false
	}

	// A first renewal bypasses the rate limits, so no op may count as the first again and again.
	// Two could. A released lease can be reclaimed again, so s.reclaimed has the names that this
	// node has restored once. And a lease that an operator has broken never becomes renewed.
	if seen.lease == nil {
		return !s.reclaimed[op.Name]
	}
	return !seen.lease.Broken
}

// needsReclaim reports whether the cache lacks op's lease, and its holder may still reclaim it.
func (s *Shard) needsReclaim(op table.Op) bool { return s.Find(op.Name) == nil && s.reclaimable(op) }

// skipsRead reports whether op is a renewal that a slow arbiter need not be asked about. Its holder
// then gets the grace error, which tells it to reclaim the lease. A read would most likely say the same.
func (s *Shard) skipsRead(op table.Op, now clock.Instant) bool {
	if op.Kind != table.KindRenew || !s.needsReclaim(op) {
		return false
	}

	// One read in each poll period still shows a lease that another node has restored.
	pollDue := s.cacheValid && now.Sub(s.lastRead) >= pollWithLeases
	return !pollDue
}

// propose queues op in its flow, unless it returns an error. opRule is the rule of op's name, and
// mayPause is the result of canPause. The caller must hold mu.
func (d *shardDriver) propose(op table.Op, opRule rule, mayPause bool, done Callback) error {
	now := d.r.cfg.Clock.Now()

	// New grants are the first to go, because refusing them ends no lease.
	if op.Kind == table.KindAcquire {
		if err := d.r.flows.checkGrant(opRule, d.r.load.overloaded(now), now); err != nil {
			return err
		}
		if d.pending(opRule) >= maxGrantQueue {
			return ErrOverloaded
		}
	}

	kind := d.shard.kindOf(op, mayPause)
	if kind == flowRenew && leases.IsDomain(op.Name) {
		opRule = noQuota // the names of several rules may depend on a domain's lease
	}

	// A rule must leave room in the queue for the others. One renewal of each lease needs no room,
	// because it goes ahead of the queue.
	hasQuota := opRule.id != ""
	if hasQuota && d.pending(opRule) >= maxRuleQueue {
		goesAhead := kind.keepsLease() && !d.shard.ahead[op.Name] // no other op on the name has gone ahead
		if !goesAhead {
			reason := "the policy rule for " + opRule.names + " has too many ops in this shard"
			return &leases.UnavailableError{Reason: reason}
		}
	}

	if d.shard.skipsRead(op, now) && d.r.load.slow(now) {
		return d.shard.graceError(now)
	}

	// The reservation says when the flow may next send a request for this shard.
	reserved := d.reserve(flow{opRule, kind}, now)
	reserved.pending++
	d.shard.Propose(op, func(result table.Result, err error) {
		reserved.pending--
		d.deliver(func() { done(result, err) })
	})
	return nil
}

// shed rejects the queued ops that propose would reject now that the arbiter is slow or overloaded.
// The caller must hold mu.
func (d *shardDriver) shed(now clock.Instant) {
	overloaded := d.r.load.overloaded(now)
	slow := d.r.load.slow(now)
	if !overloaded && !slow {
		return
	}

	d.shard.shed(func(op table.Op) error {
		switch {
		case op.Kind == table.KindAcquire && overloaded:
			return d.r.flows.checkGrant(ruleOf(d.r.cfg.NameQuota(op.Name)), overloaded, now)
		case slow && d.shard.skipsRead(op, now):
			return d.shard.graceError(now)
		}
		return nil
	})
}
