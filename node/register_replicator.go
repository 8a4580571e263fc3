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

// registerReplicator is the part of a tenure that belongs to the registers of an arbiter, in one
// fallback epoch. Every node can have such a tenure at the same time: what is known of
// a lease is what this node has last read of its shard, so an op may find that another
// node was faster. Deadlines are what the registers' stamps make of them.
type registerReplicator struct {
	tenure     *tenure
	config     fallback.Config
	regime     fallback.EpochConfig // in which it began
	replicator *fallback.Replicator
}

var _ replicator = (*registerReplicator)(nil)

// newRegistersTenure returns the tenure of a fallback epoch, and what drives its shards.
// The caller serves every later regime of the epoch by that, calls begun after the one
// in which the grace is over, and closes it when the tenure has ended.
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
	return &leases.UnavailableError{Reason: fmt.Sprintf("%s no longer serves by the arbiter's registers in epoch %d", r.tenure.node, r.regime.Epoch)}
}

func (r *registerReplicator) propose(op table.Op, answer fsm.Callback) error {
	return r.replicator.Propose(op, func(result table.Result, err error) {
		r.stale(err)
		r.tenure.mu.Lock()
		defer r.tenure.mu.Unlock()
		answer(result, err)
	})
}

// stale counts what was refused since another epoch has begun.
func (r *registerReplicator) stale(err error) {
	var superseded *fallback.SupersededError
	if errors.As(err, &superseded) {
		r.tenure.metrics.stale.Inc()
	}
}

// changed takes what has happened to the leases that this node knew of.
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
		r.tenure.advance(e.Lease.Name) // the node that has done it counts it, and tells the holder
		return
	}
	ending := leases.EndRecord{Name: e.Lease.Name, Token: e.Lease.Token, Reason: e.Reason}
	if e.Next != nil {
		ending.Next = e.Next.Token
	}
	r.tenure.ended(e.Lease, ending)
}

func (r *registerReplicator) find(name string) *leases.Lease { return r.replicator.Find(name) }

// look knows of no endings: the registers keep none.
func (r *registerReplicator) look(name string) (*leases.Lease, leases.EndRecord) {
	return r.find(name), leases.EndRecord{}
}

func (r *registerReplicator) certain(ctx context.Context, name string) error {
	return r.replicator.Confirm(ctx, name)
}

// list reads all shards. There is no watch from its place on: the registers have no
// history.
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

// each has ops carried out that keep leases, at the same time, and returns how each was
// answered: of which there is no answer when ctx ends nothing is known.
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

// keeps is how the renewal or reclaim of a lease is answered.
func keeps(h leases.Ref, result table.Result, err error) error {
	switch {
	case err != nil:
		return err
	case result.Outcome == table.Renewed || result.Outcome == table.Reclaimed:
		return nil
	case result.Outcome == table.Rejected: // somebody has it under a greater token
		return notHeld(h, leases.EndRecord{Next: result.Lease.Token})
	case result.Outcome == table.Absent || result.Outcome == table.Closed:
		return notHeld(h, result.End)
	}
	return &leases.UnavailableError{Reason: "the shard answered " + result.Outcome.String()}
}

// granted has nothing to note for itself: the register keeps the stamp of the grant.
func (r *registerReplicator) granted(l *leases.Lease, _ bool) {
	if r.tenure.note != nil {
		r.tenure.note(l)
	}
}

// unconfirmed: a lease in a register always lasts for its TTL at least, counted from
// its grant.
func (r *registerReplicator) unconfirmed(*leases.Lease) bool { return false }

func (r *registerReplicator) atMost(l *leases.Lease) time.Duration { return leases.AddDrift(l.TTL) }

// longest: a fallback epoch never lowers the ceiling (W5).
func (r *registerReplicator) longest() time.Duration { return 0 }

func (r *registerReplicator) known() int { return r.replicator.Len() }

func (r *registerReplicator) shards() (leases.Shards, []uint32) {
	return r.config.Shards, r.replicator.Fill()
}
