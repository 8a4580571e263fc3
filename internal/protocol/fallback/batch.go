package fallback

import (
	"fmt"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// This file turns a Shard's queued ops into one write of its register. It applies them to a copy of
// the cached shard, and adds the checks that the lease table itself does not make: the limit on
// TTLs (the ceiling), quotas and the grace period.
//
// The grace period follows a takeover from Raft. Valid leases may then be missing from the shard
// until their holders reclaim them, so no lease is granted, and a missing one does not count as
// ended. A shard that accepts no more reclaims is called closed. The end of the period (GraceDone)
// applies to the whole cluster, while each shard closes separately: with its first new grant, or
// earlier if all of Raft's leases have been copied into it.
//
// An op that changes nothing needs no write, but its result may come from a stale cache. So it
// waits for a read that starts after its arrival. To tell which do, the Shard numbers its reads and
// writes, called actions. confirmedBy is the number of the last one that showed the cache to be
// current.

// batch expires overdue leases, applies as many queued ops as fit in one write, and starts and
// returns that write. If nothing changed, it responds to the ops whose results are confirmed and
// returns nil.
func (s *Shard) batch(now clock.Instant) Action {
	// Nothing can be applied to an unreadable register. Later ops wait for another read.
	if s.decodeErr != nil {
		for _, req := range s.dequeueBefore(s.confirmedBy) {
			req.reject(s.decodeErr)
		}
		return nil
	}

	// Halve the batch until the result fits in the register.
	count := min(len(s.queue), maxBatch)
	for {
		t, changed := s.apply(s.queue[:count], now)
		if !changed {
			s.respondConfirmed(count)
			return nil
		}

		data := table.EncodeShard(t.Shard())
		onlyExpiries := count == 0
		if len(data) <= arbiter.MaxData || onlyExpiries {
			return s.swap(count, t, data)
		}
		if count > 1 {
			count /= 2
			continue
		}

		// The first op does not fit even alone. It is a reclaim, because grants have a much lower
		// limit. The next op probably does not fit either, so try that alone too.
		s.queue[0].reject(shardFull(s.index))
		s.queue = s.queue[1:]
		count = min(len(s.queue), 1)
	}
}

// swap starts the write of the first count queued ops. t is the resulting table, encoded in data.
func (s *Shard) swap(count int, t *table.Table, data []byte) Action {
	requests := s.queue[:count:count] // an append must not overwrite the rest of the queue
	s.queue = s.queue[count:]

	nonce := s.nonce()
	s.begin(pendingAction{from: s.version, nonce: nonce, requests: requests, table: t})
	return Swap{From: s.version, Write: arbiter.Write{Nonce: nonce, Data: data}}
}

// respondConfirmed responds to those of the first count ops that arrived before the last read
// started. The ops must have changed nothing.
func (s *Shard) respondConfirmed(count int) {
	// A read from the grace period counts while the period lasts, but not once it has ended,
	// because a lease that was missing may have been reclaimed since (S56). The ops then wait for
	// another read. (rules.On is always true outside tests.)
	if s.rules.On(rules.ReadAfterGrace) && s.confirmedTooEarly() {
		return
	}

	var confirmed, left []*request
	for i, req := range s.queue {
		if i < count && req.arrivedBefore(s.confirmedBy) {
			confirmed = append(confirmed, req)
		} else {
			left = append(left, req)
		}
	}

	s.queue = left
	for _, req := range confirmed {
		req.respond()
	}
}

// apply applies expiries and then the requests to a copy of the cached shard. It stores the
// tentative outcome in each request.
func (s *Shard) apply(requests []*request, now clock.Instant) (t *table.Table, changed bool) {
	stamp := uint64(s.version) + 1 // the version that the write will create
	t = table.OpenShard(s.rules, s.view, s.index, s.shards, stamp)
	s.expire(t, now)

	for _, req := range requests {
		before := t.Revision()
		req.result, req.err = s.applyOp(t, req.op, now)
		req.changes = t.Revision() != before
	}
	return t, t.Revision() != 0
}

// applyOp applies one op, and enforces the grace period, the TTL ceiling and the op's quota.
func (s *Shard) applyOp(t *table.Table, op table.Op, now clock.Instant) (table.Result, error) {
	current, held := t.Get(op.Name)

	switch op.Kind {
	case table.KindReclaim:
		return s.reclaim(t, op, now)
	case table.KindAcquire, table.KindDelegate:
		if err := s.checkGrant(t, op, now); err != nil {
			return table.Result{}, err
		}
	case table.KindTransfer:
		// A transfer releases a lease and grants its name to a chosen waiter, the successor. If
		// that grant is not allowed, only release the lease (W8, S49).
		if !s.mayGrantSuccessor(t, op) {
			op = table.Op{Kind: table.KindRelease, Name: op.Name, Session: op.Session, Token: op.Token}
		}
	}

	op.Epoch = t.Epoch()
	result := t.Apply(op)
	if result.Outcome != table.Absent || !s.reclaimable(op) {
		return result, nil
	}

	// The op's lease is missing, but that is not final if a reclaim could still restore it. A
	// reclaim needs a free name, or replaces a lease with a lower token. A withdrawal, which
	// cancels an acquire whose outcome the client never learned, names only that acquire, so there
	// is no token to compare.
	mayBeRestored := !held || op.Kind == table.KindWithdraw || current.Token < op.Token
	if mayBeRestored {
		return result, s.graceError(now)
	}
	return result, nil
}

// inGrace reports whether the grace period forbids new grants.
func (s *Shard) inGrace() bool { return s.rules.On(rules.Grace) && !s.cfg.GraceDone }

// mayGrantSuccessor reports whether a transfer may grant the lease to its next holder.
func (s *Shard) mayGrantSuccessor(t *table.Table, op table.Op) bool {
	if s.rules.On(rules.TransferInGrace) && s.inGrace() {
		return false
	}
	if op.TTL > s.cfg.Ceiling {
		return false
	}
	return op.CheckQuota(s.shards, t.Costs()) == nil
}

// checkGrant returns an error if an acquire or a delegation must not reach the table. A delegation
// is the lease that a member takes on a domain of names, such as "@jobs", in order to serve them
// itself. If its op has a token, it is a replacement: it ends the delegation with that token and
// grants a new one in the same step, which moves the domain to another member.
func (s *Shard) checkGrant(t *table.Table, op table.Op, now clock.Instant) error {
	replaces := op.Kind == table.KindDelegate && op.Token != 0

	// If the name is held, the table rejects the op or recognizes a retry, and grants nothing new.
	// Such an op needs no check, and a retry must get its lease even if a new grant would fail. The
	// exception is a replacement of another session's delegation, which does grant. The table never
	// lets a session replace its own.
	if current, held := t.Get(op.Name); held {
		if !replaces || current.Session == op.Session {
			return nil
		}
	}

	// In the grace period, a name that looks free may still have a holder. A replacement must wait
	// too, because like any grant it would close the shard to reclaims (D5). So newGrant is always
	// true outside tests.
	newGrant := !replaces || s.rules.On(rules.ReplaceInGrace)
	if newGrant && s.inGrace() {
		return s.graceError(now)
	}

	if op.TTL > s.cfg.Ceiling {
		return s.cfg.CeilingError(op.TTL)
	}
	if op.Kind == table.KindAcquire {
		return op.CheckQuota(s.shards, t.Costs())
	}
	return nil
}

// reclaimable reports whether op's lease may still be reclaimed if it is missing. That needs a
// grace period in progress, a shard that is not closed, and a token from before this epoch.
func (s *Shard) reclaimable(op table.Op) bool {
	return !s.cfg.GraceDone && !s.view.Closed && op.Token.Epoch() < s.cfg.Epoch
}

// reclaim applies a reclaim op.
func (s *Shard) reclaim(t *table.Table, op table.Op, now clock.Instant) (table.Result, error) {
	if s.rules.On(rules.ReclaimCeiling) && op.TTL > s.cfg.Ceiling {
		return table.Result{}, s.cfg.CeilingError(op.TTL)
	}

	// All valid leases fit in the shard, so reclaims normally ignore quotas. If it is overfull, a
	// client may be reclaiming ended leases, which is possible because the signed proof of a grant
	// outlives its lease. That must not keep others out. s.shards.Bytes is the limit for grants,
	// and is well below the register's size, arbiter.MaxData.
	if _, held := t.Get(op.Name); !held && t.Fill()[0] > s.shards.Bytes {
		if err := op.CheckQuota(s.shards, t.Costs()); err != nil {
			return table.Result{}, err
		}
	}

	result := t.Apply(op)

	// Either this node or the client has missed an epoch. The grace error tells the client the
	// current one.
	if result.Outcome == table.StaleEpoch {
		if op.Epoch > t.Epoch() {
			reason := fmt.Sprintf("this node is in epoch %d and has not seen epoch %d yet", t.Epoch(), op.Epoch)
			return result, &leases.UnavailableError{Reason: reason}
		}
		return result, s.graceError(now)
	}

	// If a successful reclaim is retried after the shard has closed, it counts as a renewal, so
	// that the holder keeps its lease (S57).
	if s.rules.On(rules.ReclaimAgain) && result.Outcome == table.Closed {
		current, held := t.Get(op.Name)
		if held && current.Token == op.Token && current.Session == op.Session {
			op.Kind = table.KindRenew
			op.Epoch = t.Epoch()
			return t.Apply(op), nil
		}
	}
	return result, nil
}

// graceError returns the error that tells a holder to reclaim its lease, and an acquirer to wait.
func (s *Shard) graceError(now clock.Instant) error {
	err := &leases.GraceError{Epoch: s.cfg.Epoch}
	if !s.cfg.GraceDone {
		err.Remaining = max(s.cfg.GraceEnd.Sub(now), 0)
	}
	return err
}
