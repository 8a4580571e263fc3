package fallback

import (
	"fmt"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// batch expires overdue leases, applies as many queued ops as fit in one write and returns that
// write. If nothing changed, it responds to the ops whose results are confirmed and returns nil.
func (s *Shard) batch(now clock.Instant) Action {
	if s.decodeErr != nil {
		for _, req := range s.dequeueBefore(s.confirmed) {
			req.reject(s.decodeErr)
		}
		return nil
	}

	n := min(len(s.queue), maxBatch)
	for {
		t, changed := s.apply(s.queue[:n], now)
		if !changed {
			s.respondConfirmed(n)
			return nil
		}
		data := table.EncodeShard(t.Shard())
		switch {
		case len(data) <= arbiter.MaxData || n == 0:
			requests := s.queue[:n:n]
			s.queue = s.queue[n:]
			nonce := s.nonce()
			s.begin(pendingAction{from: s.version, nonce: nonce, requests: requests, table: t})
			return Swap{From: s.version, Write: arbiter.Write{Nonce: nonce, Data: data}}
		case n > 1:
			n /= 2
		default:
			// Only reclaims get here, because grants have a much lower limit.
			s.queue[0].reject(&leases.ExhaustedError{
				Resource: fmt.Sprintf("encoded bytes in shard %d", s.index), Limit: arbiter.MaxData,
			})
			s.queue = s.queue[1:]
			n = min(len(s.queue), 1) // the next op probably does not fit either
		}
	}
}

// respondConfirmed responds to those of the first n requests that arrived before the last read
// started. Their ops must have changed nothing. A read from the grace period does not count once
// the period has ended, because a missing lease may have been reclaimed since (S56).
func (s *Shard) respondConfirmed(n int) {
	if s.rules.On(rules.ReadAfterGrace) && s.confirmed <= s.lastGraceAction {
		return
	}

	var served, left []*request
	for i, req := range s.queue {
		if i < n && req.after < s.confirmed {
			served = append(served, req)
		} else {
			left = append(left, req)
		}
	}

	s.queue = left
	for _, req := range served {
		req.respond()
	}
}

// apply applies the requests to a copy of the cached shard, moved to the current epoch.
func (s *Shard) apply(requests []*request, now clock.Instant) (t *table.Table, changed bool) {
	t = table.OpenShard(s.rules, s.view, s.index, s.shards, uint64(s.version)+1)
	s.expire(t, now)
	for _, req := range requests {
		before := t.Revision()
		req.result, req.err = s.applyOp(t, req.op, now)
		req.changes = t.Revision() != before
	}
	return t, t.Revision() != 0
}

// applyOp applies one op and enforces the grace period, TTL ceiling and quota, which the table does not.
func (s *Shard) applyOp(t *table.Table, op table.Op, now clock.Instant) (table.Result, error) {
	l, held := t.Get(op.Name)
	switch op.Kind {
	case table.KindReclaim:
		return s.reclaim(t, op, now)
	case table.KindAcquire, table.KindDelegate:
		if err := s.checkGrant(t, op, now); err != nil {
			return table.Result{}, err
		}
	case table.KindTransfer:
		// If the successor cannot be granted the lease, only release it (W8, S49).
		blocked := s.rules.On(rules.TransferInGrace) && s.inGrace()
		if blocked || op.TTL > s.cfg.Ceiling || op.CheckQuota(s.shards, t.Costs()) != nil {
			op = table.Op{Kind: table.KindRelease, Name: op.Name, Session: op.Session, Token: op.Token}
		}
	}

	op.Epoch = t.Epoch()
	r := t.Apply(op)
	// A missing lease may still be reclaimed, so its absence is not final.
	if r.Outcome == table.Absent && s.reclaimable(op) &&
		(!held || op.Kind == table.KindWithdraw || l.Token < op.Token) {
		return r, s.graceError(now)
	}
	return r, nil
}

func (s *Shard) inGrace() bool { return s.rules.On(rules.Grace) && !s.cfg.GraceDone }

// checkGrant returns an error if an acquire or a delegation must not reach the table.
func (s *Shard) checkGrant(t *table.Table, op table.Op, now clock.Instant) error {
	l, held := t.Get(op.Name)
	replaces := op.Kind == table.KindDelegate && op.Token != 0
	switch {
	case held && (!replaces || l.Session == op.Session): // the table rejects it or recognizes a retry
	case s.inGrace() && !replaces:
		return s.graceError(now)
	case s.rules.On(rules.ReplaceInGrace) && s.inGrace(): // a replacement is a new grant (D5)
		return s.graceError(now)
	case op.TTL > s.cfg.Ceiling:
		return s.cfg.CeilingError(op.TTL)
	case op.Kind == table.KindAcquire:
		return op.CheckQuota(s.shards, t.Costs())
	}
	return nil
}

// reclaimable reports whether op's lease may still be reclaimed if it is missing.
func (s *Shard) reclaimable(op table.Op) bool {
	return !s.cfg.GraceDone && !s.view.Closed && op.Token.Epoch() < s.cfg.Epoch
}

// reclaim applies a reclaim op. If a successful reclaim is retried after the shard has closed, it
// counts as a renewal so that the holder keeps its lease (S57).
func (s *Shard) reclaim(t *table.Table, op table.Op, now clock.Instant) (table.Result, error) {
	if s.rules.On(rules.ReclaimCeiling) && op.TTL > s.cfg.Ceiling {
		return table.Result{}, s.cfg.CeilingError(op.TTL)
	}
	// Valid leases fit in the shard. Beyond that, a rule could keep others out with the proofs of ended ones.
	if _, held := t.Get(op.Name); !held && t.Fill()[0] > s.shards.Bytes {
		if err := op.CheckQuota(s.shards, t.Costs()); err != nil {
			return table.Result{}, err
		}
	}

	r := t.Apply(op)
	switch {
	case r.Outcome == table.StaleEpoch && op.Epoch > t.Epoch():
		return r, &leases.UnavailableError{
			Reason: fmt.Sprintf("this node is in epoch %d and has not seen epoch %d yet", t.Epoch(), op.Epoch),
		}
	case r.Outcome == table.StaleEpoch:
		return r, s.graceError(now)
	case s.rules.On(rules.ReclaimAgain) && r.Outcome == table.Closed:
		if l, held := t.Get(op.Name); held && l.Token == op.Token && l.Session == op.Session {
			op.Kind, op.Epoch = table.KindRenew, t.Epoch()
			return t.Apply(op), nil
		}
	}
	return r, nil
}

func (s *Shard) graceError(now clock.Instant) error {
	e := &leases.GraceError{Epoch: s.cfg.Epoch}
	if !s.cfg.GraceDone {
		e.Remaining = max(s.cfg.GraceEnd.Sub(now), 0)
	}
	return e
}

// CeilingError returns the error for a TTL above the ceiling.
func (c EpochConfig) CeilingError(ttl time.Duration) error {
	return leases.Invalidf("ttl", ttl.String(),
		"at most %v (the TTL ceiling cannot be raised in fallback mode)", c.Ceiling)
}
