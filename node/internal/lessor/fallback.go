package lessor

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/fallback"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/await"
)

// fallbackReplicator stores leases for one epoch of fallback mode, in which Raft has no authority.
// The lease table is then split into shards, each of which is a register in the arbiter that any
// node can change by compare-and-swap. Package fallback does that I/O and caches the shards. This
// type adapts it to the Lessor.
//
// It differs from the other replicators in two ways:
//   - All nodes serve at once. A cached lease may be out of date, an op may lose a race with another
//     node, and a lease may end elsewhere. The nodes take turns to keep their queues fair (turns.go).
//   - There are no deadlines in memory. Each renewal is an op that changes the lease's stamp in its
//     shard, and package fallback expires a lease whose stamp stays the same for a TTL.
//
// After a takeover from Raft, the epoch begins with a grace period. Nothing is granted then, while
// holders restore their leases in the shards with an op called a reclaim (see grace.go).
type fallbackReplicator struct {
	lessor      *Lessor
	config      fallback.Config
	epochConfig fallback.EpochConfig // as it was when the lessor was created
	driver      *fallback.Replicator // reads, writes and caches the shards
	onGrant     func(*leases.Lease)  // see NewFallback
	id          string               // random; identifies this lessor's turns

	turns map[uint32]*turnList // by shard; guarded by Lessor.mu
}

var _ replicator = (*fallbackReplicator)(nil)

// NewFallback returns a lessor for a fallback epoch, and the replicator for its shards. When the
// grace period ends, call the replicator's Serve and then EndGrace. Close the replicator after the
// lessor stops. onGrant is called for each grant; it must not block or call the lessor.
func NewFallback(
	cfg Config, config fallback.Config, epoch fallback.EpochConfig, onGrant func(*leases.Lease),
) (*Lessor, *fallback.Replicator) {
	r := &fallbackReplicator{
		config:      config,
		epochConfig: epoch,
		onGrant:     onGrant,
		id:          rand.Text(),
		turns:       map[uint32]*turnList{},
	}

	r.lessor = &Lessor{cfg: cfg, replicator: r}
	if !epoch.GraceDone {
		r.lessor.grace = gracePeriod{epoch: epoch.Epoch, until: epoch.GraceEnd}
	}

	config.Changed = r.changed
	r.driver = fallback.New(config)
	return r.lessor, r.driver
}

// init has nothing to load, because there are no deadlines in memory.
func (r *fallbackReplicator) init() {}

// run starts serving. The driver has its own goroutines, which stop when it is closed.
func (r *fallbackReplicator) run(context.Context, *sync.WaitGroup) { r.driver.Serve(r.epochConfig) }

func (r *fallbackReplicator) stoppedError() error {
	node := r.lessor.cfg.Node
	return &leases.UnavailableError{
		Reason: fmt.Sprintf("%s is no longer serving in fallback mode (epoch %d)", node, r.epochConfig.Epoch),
	}
}

func (r *fallbackReplicator) propose(op table.Op, callback fsm.Callback) error {
	// In the grace period, an ended lease can still be restored, so recordEnd keeps the op in order
	// to repeat it afterwards. A client that releases or transfers a lease, or withdraws an
	// acquire, is finished with it, whatever the result. An operator's break ends a lease only if
	// its result says so.
	if op.Kind != table.KindBreak {
		r.lessor.grace.recordEnd(op)
	}

	return r.driver.Propose(op, func(result table.Result, err error) {
		r.countStale(err)

		r.lessor.mu.Lock()
		defer r.lessor.mu.Unlock()

		freedByBreak := err == nil && op.Kind == table.KindBreak && result.Outcome == table.Freed
		if freedByBreak {
			r.lessor.grace.recordEnd(op)
		}

		callback(result, err)

		// This follows the callback, which puts a rejected request back in its queue.
		lostRace := err == nil && op.Kind == table.KindAcquire && result.Outcome == table.Rejected
		if lostRace {
			r.overtaken(op.Name)
		}
	})
}

// overtaken is called when another node has granted name. If there are waiters here, it requests a
// turn, which makes the other nodes leave the name to this one. The caller must hold mu.
func (r *fallbackReplicator) overtaken(name string) {
	if r.lessor.queues[name] != nil {
		r.turnsFor(name).want(name)
	}
}

