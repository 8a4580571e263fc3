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

// fallbackReplicator stores leases in the arbiter's shards for one fallback epoch. All nodes serve
// concurrently from cached shards, so an op may lose a race with another node. Stamps determine
// when leases expire.
type fallbackReplicator struct {
	lessor     *Lessor
	config     fallback.Config
	epoch      fallback.EpochConfig // initial value
	replicator *fallback.Replicator
	onGrant    func(*leases.Lease)
	id         string               // identifies this lessor's turns
	turns      map[uint32]*turnList // by shard; guarded by mu
}

var _ replicator = (*fallbackReplicator)(nil)

// NewFallback returns a lessor for a fallback epoch, and the replicator for its shards. When the
// grace period ends, call the replicator's Serve and then EndGrace. Close the replicator after the
// lessor stops. onGrant is called for each grant; it must not block or call the lessor.
func NewFallback(
	c Config, config fallback.Config, settings fallback.EpochConfig, onGrant func(*leases.Lease),
) (*Lessor, *fallback.Replicator) {
	r := &fallbackReplicator{config: config, epoch: settings, onGrant: onGrant}
	r.id, r.turns = rand.Text(), map[uint32]*turnList{}
	r.lessor = &Lessor{cfg: c, replicator: r}
	if !settings.GraceDone {
		r.lessor.grace = gracePeriod{epoch: settings.Epoch, until: settings.GraceEnd}
	}
	config.Changed = r.changed
	r.replicator = fallback.New(config)
	return r.lessor, r.replicator
}

func (r *fallbackReplicator) init() {}

func (r *fallbackReplicator) run(context.Context, *sync.WaitGroup) { r.replicator.Serve(r.epoch) }

func (r *fallbackReplicator) stoppedError() error {
	return &leases.UnavailableError{
		Reason: fmt.Sprintf("%s is no longer serving in fallback mode (epoch %d)", r.lessor.cfg.Node, r.epoch.Epoch),
	}
}

func (r *fallbackReplicator) propose(op table.Op, callback fsm.Callback) error {
	if op.Kind != table.KindBreak {
		r.lessor.grace.recordEnd(op) // the holder is finished, whatever the result
	}
	return r.replicator.Propose(op, func(result table.Result, err error) {
		r.countStale(err)
		r.lessor.mu.Lock()
		defer r.lessor.mu.Unlock()
		if op.Kind == table.KindBreak && err == nil && result.Outcome == table.Freed {
			r.lessor.grace.recordEnd(op)
		}
		callback(result, err)
		if op.Kind == table.KindAcquire && err == nil && result.Outcome == table.Rejected {
			r.overtaken(op.Name)
		}
	})
}

// overtaken requests a turn if name has waiters, after another node granted it. The caller must hold mu.
func (r *fallbackReplicator) overtaken(name string) {
	if r.lessor.queues[name] != nil {
		r.turnsFor(name).want(name)
	}
}

// countStale counts ops that were rejected because the epoch changed.
func (r *fallbackReplicator) countStale(err error) {
	var superseded *fallback.SupersededError
	if errors.As(err, &superseded) {
		r.lessor.cfg.Metrics.stale.Inc()
	}
}

// changed handles changes to cached leases.
func (r *fallbackReplicator) changed(events []fallback.Event) {
	r.lessor.mu.Lock()
	defer r.lessor.mu.Unlock()
	for _, e := range events {
		switch e := e.(type) {
		case fallback.Broken:
			r.lessor.breaking(e.Lease)
		case fallback.Gone:
			r.turnsFor(e.Lease.Name).ended(e.Lease.Name)
			if e.Next != nil && e.Reason == leases.ReasonUnknown {
				r.overtaken(e.Lease.Name)
			}
			r.withdrawn(e)
		}
	}
}

// withdrawn must be called with mu held.
func (r *fallbackReplicator) withdrawn(e fallback.Gone) {
	if e.Reason == leases.ReasonUnknown || e.Reason == leases.ReasonTransferred {
		r.lessor.advance(e.Lease.Name) // the node that ended the lease counts it and notifies the holder
		return
	}
	end := leases.EndRecord{Name: e.Lease.Name, Token: e.Lease.Token, Reason: e.Reason}
	if e.Next != nil {
		end.Next = e.Next.Token
	}
	r.lessor.ended(e.Lease, end)
}

func (r *fallbackReplicator) find(name string) *leases.Lease { return r.replicator.Find(name) }

// lookup returns no end record, because shards keep none.
func (r *fallbackReplicator) lookup(name string) (*leases.Lease, leases.EndRecord) {
	return r.find(name), leases.EndRecord{}
}

func (r *fallbackReplicator) confirmRead(ctx context.Context, name string) error {
	return r.replicator.Confirm(ctx, name)
}

// list reads all shards. Shards have no history, so the returned position cannot be watched.
func (r *fallbackReplicator) list(ctx context.Context, prefix, after string, limit int) (page, error) {
	all, err := r.replicator.ConfirmAll(ctx)
	if errors.Is(err, context.DeadlineExceeded) {
		return page{}, errs.Advise(err, "run coordd arbiter check on a member's machine")
	} else if err != nil {
		return page{}, err
	}

	p := page{at: leases.Position{Epoch: r.epoch.Epoch}}
	first, _ := slices.BinarySearchFunc(all, max(prefix, after), func(l *leases.Lease, name string) int {
		return cmp.Compare(l.Name, name)
	})

	for _, l := range all[first:] {
		switch {
		case l.Name == after:
			continue
		case !strings.HasPrefix(l.Name, prefix):
			return p, nil
		case len(p.leases) == limit:
			p.more = true
			return p, nil
		}
		p.leases = append(p.leases, l)
	}
	return p, nil
}

