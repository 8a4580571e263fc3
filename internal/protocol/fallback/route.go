package fallback

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// This file decides which member performs a renewal or reclaim, the two ops that extend a lease. A
// reclaim is how a holder restores its lease in the grace period, which follows a takeover from
// Raft.
//
// Clients renew through all members. If each member wrote the lease's shard in the arbiter itself,
// many of those compare-and-swaps (CAS) would conflict. So an op passes through up to three steps (V17):
//
//  1. It is forwarded to the shard's preferred member (see peers.go), which batches it with others.
//  2. Unless that member reports success in time, this node performs it.
//  3. If this node then turns out to be slow or keeps losing the CAS, it also sends the op to members
//     that may be faster. That is called a hedge, and the first result counts.
//
// Safety does not depend on the route, because a client may send the same op to any number of members.

const (
	// maxForwardTimeout limits the wait for the preferred member while the arbiter is under strain,
	// which a second writer would make worse.
	maxForwardTimeout = 5 * time.Second
	// maxPausedTimeout replaces it if that member may pause the renewals (see routinePause), and also
	// applies while the arbiter is congested. It is long enough for that member to allow the pause.
	maxPausedTimeout = minRoutineTimeout + 500*time.Millisecond

	// forwardRoundTrips is the least wait for the preferred member, in round trips to the arbiter. It
	// may need that many to become a shard's writer in a replicated arbiter, and a second writer
	// starves both.
	forwardRoundTrips = 8

	// minForwardTTL excludes leases that cannot afford to wait for a silent member.
	minForwardTTL = 5 * time.Second
	// minSlowLinkTTL replaces it on a slow link, where this node needs much of a TTL for its own try
	// after such a wait.
	minSlowLinkTTL = 10 * time.Second

	// starvedAfter is the number of consecutive conflicts after which a node asks the others to renew.
	starvedAfter = 3
)

// Extend performs ops without blocking. They must be valid, and either renewals or reclaims of one
// session. It calls done once with the index of each, possibly before it returns. done must not block,
// and ops must not change. Another member may perform an op. Its success is then reported as
// table.Renewed without a Lease, even for a reclaim.
//
// A distant deadline in ctx allows the ops to wait for a congested arbiter, in order to share a write.
// No new try starts after ctx is done, but those under way continue.
func (r *Replicator) Extend(ctx context.Context, ops []table.Op, done func(int, table.Result, error)) {
	// A batch is a list of indexes into ops. That of the nil peer is for this node.
	batches := map[*peer][]int{}
	for i, op := range ops {
		p := r.route(op)
		batches[p] = append(batches[p], i)
	}

	for p, batch := range batches {
		if p != nil {
			started := r.spawn(func() { r.extendThrough(ctx, p, ops, batch, done) })
			if started {
				continue
			}
		}
		r.extendHedged(ctx, ops, batch, done)
	}
}

// route returns the member that should perform op first, or nil for this one.
func (r *Replicator) route(op table.Op) *peer {
	d := r.driverFor(op.Name)
	if !r.mayForward(op) {
		return nil
	}

	// If this node's link to the arbiter is slow, another member is faster even if there would be
	// no conflict.
	if r.load.slowLink.Load() {
		ttl := r.ttlOf(op)
		if ttl != unknownTTL && ttl < minSlowLinkTTL {
			return nil
		}
		return d.preferred.Load()
	}

	if r.starved(op.Name) {
		return nil // the hedge asks all members
	}
	if r.ttlOf(op) < minForwardTTL {
		return nil // it is short or unknown
	}
	if op.Kind == table.KindReclaim && !r.load.slow(r.cfg.Clock.Now()) {
		return nil // at a fast arbiter, a conflict takes less time than another member might
	}

	var p *peer
	d.inspect(func() {
		if d.shard.shared() {
			p = d.preferred.Load()
		}
	})
	return p
}

// shared reports whether renewals or reclaims in the shard can conflict with each other. In the grace
// period, any number of leases may be about to be reclaimed.
func (s *Shard) shared() bool {
	reclaiming := s.cfg.Epoch != 0 && !s.cfg.GraceDone
	return len(s.view.Leases) > 1 || reclaiming
}

