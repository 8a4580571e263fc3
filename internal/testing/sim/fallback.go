package sim

import (
	"errors"
	"slices"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/fallback"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// fallbackLessor serves requests on one node in fallback mode.
type fallbackLessor struct {
	n      *node
	shards []*shard
	cfg    fallback.EpochConfig

	queues    [names]waitQueue
	withdrawn []leases.ID // attempt IDs
}

// shard drives one fallback.Shard.
type shard struct {
	r       *fallbackLessor
	index   int
	machine *fallback.Shard
	wake    Time
}

func newFallbackLessor(n *node) *fallbackLessor {
	r := &fallbackLessor{n: n}
	for k := range int(n.s.params.Shards.Count) {
		r.shards = append(r.shards, &shard{r: r, index: k, machine: n.s.newShard(n, k)})
	}
	return r
}

func (s *Sim) newShard(n *node, index int) *fallback.Shard {
	machine := fallback.NewShard(uint32(index), s.params.Shards, s.rules, func() arbiter.Nonce { return nonce(n.rng) })
	machine.SetResponsive(index%2 == 0) // so that some shards retry renewals and reclaims
	return machine
}

// serve passes any change of epoch or grace period on to the shards.
func (le *fallbackLessor) serve() {
	n := le.n
	cfg := fallback.EpochConfig{}
	if epoch, ok := n.machine.FallbackEpoch(); ok {
		root := &n.root
		cfg = fallback.EpochConfig{
			Epoch: epoch, RaftEpoch: root.RaftEpoch, GraceDone: root.GraceDone, Ceiling: root.Ceiling(),
		}
	}
	if cfg == le.cfg {
		return
	}
	if n.s.tracing {
		n.s.trace("%s serves in fallback: epoch %d, raft epoch %d, grace done %v",
			n.name, cfg.Epoch, cfg.RaftEpoch, cfg.GraceDone)
	}
	if cfg.Epoch != le.cfg.Epoch {
		for i := range le.queues {
			q := &le.queues[i]
			for _, c := range q.waiting {
				n.reply(c.request, response{err: errNoWindow})
			}
			q.waiting = nil
		}
	}

	le.cfg = cfg
	for _, k := range le.shards {
		k.machine.Serve(cfg)
		k.drive()
	}

	for i := range le.queues {
		le.advance(i)
	}
}

// drive performs the shard's next action or sets its timer.
func (k *shard) drive() {
	n := k.r.n
	act, at := k.machine.Next(n.clock())
	switch act := act.(type) {
	case fallback.Load:
		began := n.clock()
		n.s.arbiter.load(n, 1+k.index, func(reg arbiter.Register, err error) {
			k.handleEvents(k.machine.Loaded(began, n.clock(), reg, err))
		})
	case fallback.Swap:
		began := n.clock()
		n.s.arbiter.swap(n, 1+k.index, act.From, act.Write, func(err error) {
			k.handleEvents(k.machine.Swapped(began, n.clock(), err))
		})
	default:
		k.wakeAt(at)
	}
}

func (k *shard) wakeAt(i clock.Instant) {
	n := k.r.n
	if i.Sub(n.clock()) > time.Hour {
		return // no timer is needed
	}

	at := n.skew.when(i)
	if k.wake > n.s.now && k.wake <= at {
		return
	}

	k.wake = at
	n.s.at(at, &n.process, driver, func() {
		if k.wake == at {
			k.wake = 0
			k.drive()
		}
	})
}

// handleEvents continues after a response from the arbiter.
func (k *shard) handleEvents(events []fallback.Event) {
	for _, e := range events {
		if gone, ok := e.(fallback.Gone); ok {
			if gone.Reason == leases.ReasonExpired {
				k.r.n.s.counts.Expired++
			}
			k.r.advance(nameIndex(gone.Lease.Name))
		}
	}
	if k.machine.Superseded() != 0 {
		k.r.n.machine.Reread(k.r.n.clock())
		k.r.n.scheduleDrive()
	}

	k.drive()
}

// submit proposes op to the shard for its name.
func (le *fallbackLessor) submit(op table.Op, done func(table.Result, error)) {
	n := le.n
	k := le.shards[n.s.shardOf(op.Name)]
	k.machine.Propose(op, func(res table.Result, err error) {
		// Defer the callback so that it does not reenter the shard.
		n.after(0, func() { done(res, err) })
	})
	k.drive()
}

func (le *fallbackLessor) handle(q *request) {
	op := table.Op{Name: leaseNames[q.name], Session: q.session, Token: q.token}
	switch q.kind {
	case acquire:
		le.acquire(q)
	case renew:
		op.Kind = table.KindRenew
		le.renew(q, op)
	case reclaim:
		if le.n.s.rules.On(rules.ReclaimProof) &&
			le.n.root.ProofKey.Verify(leases.Ref{Name: op.Name, Token: op.Token}, q.proof) != nil {
			// A rejection, so that the continuity check (I4) fails if a real holder's proof is ever refused.
			le.n.reply(q, response{err: &leases.NotHeldError{Name: op.Name, Token: op.Token}})
			return
		}
		op.Kind = table.KindReclaim
		op.Epoch = q.epoch
		op.TTL = q.ttl
		le.renew(q, op)
	case release:
		op.Kind = table.KindRelease
		le.finish(q, op)
	case withdraw:
		le.withdrawn = append(le.withdrawn, q.attempt)
		le.queues[q.name].drop(le.n, q.attempt)
		op.Kind = table.KindWithdraw
		op.Attempt = q.attempt
		le.finish(q, op)
	case transfer:
		le.transfer(q, op)
	case grantDomain, reserve:
		le.submit(delegationOp(q), func(res table.Result, err error) { le.n.reply(q, delegationResponse(q, res, err)) })
	}
}

// renew handles a renewal or reclaim.
func (le *fallbackLessor) renew(q *request, op table.Op) {
	le.submit(op, func(res table.Result, err error) {
		if op.Kind == table.KindReclaim {
			le.n.s.counts.reclaimed(res, err)
		}
		switch {
		case err != nil:
		case res.Outcome == table.Renewed || res.Outcome == table.Reclaimed:
		case res.Outcome == table.Absent || res.Outcome == table.Closed || res.Outcome == table.Rejected:
			err = &leases.NotHeldError{Name: op.Name, Token: op.Token}
		default:
			err = errNoWindow
		}
		le.n.reply(q, response{err: err})
	})
}

// finish handles a release or withdrawal, which succeeds even if the lease does not exist.
func (le *fallbackLessor) finish(q *request, op table.Op) {
	le.submit(op, func(res table.Result, err error) {
		if isGrace(err) {
			err = nil
		}
		le.n.reply(q, response{err: err})
	})
}

func isGrace(err error) bool {
	var grace *leases.GraceError
	return errors.As(err, &grace)
}

func (le *fallbackLessor) acquire(q *request) {
	n := le.n
	waiters := &le.queues[q.name]
	switch {
	case slices.Contains(le.withdrawn, q.attempt):
		n.reply(q, response{err: withdrawnError(q)})
	case waiters.replace(n, q):
	default:
		first := waiters.proposed == nil && len(waiters.waiting) == 0
		waiters.waiting = append(waiters.waiting, &pendingAcquire{request: q, waited: !first})
		if !first && !q.wait {
			waiters.remove(q.attempt)
			n.reply(q, response{err: errHeld})
			return
		}
		if first {
			le.propose(q.name)
		}
	}

	le.updateWaiters(q.name)
}

// updateWaiters speeds up polling of the name's shard while clients are waiting.
func (le *fallbackLessor) updateWaiters(name int) {
	k := le.shards[le.n.s.shardOf(leaseNames[name])]
	k.machine.SetHasWaiters(leaseNames[name], len(le.queues[name].waiting) > 0)
	k.drive()
}

// advance proposes the head of the queue if the cache shows the name as free.
func (le *fallbackLessor) advance(name int) {
	q := &le.queues[name]
	if q.proposed != nil || len(q.waiting) == 0 || !le.cfg.GraceDone {
		return
	}
	if le.shards[le.n.s.shardOf(leaseNames[name])].machine.Find(leaseNames[name]) != nil {
		return
	}
	le.propose(name)
}

// propose submits the acquire at the head of the queue.
func (le *fallbackLessor) propose(name int) {
	q := &le.queues[name]
	c := q.waiting[0]
	q.waiting = q.waiting[1:]
	q.proposed = c
	epoch := le.cfg.Epoch
	a := c.request
	le.submit(table.Op{
		Kind: table.KindAcquire, Name: leaseNames[name], Session: a.session, Attempt: a.attempt, TTL: a.ttl,
	}, func(res table.Result, err error) {
		q.proposed = nil
		stays := c.request.wait && le.cfg.Epoch == epoch && !slices.Contains(le.withdrawn, c.request.attempt)
		switch {
		case err == nil && (res.Outcome == table.Granted || res.Outcome == table.Repeated):
			le.n.reply(c.request, response{grant: leases.Grant{Token: res.Lease.Token, Waited: c.waited}})
		case stays && (err == nil && res.Outcome == table.Rejected || isGrace(err)):
			c.waited = true
			q.waiting = append([]*pendingAcquire{c}, q.waiting...)
		case err != nil:
			le.n.reply(c.request, response{err: err})
		default:
			le.n.reply(c.request, response{err: errHeld})
		}
		le.advance(name)
		le.updateWaiters(name)
	})
}

// transfer passes the lease to this node's first waiter, or releases it if there is none.
func (le *fallbackLessor) transfer(q *request, op table.Op) {
	waiters := &le.queues[q.name]
	if waiters.proposed != nil || len(waiters.waiting) == 0 {
		op.Kind = table.KindRelease
		le.finish(q, op)
		return
	}

	successor := waiters.waiting[0]
	waiters.waiting = waiters.waiting[1:]
	waiters.proposed = successor
	h := successor.request
	op.Kind = table.KindTransfer
	op.Successor = h.session
	op.Attempt = h.attempt
	op.TTL = h.ttl
	le.submit(op, func(res table.Result, err error) {
		waiters.proposed = nil
		switch {
		case err == nil && res.Outcome == table.Transferred:
			le.n.reply(successor.request, response{grant: leases.Grant{Token: res.Lease.Token, Waited: true}})
		case errors.Is(err, leases.ErrUnknownOutcome):
			le.n.reply(successor.request, response{err: err})
		default:
			waiters.waiting = append([]*pendingAcquire{successor}, waiters.waiting...)
		}
		if isGrace(err) {
			err = nil
		}
		le.n.reply(q, response{err: err})
		le.advance(q.name)
	})
}