func (r *fallbackReplicator) setHasWaiters(name string, ok bool) {
	r.replicator.TrackWaiter(name, ok)
	if l := r.turnsFor(name); !ok && (l.wanted[name] || l.has(l.turns, name)) {
		l.refresh() // the turn may be over
	}
}

func (r *fallbackReplicator) renew(ctx context.Context, session leases.ID, held []leases.Ref) ([]error, error) {
	if len(held) == 0 {
		return nil, r.replicator.Ping()
	}
	ops := make([]table.Op, len(held))
	for i, h := range held {
		ops[i] = table.Op{Kind: table.KindRenew, Name: h.Name, Session: session, Token: h.Token}
	}
	return r.extend(ctx, ops), nil
}

func (r *fallbackReplicator) reclaim(
	ctx context.Context, s *session, epoch uint32, held []leases.ReclaimRequest,
) ([]error, error) {
	ops := make([]table.Op, len(held))
	for i, c := range held {
		ops[i] = table.Op{
			Kind: table.KindReclaim, Epoch: epoch, Name: c.Name, Session: s.id, Token: c.Token,
			TTL: c.TTL, Owner: c.Owner, Attributes: c.Attributes, AcquiredAt: c.AcquiredAt, Quota: s.quota(c.Name),
		}
	}
	return r.extend(ctx, ops), nil
}

// partialResponseDelay is how long successful renewals wait for the rest of their request. A client that
// does not send one request per shard would otherwise time out on a slow shard, and repeat them all.
const partialResponseDelay = 1500 * time.Millisecond

// extend performs renewals or reclaims, and returns one error for each. Those still pending when ctx ends
// have an unknown outcome.
func (r *fallbackReplicator) extend(ctx context.Context, ops []table.Op) []error {
	type indexedError struct {
		i   int
		err error
	}

	began := r.config.Clock.Now()
	results := make(chan indexedError, len(ops))
	r.replicator.Extend(ctx, ops, func(i int, result table.Result, err error) {
		r.countStale(err)
		results <- indexedError{i, renewalError(leases.Ref{Name: ops[i].Name, Token: ops[i].Token}, result, err)}
	})

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	oneShard := !slices.ContainsFunc(ops, func(op table.Op) bool {
		return r.config.Shards.Of(op.Name) != r.config.Shards.Of(ops[0].Name)
	})

	var partial *time.Timer
	errs := make([]error, len(ops))
	completed := make([]bool, len(ops))
	for range ops {
		select {
		case a := <-results:
			errs[a.i], completed[a.i] = a.err, true
			if a.err == nil && partial == nil && !oneShard {
				partial = time.AfterFunc(partialResponseDelay-r.config.Clock.Now().Sub(began), func() {
					cancel(context.DeadlineExceeded)
				})
				defer partial.Stop()
			}
		case <-ctx.Done():
			for i := range errs {
				if !completed[i] {
					errs[i] = await.Unknown(ctx)
				}
			}
			return errs
		}
	}
	return errs
}

// renewalError converts the result of a renew or reclaim op to an error.
func renewalError(h leases.Ref, result table.Result, err error) error {
	switch {
	case err != nil:
		return err
	case result.Outcome == table.Renewed || result.Outcome == table.Reclaimed:
		return nil
	case result.Outcome == table.Rejected: // held under a higher token
		return notHeld(h, leases.EndRecord{Next: result.Lease.Token})
	case result.Outcome == table.Absent || result.Outcome == table.Closed:
		return notHeld(h, result.End)
	}
	return &leases.UnavailableError{Reason: "unexpected shard outcome: " + result.Outcome.String()}
}

// granted sets no deadline, because the shard stores the grant's stamp.
func (r *fallbackReplicator) granted(l *leases.Lease, _ bool) {
	r.turnsFor(l.Name).granted(l.Name)
	r.onGrant(l)
}

// unconfirmed is always false, because a lease in a shard lasts at least its TTL.
func (r *fallbackReplicator) unconfirmed(*leases.Lease) bool { return false }

func (r *fallbackReplicator) maxRemaining(l *leases.Lease) time.Duration {
	return leases.AddDrift(l.TTL)
}

// LongestTTL returns 0, because fallback mode never lowers the TTL ceiling (W5).
func (r *fallbackReplicator) longestTTL() time.Duration { return 0 }

func (r *fallbackReplicator) all() []*leases.Lease { return r.replicator.FindPrefix("") }

func (r *fallbackReplicator) count() int { return r.replicator.Len() }

func (r *fallbackReplicator) shards() (leases.Shards, []uint32) {
	return r.config.Shards, r.replicator.Fill()
}

func (r *fallbackReplicator) check(ctx context.Context, h leases.Ref) (leases.CheckResult, error) {
	return r.replicator.Check(ctx, h)
}