// mayForward reports whether another member would count op against the right quota. That matters only
// for a reclaim. The member does not know the client, so it uses the quota of the lease's name.
func (r *Replicator) mayForward(op table.Op) bool {
	if op.Kind != table.KindReclaim || !op.Quota.Partial() {
		return true
	}
	return ruleOf(op.Quota) == ruleOf(r.cfg.NameQuota(op.Name))
}

// starved reports whether this node keeps losing the CAS on name's shard at a healthy arbiter.
func (r *Replicator) starved(name string) bool {
	d := r.driverFor(name)

	var losing bool
	d.inspect(func() { losing = d.shard.conflicts >= starvedAfter })
	return losing && !r.load.strained(r.cfg.Clock.Now())
}

// unknownTTL is the TTL in a renewal op, which does not state one.
const unknownTTL time.Duration = 0

// ttlOf returns the TTL of the lease that op extends. That is unknownTTL for a renewal whose lease is
// not in the cache, for example before the shard's first read.
func (r *Replicator) ttlOf(op table.Op) time.Duration {
	if lease := r.Find(op.Name); lease != nil {
		return lease.TTL
	}
	return op.TTL
}

// shortestTTL returns the shortest known TTL in a batch, or leases.MaxTTL if none is known.
func (r *Replicator) shortestTTL(ops []table.Op, batch []int) time.Duration {
	shortest := leases.MaxTTL
	for _, i := range batch {
		if ttl := r.ttlOf(ops[i]); ttl != unknownTTL {
			shortest = min(shortest, ttl)
		}
	}
	return shortest
}

// forwardTimeout returns how long the renewals of a TTL normally wait for the preferred member. That
// member may have a slow link to the arbiter, or lose every CAS to a closer one. The timeout lies
// between writeInterval and the client's request timeout.
func forwardTimeout(ttl time.Duration) time.Duration { return min(time.Second, ttl/12) }

