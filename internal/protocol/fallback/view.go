package fallback

import (
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// This file maintains a Shard's view, which is its cached copy of the leases, and expires them.
//
// Any node may renew a lease, and the nodes' clocks cannot be compared, so the register holds no
// deadlines. Instead each lease has a stamp: the register version of its last grant, renewal or
// reclaim. A node expires a lease once it has itself seen the same stamp for a whole TTL. Its timer
// thus starts after the holder's, so it can only be late. See "Expiry by observation" in
// docs/design/protocol.md.
//
// For example, a holder renews a 10 s lease through another node at 0 s. This node reads the new
// stamp at 3 s. Unless the stamp changes again, it expires the lease at 13 s, plus a margin for
// drift.
//
// At the start of fallback mode, an install may copy the leases that Raft granted into the shard
// (see install.go). Those have installedStamp until their first renewal.

// observation records when this node first saw a lease's current stamp.
type observation struct {
	lease   *leases.Lease
	first   clock.Instant // when the TTL starts: normally the end of the first action that showed the stamp
	renewed bool          // this node has seen an earlier stamp, so the next renewal may wait (see routine)

	// remoteGrant is when this node first saw the lease, if another node granted it in this epoch.
	// Such a lease may soon be released there, which only a poll can show (see waiterPoll). It is 0
	// for other leases, which are old or will probably be released through this node.
	remoteGrant clock.Instant
}

// expiry returns when the stamp will have been unchanged for the TTL plus clock drift.
func (o observation) expiry() clock.Instant { return o.first.Add(leases.AddDrift(o.lease.TTL)) }

// setView replaces the cached view, and returns what has happened to the leases in the old one.
// written is the table that this node wrote, or nil after a read.
func (s *Shard) setView(now clock.Instant, view table.Shard, written *table.Table) []Event {
	known := make(map[string]observation, len(view.Leases))
	for _, lease := range view.Leases {
		known[lease.Name] = s.observeLease(lease, now, written != nil)
	}

	var events []Event
	for _, old := range s.view.Leases {
		next := known[old.Name].lease
		switch {
		case next == nil || next.Token != old.Token:
			events = append(events, Gone{Lease: old, Reason: endReason(written, old), Next: next})
		case next.Broken && !old.Broken:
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

// observeLease returns the observation of a lease that this node has just read or written. It
// compares the lease with the old view.
func (s *Shard) observeLease(lease *leases.Lease, now clock.Instant, written bool) observation {
	seen := observation{lease: lease, first: now}
	previous, cached := s.known[lease.Name]

	if cached && previous.lease.Token == lease.Token {
		seen.remoteGrant = previous.remoteGrant

		// Stamps never repeat, so an equal one proves that there was no renewal in between (S15).
		// The timer then keeps running, and a new stamp restarts it. (rules.On is always true
		// outside tests.)
		if s.rules.On(rules.Observation) && previous.lease.Stamp != lease.Stamp {
			seen.renewed = true
		} else {
			seen.first = previous.first
			seen.renewed = previous.renewed
		}
		return seen
	}

	// The lease is new to this node.
	if !written && lease.Token.Epoch() >= s.cfg.Epoch {
		seen.remoteGrant = now
	}

	// Backdate the timer of an installed lease to servedFrom, the time at which this node began to
	// serve the epoch (started says that it is set). That is safe because Raft last renewed the
	// lease before the epoch began, and a renewal since then would have replaced installedStamp. If
	// the cache had another lease of that name, the timer starts now, which is later and so always
	// safe.
	if !cached && lease.Stamp == installedStamp && s.started {
		seen.first = s.servedFrom
	}
	return seen
}

// noteAwaitedGrant is called for a name that has waiters. It keeps awaitedGrant at the latest
// remoteGrant of such names, because the shard is polled faster while that is recent.
func (s *Shard) noteAwaitedGrant(name string) {
	s.awaitedGrant = max(s.awaitedGrant, s.known[name].remoteGrant)
}

// endReason returns why a lease ended. The register does not store that, so it is known only if
// this node ended the lease in the table that it has written.
func endReason(written *table.Table, lease *leases.Lease) leases.EndReason {
	if written == nil {
		return leases.ReasonUnknown
	}

	ended, _ := written.Ended(lease.Name, lease.Token)
	return ended.Reason
}

func (s *Shard) updateNextExpiry() {
	s.nextExpiry = never
	for _, seen := range s.known {
		s.nextExpiry = min(s.nextExpiry, seen.expiry())
	}
}

// expire removes overdue leases from t, which is about to be written. No final read is needed: the
// compare-and-swap starts after now and succeeds only if the stamps are still unchanged. As in Raft
// mode, expiry precedes the other ops in the batch, so a lease is never renewed after its deadline.
func (s *Shard) expire(t *table.Table, now clock.Instant) {
	if now.Before(s.nextExpiry) {
		return
	}

	for _, l := range s.view.Leases {
		if now.Before(s.known[l.Name].expiry()) {
			continue
		}
		t.Apply(table.Op{Kind: table.KindExpire, Epoch: t.Epoch(), Name: l.Name, Token: l.Token, Stamp: l.Stamp})
	}
}

// HasUnrenewed reports whether the shard may hold a lease that has been neither renewed nor expired
// since it was installed, and whose TTL is at most maxTTL. The return to Raft waits for such
// leases, because it gives every lease a full TTL again, even if its holder is dead (V35). The
// answer comes from the cache, which polls refresh for as long as it is true.
func (s *Shard) HasUnrenewed(maxTTL time.Duration) bool {
	if s.mayMissInstall() {
		return true
	}

	return slices.ContainsFunc(s.view.Leases, func(l *leases.Lease) bool {
		return l.Stamp == installedStamp && l.TTL <= maxTTL
	})
}

// mayMissInstall reports whether an install may have added leases since the cache was last
// confirmed. Two things rule that out. An install leaves a closed shard alone, which is one that
// accepts no more leases from earlier epochs. And nodes stop installing when the grace period, the
// wait for those leases, ends.
func (s *Shard) mayMissInstall() bool { return s.confirmedTooEarly() && !s.view.Closed }

// confirmedTooEarly reports whether the last read or write that confirmed the cache started too
// early to count. Both fields are numbers of such actions, which increase in the order that they
// start. During the grace period, only an action from before this epoch is too early. Once this
// node knows that the period has ended, so is any that started before it knew.
func (s *Shard) confirmedTooEarly() bool { return s.confirmedBy <= s.lastGraceAction }

// Fill returns the size in bytes of the cached leases.
func (s *Shard) Fill() uint32 {
	// The table is only measured, so neither its rules nor the stamp for new writes matter.
	const unusedStamp = 0
	t := table.OpenShard(rules.Set{}, s.view, s.index, s.shards, unusedStamp)
	return t.Fill()[0] // one element per shard, and t has only this one
}
