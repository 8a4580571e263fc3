package fallback

import (
	"context"
	"fmt"
	"time"

	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// This file answers those who must choose a node for their renewals. In fallback mode, a renewal is a
// write to the arbiter, so a node is only as useful as its link to the arbiter. Other members ask
// before they forward renewals (see peers.go and route.go), and clients ask while a renewal is taking
// long. The answers come from the loadMonitor, and add no load to the arbiter.

var errUnreachable = &leases.UnavailableError{Reason: "this node cannot reach the arbiter in time"}

// ExtendForPeer performs the renewals and reclaims that another member has forwarded, and reports
// which succeeded. It never forwards them again. It fails immediately if this node cannot write to
// the arbiter, or if another member is much faster. A call without ops thus serves as a ping.
func (r *Replicator) ExtendForPeer(ctx context.Context, ops []table.Op) ([]bool, error) {
	now := r.cfg.Clock.Now()
	if r.load.failing(now) || r.load.outpaced(now) {
		return nil, errUnreachable
	}

	extended := make([]bool, len(ops))
	finished := make(chan struct{}, len(ops)) // never blocks, even after this call has returned
	for i, op := range ops {
		if op.Kind == table.KindReclaim {
			// A reclaim restores a missing lease, so it can count against a quota. A forwarded op
			// does not carry one (see mayForward).
			op.Quota = r.cfg.NameQuota(op.Name)
		}

		r.extendLocally(ctx, op, func(result table.Result, err error) {
			succeeded := result.Outcome == table.Renewed || result.Outcome == table.Reclaimed
			extended[i] = err == nil && succeeded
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

// Ping tells a client how to renew, without a request to the arbiter:
//
//   - nil means that the arbiter responds promptly.
//   - ErrOverloaded means that it is slow. The client should keep waiting for this node.
//   - An error matching leases.ErrUnavailable means that another node may be faster: the arbiter is
//     silent, drops requests, or is slow only from here.
func (r *Replicator) Ping() error {
	now := r.cfg.Clock.Now()
	if r.load.stalled(r.oldestRequest(now), now) || r.load.outpaced(now) {
		return errUnreachable
	}
	if r.load.slow(now) {
		return ErrOverloaded
	}

	// Before the first response, assume that the arbiter is slow. In a takeover, the client has no
	// time to find out.
	if r.load.roundTrip() == 0 { // no response yet
		return ErrOverloaded
	}
	return nil
}

// RoundTrip returns the longest time that this node's shard requests take just now, or 0 if it does
// not know. Other members give way to a much faster one, so the estimate must not be too low.
func (r *Replicator) RoundTrip() time.Duration {
	now := r.cfg.Clock.Now()
	return r.load.slowestRecent(r.oldestRequest(now), now)
}

// oldestRequest returns the start of the oldest request in flight, or now if there is none.
func (r *Replicator) oldestRequest(now clock.Instant) clock.Instant {
	oldest := now
	for _, d := range r.drivers {
		if start := clock.Instant(d.requestStart.Load()); start != 0 {
			oldest = min(oldest, start)
		}
	}
	return oldest
}
