package fallback

import (
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// observation records when this node first saw a lease's current stamp.
type observation struct {
	lease   *leases.Lease
	first   clock.Instant // end of the first action that returned the stamp
	renewed bool          // this node has seen the lease with an earlier stamp

	// remoteGrant is when this node first saw the lease, if another node granted it in this epoch. Otherwise it
	// is 0, because the lease is old or will probably be released here.
	remoteGrant clock.Instant
}

// setView replaces the cached view and returns events for the leases in the old one. t is the table
// that this node wrote, or nil after a read.
func (s *Shard) setView(now clock.Instant, view table.Shard, t *table.Table) []Event {
	written := t != nil
	known := make(map[string]observation, len(view.Leases))
	for _, l := range view.Leases {
		seen := observation{lease: l, first: now, remoteGrant: s.remoteGrant(l, now, written)}
		if was, ok := s.known[l.Name]; ok && s.unchanged(was.lease, l) {
			seen.first = was.first
			seen.renewed = was.renewed
		} else if ok {
			seen.renewed = was.lease.Token == l.Token
		} else if l.Stamp == installedStamp && s.started {
			seen.first = s.servedFrom // its last renewal preceded the epoch
		}
		known[l.Name] = seen
	}

	var events []Event
	for _, l := range s.view.Leases {
		switch next := known[l.Name].lease; {
		case next == nil || next.Token != l.Token:
			events = append(events, Gone{Lease: l, Reason: endReason(t, l), Next: next})
		case next.Broken && !l.Broken:
			events = append(events, Broken{next})
		}
	}

	s.view = view
	s.known = known
	s.updateNextExpiry()
	for name := range s.awaited {
		s.noteAwaitedGrant(name)
	}
	return events
}

// remoteGrant returns observation.remoteGrant for a lease that this node has just read or written.
func (s *Shard) remoteGrant(l *leases.Lease, now clock.Instant, written bool) clock.Instant {
	if was, ok := s.known[l.Name]; ok && was.lease.Token == l.Token {
		return was.remoteGrant
	}
	if written || l.Token.Epoch() < s.cfg.Epoch {
		return 0
	}
	return now
}

// noteAwaitedGrant updates awaitedGrant for a name that has waiters.
func (s *Shard) noteAwaitedGrant(name string) {
	s.awaitedGrant = max(s.awaitedGrant, s.known[name].remoteGrant)
}

// unchanged reports whether l is the same lease as was, with no renewal or reclaim in between.
func (s *Shard) unchanged(was, l *leases.Lease) bool {
	renewed := s.rules.On(rules.Observation) && was.Stamp != l.Stamp // stamps never repeat (S15)
	return was.Token == l.Token && !renewed
}

// endReason returns why l ended. The reason is known only if this node ended it.
func endReason(t *table.Table, l *leases.Lease) leases.EndReason {
	if t == nil {
		return leases.ReasonUnknown
	}
	e, _ := t.Ended(l.Name, l.Token)
	return e.Reason
}

func (s *Shard) updateNextExpiry() {
	s.nextExpiry = never
	for _, seen := range s.known {
		s.nextExpiry = min(s.nextExpiry, seen.expiry())
	}
}

// expiry returns when the stamp will have been unchanged for the TTL plus clock drift.
func (o observation) expiry() clock.Instant { return o.first.Add(leases.AddDrift(o.lease.TTL)) }

// expire removes overdue leases from t. No final read is needed: the CAS starts after now and
// succeeds only if the stamps are still unchanged. As in Raft mode, expiry precedes the other ops
// in the batch, so a lease is never renewed after its deadline.
func (s *Shard) expire(t *table.Table, now clock.Instant) {
	if now.Before(s.nextExpiry) {
		return
	}
	for _, l := range s.view.Leases {
		if !now.Before(s.known[l.Name].expiry()) {
			t.Apply(table.Op{Kind: table.KindExpire, Epoch: t.Epoch(), Name: l.Name, Token: l.Token, Stamp: l.Stamp})
		}
	}
}

// HasUnrenewed reports whether the shard may hold a lease that has been neither renewed nor expired since it was
// installed, and whose TTL is at most maxTTL. It uses the cache, which polls refresh while the result is true.
func (s *Shard) HasUnrenewed(maxTTL time.Duration) bool {
	if s.mayMissInstall() {
		return true
	}
	return slices.ContainsFunc(s.view.Leases, func(l *leases.Lease) bool {
		return l.Stamp == installedStamp && l.TTL <= maxTTL
	})
}

// mayMissInstall reports whether an install may have added leases since the cache was last confirmed.
func (s *Shard) mayMissInstall() bool { return s.confirmed <= s.lastGraceAction && !s.view.Closed }

// Fill returns the size in bytes of the cached leases.
func (s *Shard) Fill() uint32 {
	return table.OpenShard(rules.Set{}, s.view, s.index, s.shards, 0).Fill()[0]
}
