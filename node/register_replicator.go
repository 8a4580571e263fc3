package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/fallback"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/table"
)

// fallbackReplicator stores leases in the arbiter's shards for one fallback epoch. All nodes serve
// concurrently from cached shards, so an op may lose a race with another node. Stamps determine
// when leases expire.
type registerReplicator struct {
	tenure     *tenure
	config     fallback.Config
	regime     fallback.EpochConfig // initial value
	replicator *fallback.Replicator
}

var _ replicator = (*registerReplicator)(nil)

// NewFallback returns a lessor for a fallback epoch, and the replicator for its shards. When the
// grace period ends, call the replicator's Serve and then EndGrace. Close the replicator after the
// lessor stops. onGrant is called for each grant; it must not block or call the lessor.
func newRegistersTenure(c tenureConfig, config fallback.Config, regime fallback.EpochConfig) (*tenure, *fallback.Replicator) {
	r := &registerReplicator{config: config, regime: regime}
	r.tenure = &tenure{tenureConfig: c, replicator: r}
	if !regime.GraceDone {
		r.tenure.grace = grace{epoch: regime.Epoch, until: regime.GraceEnd}
	}
	config.Changed = r.changed
	r.replicator = fallback.New(config)
	return r.tenure, r.replicator
}

func (r *registerReplicator) begin() {}

func (r *registerReplicator) run(context.Context, *sync.WaitGroup) { r.replicator.Serve(r.regime) }

func (r *registerReplicator) over() error {
	return &leases.UnavailableError{Reason: fmt.Sprintf("%s is no longer serving in fallback mode (epoch %d)", r.tenure.node, r.regime.Epoch)}
}

func (r *registerReplicator) propose(op table.Op, answer fsm.Callback) error {
	return r.replicator.Propose(op, func(result table.Result, err error) {
		r.stale(err)
		r.tenure.mu.Lock()
		defer r.tenure.mu.Unlock()
		answer(result, err)
	})
}

// countStale counts ops that were rejected because the epoch changed.
func (r *registerReplicator) stale(err error) {
	var superseded *fallback.SupersededError
	if errors.As(err, &superseded) {
		r.tenure.metrics.stale.Inc()
	}
}

// changed handles changes to cached leases.
func (r *registerReplicator) changed(events []fallback.Event) {
	r.tenure.mu.Lock()
	defer r.tenure.mu.Unlock()
	for _, e := range events {
		switch e := e.(type) {
		case fallback.Broken:
			r.tenure.breaking(e.Lease)
		case fallback.Gone:
			r.gone(e)
		}
	}
}

// gone is called with mu held.
func (r *registerReplicator) gone(e fallback.Gone) {
	if e.Reason == leases.ReasonUnknown || e.Reason == leases.ReasonTransferred {
		r.tenure.advance(e.Lease.Name) // the node that ended the lease counts it and notifies the holder
		return
	}
	ending := leases.EndRecord{Name: e.Lease.Name, Token: e.Lease.Token, Reason: e.Reason}
	if e.Next != nil {
		ending.Next = e.Next.Token
	}
	r.tenure.ended(e.Lease, ending)
}

func (r *registerReplicator) find(name string) *leases.Lease { return r.replicator.Find(name) }

// lookup returns no end record, because shards keep none.
func (r *registerReplicator) look(name string) (*leases.Lease, leases.EndRecord) {
	return r.find(name), leases.EndRecord{}
}

func (r *registerReplicator) certain(ctx context.Context, name string) error {
	return r.replicator.Confirm(ctx, name)
}

// list reads all shards. Shards have no history, so the returned position cannot be watched.
func (r *registerReplicator) list(ctx context.Context, prefix, after string, limit int) (page, error) {
	all, err := r.replicator.ConfirmAll(ctx)
	if err != nil {
		return page{}, err
	}
	p := page{at: leases.Position{Epoch: r.regime.Epoch}}
	first, _ := slices.BinarySearchFunc(all, max(prefix, after), func(l *leases.Lease, name string) int { return cmp.Compare(l.Name, name) })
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

func (r *registerReplicator) interest(name string, yes bool) { r.replicator.Interest(name, yes) }

func (r *registerReplicator) renew(ctx context.Context, session leases.ID, held []leases.Ref) ([]error, error) {
	ops := make([]table.Op, len(held))
	for i, h := range held {
		ops[i] = table.Op{Kind: table.KindRenew, Name: h.Name, Session: session, Token: h.Token}
	}
	return r.each(ctx, ops), nil
}

func (r *registerReplicator) reclaim(ctx context.Context, session leases.ID, epoch uint32, held []leases.ReclaimRequest) ([]error, error) {
	ops := make([]table.Op, len(held))
	for i, c := range held {
		ops[i] = table.Op{
			Kind: table.KindReclaim, Epoch: epoch, Name: c.Name, Session: session, Token: c.Token,
			TTL: c.TTL, Owner: c.Owner, Attributes: c.Attributes, AcquiredAt: c.AcquiredAt,
		}
	}
	return r.each(ctx, ops), nil
}

// proposeAll runs renew or reclaim ops concurrently and returns one result per op. Ops still
// pending when ctx ends have an unknown outcome.
func (r *registerReplicator) each(ctx context.Context, ops []table.Op) []error {
	type kept struct {
		i   int
		err error
	}
	answers := make(chan kept, len(ops))
	for i, op := range ops {
		h := leases.Ref{Name: op.Name, Token: op.Token}
		err := r.replicator.Propose(op, func(result table.Result, err error) {
			r.stale(err)
			answers <- kept{i, keeps(h, result, err)}
		})
		if err != nil {
			answers <- kept{i, err}
		}
	}
	errs, answered := make([]error, len(ops)), make([]bool, len(ops))
	for range ops {
		select {
		case a := <-answers:
			errs[a.i], answered[a.i] = a.err, true
		case <-ctx.Done():
			for i := range errs {
				if !answered[i] {
					errs[i] = unknown(ctx)
				}
			}
			return errs
		}
	}
	return errs
}

// renewalError converts the result of a renew or reclaim op to an error.
func keeps(h leases.Ref, result table.Result, err error) error {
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
func (r *registerReplicator) granted(l *leases.Lease, _ bool) {
	if r.tenure.note != nil {
		r.tenure.note(l)
	}
}

// unconfirmed is always false, because a lease in a shard lasts at least its TTL.
func (r *registerReplicator) unconfirmed(*leases.Lease) bool { return false }

func (r *registerReplicator) atMost(l *leases.Lease) time.Duration { return leases.AddDrift(l.TTL) }

// longestTTL returns 0, because fallback mode never lowers the TTL ceiling (W5).
func (r *registerReplicator) longest() time.Duration { return 0 }

func (r *registerReplicator) known() int { return r.replicator.Len() }

func (r *registerReplicator) shards() (leases.Shards, []uint32) {
	return r.config.Shards, r.replicator.Fill()
}
