package fallback

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// Peers connects a Replicator to those of the other members. It must be safe for concurrent use.
type Peers interface {
	// Addresses returns the addresses of this member and of the others. It leaves out those whose link to the arbiter
	// is much slower than another's, so self may be empty.
	Addresses() (self string, others []string)
	// Extend calls ExtendForPeer and then RoundTrip on the member at address. ops is empty, or as for
	// Replicator.Extend.
	Extend(ctx context.Context, address string, ops []table.Op) (extended []bool, roundTrip time.Duration, err error)
}

const (
	// maxForwardTimeout applies while the arbiter is under strain, which a second writer would make worse.
	// maxPausedTimeout replaces it if the preferred member may pause, and also applies after congestion.
	maxForwardTimeout, maxPausedTimeout = 5 * time.Second, minRoutineTimeout + 500*time.Millisecond
	// forwardRoundTrips is the least wait for the preferred member, in round trips to the arbiter. It may
	// need that many to become a shard's writer in a replicated arbiter, and a second writer starves both.
	forwardRoundTrips = 8
	// minForwardTTL excludes leases that cannot afford to wait for a silent member.
	minForwardTTL = 5 * time.Second
	// minSlowLinkTTL replaces it on a slow link, which needs much of a TTL for its own try after such a wait.
	minSlowLinkTTL = 10 * time.Second
	// starvedAfter is the number of consecutive conflicts after which a node asks the others to renew.
	starvedAfter = 3
)

// forwardTimeout returns how long the renewals of a TTL normally wait for the preferred member. That member may
// have a slow link to the arbiter, or lose every CAS to a closer one. The timeout lies between
// writeInterval and the client's request timeout.
func forwardTimeout(ttl time.Duration) time.Duration { return min(time.Second, ttl/12) }

// shortestTTL ignores the leases whose TTL is unknown.
func (r *Replicator) shortestTTL(ops []table.Op, batch []int) time.Duration {
	shortest := leases.MaxTTL
	for _, i := range batch {
		shortest = min(shortest, cmp.Or(r.ttlOf(ops[i]), shortest))
	}
	return shortest
}

// ttlOf returns the TTL of the lease that op extends, or 0 if it is unknown.
func (r *Replicator) ttlOf(op table.Op) time.Duration {
	if l := r.Find(op.Name); l != nil {
		return l.TTL
	}
	return op.TTL
}

// Extend performs ops without blocking. They must be valid, and either renewals or reclaims of one session.
// It calls done once with the index of each, possibly before it returns. done must not block, and ops must
// not change. A success may be reported as table.Renewed without a Lease, even for a reclaim.
//
// A distant deadline in ctx allows the ops to wait for a congested arbiter, in order to share a write. No new try
// starts after ctx is done, but those under way continue.
//
// An op goes to its shard's preferred member first, so that the shard has one regular writer
// (V17). Unless that member reports success, this node performs the op itself. Safety does not
// depend on the route, because a client may send the same op to any number of members.
func (r *Replicator) Extend(ctx context.Context, ops []table.Op, done func(int, table.Result, error)) {
	batches := map[*peer][]int{}
	for i, op := range ops {
		p := r.route(op)
		batches[p] = append(batches[p], i)
	}

	for p, batch := range batches {
		finish := func(extended []bool) {
			var rest []int
			for j, i := range batch {
				if extended != nil && extended[j] {
					done(i, table.Result{Outcome: table.Renewed}, nil)
				} else {
					rest = append(rest, i)
				}
			}
			r.extendHedged(ctx, ops, rest, done)
		}
		if p == nil || !r.spawn(func() { finish(r.forward(p, ops, batch, canPause(ctx))) }) {
			finish(nil)
		}
	}
}

