package fallback

import (
	"slices"

	"github.com/coordd/coordd/leases/clock"
)

// reservation allows one flow to start an action, that is, a request to the arbiter, in one shard. A
// flow is one kind of work for one policy rule, and has its own rate limit (see flow.go).
//
// Limiting each op would be simpler, but one action serves all the work that is waiting in a shard,
// and only actions cost the arbiter anything. So a flow's work in a shard shares a reservation, for
// which the flowLimiter sets a start time. The shard starts an action as soon as any reservation with
// work is due. The other flows' work shares that action for free.
//
// A reservation is unused at first, and new work of its flow joins it. It becomes used when an action
// starts while it is due and needed. It is removed at the first action after its work is complete. An
// unused one stays even without work, because its flow has already paid for it. A shard thus has at
// most one unused reservation per flow. shardDriver.mu guards all fields.
//
// For example, a shard has an acquire whose reservation is due in 800 ms, and a renewal whose own
// is due now. One write starts now and contains both. The renewal's reservation becomes used. The
// acquire's stays unused, and the next op of its flow joins it.
type reservation struct {
	flow    flow
	at      clock.Instant // when it is due
	pending int           // ops or reads that have no response yet
	poll    bool          // a poll or an expiry waits for it
	used    bool          // later work needs another; its own work may be retried at once
}

// needed reports whether any work waits for r.
func (r *reservation) needed() bool { return r.pending > 0 || r.poll }

// ready reports whether r allows an action to start now, and has a use for it.
func (r *reservation) ready(now clock.Instant) bool { return r.needed() && !now.Before(r.at) }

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

// pending returns the number of a rule's ops and reads that have no response yet. The caller must
// hold mu.
func (d *shardDriver) pending(of rule) int {
	total := 0
	for _, r := range d.reservations {
		if r.flow.rule == of {
			total += r.pending
		}
	}
	return total
}

// next is Shard.Next, but returns no action until a reservation is due. The caller must hold mu.
func (d *shardDriver) next() (Action, clock.Instant) {
	now := d.r.cfg.Clock.Now()
	if at := d.admit(now); now.Before(at) {
		return nil, at
	}

	// A client's read may start its own action only if its own reservation is due.
	readReady := slices.ContainsFunc(d.reservations, func(r *reservation) bool {
		isRead := r.flow.kind == flowRead || r.flow.kind == flowList
		return isRead && r.ready(now)
	})
	d.shard.delayReads = !readReady

	action, wake := d.shard.Next(now)
	if action == nil {
		return nil, wake
	}

	// Next may have answered all the work that was due from its cache. The action would then serve
	// only flows that must still wait.
	if at := d.admit(now); now.Before(at) {
		d.shard.postpone(now) // takes the action back
		return nil, at
	}
	return action, wake
}

// admit brings the reservations up to date, and returns the first time at which the shard may have
// an action to start. The caller must hold mu.
func (d *shardDriver) admit(now clock.Instant) clock.Instant {
	for _, r := range d.reservations {
		r.poll = false // reservePoll sets it again below if a poll is still due
		if r.flow.kind == flowRoutine && !r.used {
			// Renewals with a long TTL and timeout wait for their shard's pause, and not for their
			// flow.
			r.at = d.routineAt
		}
	}

	// Once a poll or an expiry is due, it needs a reservation like any other work.
	earliest := d.shard.nextRefresh(now)
	if !now.Before(earliest) {
		d.reservePoll(now)
		earliest = never // the reservations now say when
	}

	for _, r := range d.reservations {
		if r.needed() {
			earliest = min(earliest, r.at)
		}
	}
	return earliest
}

// reservePoll makes the shard's poll wait for a reservation of any rule whose clients wait for a
// lease there. Without such clients, it is background work. The caller must hold mu.
func (d *shardDriver) reservePoll(now clock.Instant) {
	if len(d.waitingRules) == 0 {
		reserved := d.reserve(flow{kind: flowBackground}, now)
		reserved.poll = true
		return
	}

	for waiting := range d.waitingRules {
		reserved := d.reserve(flow{waiting, flowWait}, now)
		reserved.poll = true
	}
}

// charge counts the action that is about to start against the reservations that are ready.
func (d *shardDriver) charge(now clock.Instant) {
	d.mu.Lock()
	defer d.mu.Unlock()

	finished := func(r *reservation) bool { return r.used && !r.needed() }
	d.reservations = slices.DeleteFunc(d.reservations, finished)

	for _, r := range d.reservations {
		if !r.ready(now) {
			continue
		}

		// The first action was paid for with the reservation. A further one, such as a retry, does
		// not wait, but delays the flow's later work.
		if r.used {
			d.r.flows.reserve(r.flow, now)
		}
		r.used = true
	}
}

// refund undoes charge after the arbiter has refused a request or could not be reached. The caller
// must hold mu.
func (d *shardDriver) refund(now clock.Instant) {
	for _, r := range d.reservations {
		if r.used && r.needed() {
			d.r.flows.refund(r.flow, now)
		}
	}
}

// pauseRoutine is called after a successful action. If that has served renewals and the arbiter is
// congested, it delays the shard's next routine renewals (see routinePause). The caller must hold mu.
func (d *shardDriver) pauseRoutine(now clock.Instant) {
	servedRenewals := func(r *reservation) bool { return r.flow.kind.extends() && r.used && r.pending == 0 }
	if !d.r.load.congested(now) || !slices.ContainsFunc(d.reservations, servedRenewals) {
		return
	}

	// If another node writes the shard too, each write needs a conflict and a retry.
	pause := routinePause
	if now.Before(d.shard.contendedUntil) {
		pause *= 2
	}

	pause = d.r.flows.pauseRoutine(pause, now)
	d.routineAt = now.Add(pause)
}