// countStale counts an op that was rejected because the epoch changed.
func (r *fallbackReplicator) countStale(err error) {
	var superseded *fallback.SupersededError
	if errors.As(err, &superseded) {
		r.lessor.cfg.Metrics.stale.Inc()
	}
}

// changed receives the changes that the driver has made to its cached leases, or found in a shard.
func (r *fallbackReplicator) changed(events []fallback.Event) {
	r.lessor.mu.Lock()
	defer r.lessor.mu.Unlock()

	for _, event := range events {
		switch event := event.(type) {
		case fallback.Broken:
			r.lessor.breaking(event.Lease)
		case fallback.Gone:
			r.leaseGone(event)
		}
	}
}

// leaseGone handles the end of a lease. The caller must hold mu.
func (r *fallbackReplicator) leaseGone(gone fallback.Gone) {
	name := gone.Lease.Name
	r.turnsFor(name).ended(name)

	// Shards do not store why a lease ended, so only the node that ended it knows.
	endedElsewhere := gone.Reason == leases.ReasonUnknown
	if endedElsewhere && gone.Next != nil {
		r.overtaken(name)
	}

	// Only the node that ended a lease counts it and notifies the holder. finishTransfer counts a
	// transfer.
	if endedElsewhere || gone.Reason == leases.ReasonTransferred {
		r.lessor.advance(name)
		return
	}

	end := leases.EndRecord{Name: name, Token: gone.Lease.Token, Reason: gone.Reason}
	if gone.Next != nil {
		end.Next = gone.Next.Token
	}
	r.lessor.ended(gone.Lease, end)
}

func (r *fallbackReplicator) find(name string) *leases.Lease { return r.driver.Find(name) }

// lookup returns no end record, because shards keep none.
func (r *fallbackReplicator) lookup(name string) (*leases.Lease, leases.EndRecord) {
	return r.find(name), leases.EndRecord{}
}

// confirmRead reads name's shard again.
func (r *fallbackReplicator) confirmRead(ctx context.Context, name string) error {
	return r.driver.Confirm(ctx, name)
}

func (r *fallbackReplicator) check(ctx context.Context, ref leases.Ref) (leases.CheckResult, error) {
	return r.driver.Check(ctx, ref)
}

// list reads all shards, because names are spread over them by hash. Shards have no history, so the
// returned position cannot be watched.
func (r *fallbackReplicator) list(ctx context.Context, prefix, after string, limit int) (page, error) {
	sorted, err := r.driver.ConfirmAll(ctx)
	if errors.Is(err, context.DeadlineExceeded) {
		return page{}, errs.Advise(err, "run coordd arbiter check on a member's machine")
	}
	if err != nil {
		return page{}, err
	}

	first, _ := slices.BinarySearchFunc(sorted, max(prefix, after), func(l *leases.Lease, name string) int {
		return cmp.Compare(l.Name, name)
	})

	found := page{at: leases.Position{Epoch: r.epochConfig.Epoch}}
	for _, l := range sorted[first:] {
		if l.Name == after {
			continue // it was on the previous page
		}
		if !strings.HasPrefix(l.Name, prefix) {
			break
		}
		if len(found.leases) == limit {
			found.more = true
			break
		}

		found.leases = append(found.leases, l)
	}
	return found, nil
}

// setHasWaiters makes the driver poll name's shard more often, because another node may end the
// lease.
func (r *fallbackReplicator) setHasWaiters(name string, hasWaiters bool) {
	r.driver.TrackWaiter(name, hasWaiters)

	turns := r.turnsFor(name)
	if !hasWaiters {
		turns.waitersLeft(name)
	}
}

// renew writes each renewal to its shard. A request without leases is a ping, whose error tells the
// client whether the arbiter is slow from here.
func (r *fallbackReplicator) renew(ctx context.Context, session leases.ID, held []leases.Ref) ([]error, error) {
	if len(held) == 0 {
		return nil, r.driver.Ping()
	}

	ops := make([]table.Op, len(held))
	for i, ref := range held {
		ops[i] = table.Op{Kind: table.KindRenew, Name: ref.Name, Session: session, Token: ref.Token}
	}
	return r.extend(ctx, ops), nil
}