// forward sends the ops with the indexes in batch to p. It returns nil if the call fails.
func (r *Replicator) forward(p *peer, ops []table.Op, batch []int, pause bool) []bool {
	part := make([]table.Op, len(batch))
	for j, i := range batch {
		part[j] = ops[i]
	}

	timeout := maxForwardTimeout
	ttl := r.shortestTTL(ops, batch)
	pause = pause && ttl >= minRoutineTTL
	if pause {
		timeout = maxPausedTimeout
	}

	ctx, cancel := context.WithTimeout(p.ctx, timeout)
	defer cancel()
	roundTrip := r.load.roundTrip()
	if r.load.slowLink.Load() {
		roundTrip /= 2 // the other member's is shorter still
	}
	defer time.AfterFunc(max(forwardTimeout(ttl), forwardRoundTrips*roundTrip), func() {
		if now := r.cfg.Clock.Now(); !r.load.strained(now) && !(pause && r.load.congested(now)) {
			cancel()
		}
	}).Stop()

	began := r.cfg.Clock.Now()
	extended, _, err := r.cfg.Peers.Extend(ctx, p.address, part)
	if err != nil || len(extended) != len(batch) {
		return nil
	}
	if extended[0] {
		r.load.recordForward(began, r.cfg.Clock.Now())
	}
	return extended
}

// extendHedged performs the ops with the indexes in batch on this node. While they wait, it sends each once to
// the members that may be faster.
func (r *Replicator) extendHedged(
	ctx context.Context, ops []table.Op, batch []int, done func(int, table.Result, error),
) {
	finished := make([]atomic.Bool, len(ops))
	finish := func(i int, res table.Result, err error) {
		if !finished[i].Swap(true) {
			done(i, res, err)
		}
	}

	for _, i := range batch {
		r.extendLocally(ctx, ops[i], func(res table.Result, err error) { finish(i, res, err) })
	}
	if len(batch) == 0 || r.cfg.Peers == nil {
		return
	}

	var hedge func()
	hedge = func() {
		if ctx.Err() != nil {
			return
		}
		byHelper := map[string][]int{}
		others := sync.OnceValue(func() []string { _, others := r.cfg.Peers.Addresses(); return others })
		batch = slices.DeleteFunc(batch, func(i int) bool {
			if finished[i].Load() || !r.mayForward(ops[i]) {
				return true
			}
			helpers := r.helpers(ops[i], others)
			for _, address := range helpers {
				byHelper[address] = append(byHelper[address], i)
			}
			return len(helpers) > 0
		})
		for address, part := range byHelper {
			r.spawn(func() {
				for j, extended := range r.forward(&peer{address: address, ctx: r.ctx}, ops, part, false) {
					if extended {
						finish(part[j], table.Result{Outcome: table.Renewed}, nil)
					}
				}
			})
		}
		if len(batch) > 0 {
			time.AfterFunc(pingInterval, func() { r.spawn(hedge) })
		}
	}

	time.AfterFunc(forwardTimeout(r.shortestTTL(ops, batch))/2, func() { r.spawn(hedge) })
}

// helpers returns the members that may renew a lease sooner than this node's own attempt.
func (r *Replicator) helpers(op table.Op, others func() []string) []string {
	if r.load.outpaced(r.cfg.Clock.Now()) {
		if p := r.route(op); p != nil {
			return []string{p.address}
		}
	}
	if r.starved(op.Name) { // one of them is winning
		return others()
	}
	return nil
}

// starved reports whether this node keeps losing the CAS on name's shard at a healthy arbiter.
func (r *Replicator) starved(name string) (losing bool) {
	d := r.driverFor(name)
	d.inspect(func() { losing = d.shard.conflicts >= starvedAfter })
	return losing && !r.load.strained(r.cfg.Clock.Now())
}

func (r *Replicator) extendLocally(ctx context.Context, op table.Op, done Callback) {
	if ctx.Err() != nil { // the holder may have released the lease since
		done(table.Result{}, fmt.Errorf("%w: %w", leases.ErrUnknownOutcome, context.Cause(ctx)))
	} else if err := r.propose(op, canPause(ctx), done); err != nil {
		done(table.Result{}, err)
	}
}