// extendThrough forwards a batch to p, and then performs on this node the ops that p did not extend.
func (r *Replicator) extendThrough(
	ctx context.Context, p *peer, ops []table.Op, batch []int, done func(int, table.Result, error),
) {
	extended := r.forward(p, ops, batch, canPause(ctx))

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

// forward sends a batch to p, and reports for each element whether p has extended its lease. It
// returns nil if the call fails. mayPause is the result of canPause.
func (r *Replicator) forward(p *peer, ops []table.Op, batch []int, mayPause bool) []bool {
	forwarded := make([]table.Op, len(batch))
	for j, i := range batch {
		forwarded[j] = ops[i]
	}

	// There are two timeouts. The long one always applies. It is longer if p may delay the renewals
	// in order to share a write, which needs a patient client and long TTLs.
	ttl := r.shortestTTL(ops, batch)
	peerMayPause := mayPause && ttl >= minRoutineTTL
	longTimeout := maxForwardTimeout
	if peerMayPause {
		longTimeout = maxPausedTimeout
	}
	ctx, cancel := context.WithTimeout(p.ctx, longTimeout)
	defer cancel()

	// The short one applies unless the arbiter's state explains the delay by then: either requests
	// have been queuing or failing (strained), or p may be delaying the renewals (congested).
	roundTrip := r.load.roundTrip()
	if r.load.slowLink.Load() {
		roundTrip /= 2 // the other member's is shorter still
	}
	shortTimeout := max(forwardTimeout(ttl), forwardRoundTrips*roundTrip)
	timer := time.AfterFunc(shortTimeout, func() {
		now := r.cfg.Clock.Now()
		if r.load.strained(now) {
			return
		}
		if peerMayPause && r.load.congested(now) {
			return
		}
		cancel()
	})
	defer timer.Stop()

	began := r.cfg.Clock.Now()
	extended, _, err := r.cfg.Peers.Extend(ctx, p.address, forwarded)
	if err != nil {
		return nil
	}
	if len(extended) != len(batch) {
		return nil
	}

	// The duration of a success shows whether p is much faster than this node.
	if extended[0] {
		r.load.recordForward(began, r.cfg.Clock.Now())
	}
	return extended
}

// extendLocally performs op on this node. Unlike Propose, it reports every error through done.
func (r *Replicator) extendLocally(ctx context.Context, op table.Op, done Callback) {
	// The holder has stopped waiting, and may have released the lease since.
	if ctx.Err() != nil {
		done(table.Result{}, fmt.Errorf("%w: %w", leases.ErrUnknownOutcome, context.Cause(ctx)))
		return
	}

	if err := r.propose(op, canPause(ctx), done); err != nil {
		done(table.Result{}, err)
	}
}

// extendHedged performs a batch on this node, and hedges the ops that take long. It takes over batch.
func (r *Replicator) extendHedged(
	ctx context.Context, ops []table.Op, batch []int, done func(int, table.Result, error),
) {
	h := &hedge{r: r, ctx: ctx, ops: ops, done: done, finished: make([]atomic.Bool, len(ops)), unsent: batch}
	for _, i := range batch {
		r.extendLocally(ctx, ops[i], func(result table.Result, err error) { h.finish(i, result, err) })
	}

	if len(batch) > 0 && r.cfg.Peers != nil {
		h.checkAfter(forwardTimeout(r.shortestTTL(ops, batch)) / 2)
	}
}

// hedge watches ops that this node is performing. As soon as other members may be faster for one of
// them, it sends the op to those too, but only once.
type hedge struct {
	r    *Replicator
	ctx  context.Context // of the call of Extend
	ops  []table.Op
	done func(int, table.Result, error)

	finished []atomic.Bool // for each op, whether done has been called
	unsent   []int         // the ops that may still need a hedge; only one check runs at a time
}

// finish reports the result of an op, unless another try has been faster.
func (h *hedge) finish(i int, result table.Result, err error) {
	alreadyFinished := h.finished[i].Swap(true)
	if !alreadyFinished {
		h.done(i, result, err)
	}
}

// checkAfter schedules a call of check.
func (h *hedge) checkAfter(delay time.Duration) {
	time.AfterFunc(delay, func() { h.r.spawn(h.check) })
}

// check sends the unfinished ops that have helpers by now, and schedules another check for the rest.
func (h *hedge) check() {
	if h.ctx.Err() != nil {
		return
	}

	others := sync.OnceValue(func() []string {
		_, others := h.r.cfg.Peers.Addresses()
		return others
	})

	byHelper := map[string][]int{}
	unsent := h.unsent[:0]
	for _, i := range h.unsent {
		if h.finished[i].Load() || !h.r.mayForward(h.ops[i]) {
			continue
		}

		helpers := h.r.helpers(h.ops[i], others)
		if len(helpers) == 0 {
			unsent = append(unsent, i)
		}
		for _, address := range helpers {
			byHelper[address] = append(byHelper[address], i)
		}
	}
	h.unsent = unsent

	for address, batch := range byHelper {
		h.r.spawn(func() { h.send(address, batch) })
	}
	if len(h.unsent) > 0 {
		h.checkAfter(pingInterval)
	}
}

// send forwards a batch to a helper. Only a success counts, because this node's own try continues.
func (h *hedge) send(address string, batch []int) {
	helper := &peer{address: address, ctx: h.r.ctx}
	const mayPause = false // the ops are late already
	for j, extended := range h.r.forward(helper, h.ops, batch, mayPause) {
		if extended {
			h.finish(batch[j], table.Result{Outcome: table.Renewed}, nil)
		}
	}
}

// helpers returns the addresses of the members that may perform op sooner than this node. others
// returns those of all other members.
func (r *Replicator) helpers(op table.Op, others func() []string) []string {
	// Another member reaches the arbiter much faster, so try the preferred one.
	if r.load.outpaced(r.cfg.Clock.Now()) {
		if p := r.route(op); p != nil {
			return []string{p.address}
		}
	}

	// One of the others is winning the CAS, but it is not known which.
	if r.starved(op.Name) {
		return others()
	}
	return nil
}