// reclaim writes leases from before the takeover to their shards, with their old tokens.
func (r *fallbackReplicator) reclaim(
	ctx context.Context, s *session, epoch uint32, held []leases.ReclaimRequest,
) ([]error, error) {
	ops := make([]table.Op, len(held))
	for i, req := range held {
		ops[i] = table.Op{
			Kind:       table.KindReclaim,
			Epoch:      epoch,
			Name:       req.Name,
			Session:    s.id,
			Token:      req.Token,
			TTL:        req.TTL,
			Owner:      req.Owner,
			Attributes: req.Attributes,
			AcquiredAt: req.AcquiredAt,
			Quota:      s.quota(req.Name),
		}
	}
	return r.extend(ctx, ops), nil
}

// partialResponseDelay is how long successful renewals wait for the rest of their request, counted
// from its start. A client that does not send one request per shard would otherwise time out on a
// slow shard, and repeat them all.
const partialResponseDelay = 1500 * time.Millisecond

// extend performs renewals or reclaims, and returns one error for each. Those that are still pending
// when ctx ends, or when it sends a partial response, have an unknown outcome.
func (r *fallbackReplicator) extend(ctx context.Context, ops []table.Op) []error {
	type response struct {
		index int // in ops
		err   error
	}

	began := r.config.Clock.Now()
	responses := make(chan response, len(ops))
	r.driver.Extend(ctx, ops, func(i int, result table.Result, err error) {
		r.countStale(err)

		ref := leases.Ref{Name: ops[i].Name, Token: ops[i].Token}
		responses <- response{index: i, err: renewalError(ref, result, err)}
	})

	// A partial response ends only this wait. The driver continues with the remaining ops.
	waitCtx, stopWaiting := context.WithCancelCause(ctx)
	defer stopWaiting(nil)

	severalShards := r.spansShards(ops)
	var partialTimer *time.Timer // started by the first success

	results := make([]error, len(ops))
	completed := make([]bool, len(ops))
	for range ops {
		select {
		case resp := <-responses:
			results[resp.index] = resp.err
			completed[resp.index] = true

			if resp.err == nil && severalShards && partialTimer == nil {
				remaining := partialResponseDelay - r.config.Clock.Now().Sub(began)
				partialTimer = time.AfterFunc(remaining, func() { stopWaiting(context.DeadlineExceeded) })
				defer partialTimer.Stop()
			}

		case <-waitCtx.Done():
			for i := range results {
				if !completed[i] {
					results[i] = await.Unknown(waitCtx)
				}
			}
			return results
		}
	}
	return results
}

// spansShards reports whether ops belong to more than one shard.
func (r *fallbackReplicator) spansShards(ops []table.Op) bool {
	return slices.ContainsFunc(ops, func(op table.Op) bool {
		return r.config.Shards.Of(op.Name) != r.config.Shards.Of(ops[0].Name)
	})
}

// renewalError converts the result of a renew or reclaim op to an error, which is nil for a success.
func renewalError(ref leases.Ref, result table.Result, err error) error {
	if err != nil {
		return err
	}

	switch result.Outcome {
	case table.Renewed, table.Reclaimed:
		return nil
	case table.Rejected: // another lease holds the name
		return notHeld(ref, leases.EndRecord{Next: result.Lease.Token})
	case table.Absent, table.Closed:
		return notHeld(ref, result.End)
	default:
		return &leases.UnavailableError{Reason: "unexpected shard outcome: " + result.Outcome.String()}
	}
}

// granted sets no deadline, because the shard stores the grant's stamp.
func (r *fallbackReplicator) granted(l *leases.Lease, _ bool) {
	r.turnsFor(l.Name).granted(l.Name)
	r.onGrant(l)
}

// unconfirmed is always false, because a lease in a shard lasts at least its TTL, even if it was
// granted from the queue and never renewed.
func (r *fallbackReplicator) unconfirmed(*leases.Lease) bool { return false }

// maxRemaining returns the whole TTL, because another node may have just renewed the lease.
func (r *fallbackReplicator) maxRemaining(l *leases.Lease) time.Duration {
	return leases.AddDrift(l.TTL)
}

// longestTTL returns 0. It serves only to lower the TTL ceiling, the arbiter's upper bound on all
// TTLs, and fallback mode never does that (W5).
func (r *fallbackReplicator) longestTTL() time.Duration { return 0 }

func (r *fallbackReplicator) all() []*leases.Lease { return r.driver.FindPrefix("") }

func (r *fallbackReplicator) count() int { return r.driver.Len() }

func (r *fallbackReplicator) shards() (leases.Shards, []uint32) {
	return r.config.Shards, r.driver.Fill()
}