// mayForward reports whether another member would apply op's quota. It knows only the name.
func (r *Replicator) mayForward(op table.Op) bool {
	return op.Kind != table.KindReclaim || !op.Quota.Partial() || ruleOf(op.Quota) == ruleOf(r.cfg.NameQuota(op.Name))
}

// ExtendForPeer performs renewals and reclaims without forwarding them, and reports which succeeded. It
// fails immediately if this node cannot write to the arbiter or is outpaced, so a call without ops is a ping.
func (r *Replicator) ExtendForPeer(ctx context.Context, ops []table.Op) ([]bool, error) {
	if now := r.cfg.Clock.Now(); r.load.failing(now) || r.load.outpaced(now) {
		return nil, errUnreachable
	}

	extended := make([]bool, len(ops))
	finished := make(chan struct{}, len(ops))
	for i, op := range ops {
		if op.Kind == table.KindReclaim {
			op.Quota = r.cfg.NameQuota(op.Name)
		}
		r.extendLocally(ctx, op, func(res table.Result, err error) {
			extended[i] = err == nil && (res.Outcome == table.Renewed || res.Outcome == table.Reclaimed)
			finished <- struct{}{}
		})
	}

	for range ops {
		select {
		case <-finished:
		case <-ctx.Done():
			return nil, fmt.Errorf("%w: %w", leases.ErrUnknownOutcome, context.Cause(ctx))
		}
	}
	return extended, nil
}

// Ping tells a client how to renew, without a request to the arbiter. It returns ErrOverloaded if the arbiter is
// slow. The error matches leases.ErrUnavailable if another node may be faster: the arbiter is silent, drops
// requests, or is slow only from here.
func (r *Replicator) Ping() error {
	switch now := r.cfg.Clock.Now(); {
	case r.load.stalled(r.oldestRequest(now), now) || r.load.outpaced(now):
		return errUnreachable
	case r.load.slow(now) || r.load.roundTrip() == 0: // in a takeover, there is no time to find out
		return ErrOverloaded
	}
	return nil
}

// RoundTrip returns the longest time that this node's shard requests take just now, or 0 if it does not know.
// Other members give way to a much faster one, so the estimate must not be too low.
func (r *Replicator) RoundTrip() time.Duration {
	now := r.cfg.Clock.Now()
	return r.load.slowestRecent(r.oldestRequest(now), now)
}

// oldestRequest returns the start of the oldest request in flight, or now.
func (r *Replicator) oldestRequest(now clock.Instant) clock.Instant {
	oldest := now
	for _, d := range r.drivers {
		oldest = min(oldest, cmp.Or(clock.Instant(d.began.Load()), now))
	}
	return oldest
}

var errUnreachable = &leases.UnavailableError{Reason: "this node cannot reach the arbiter in time"}

// route returns the member that should perform op, or nil for this one.
func (r *Replicator) route(op table.Op) (p *peer) {
	d := r.driverFor(op.Name)
	switch {
	case !r.mayForward(op):
		return nil
	case r.load.slowLink.Load():
		if ttl := r.ttlOf(op); ttl != 0 && ttl < minSlowLinkTTL { // it is unknown before the shard's first read
			return nil
		}
		return d.preferred.Load()
	case r.starved(op.Name) || r.ttlOf(op) < minForwardTTL:
		return nil // extendHedged asks all members for a starved shard
	case op.Kind == table.KindReclaim && !r.load.slow(r.cfg.Clock.Now()):
		return nil // a conflict takes less time than another member might
	}

	d.inspect(func() {
		if d.shard.shared() {
			p = d.preferred.Load()
		}
	})
	return p
}

// shared reports whether renewals or reclaims in the shard can conflict with each other.
func (s *Shard) shared() bool {
	return len(s.view.Leases) > 1 || s.cfg.Epoch != 0 && !s.cfg.GraceDone
}
