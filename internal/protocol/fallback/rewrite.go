package fallback

import (
	"errors"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// Rewrite makes one read-modify-write change to a shard, which is a register in the arbiter that
// holds part of the lease table. Changes of mode use it to prepare every shard: see NewInstall,
// NewSeal and NewVerify.
//
// It reads the register, computes the change and writes it by compare-and-swap (CAS). If another
// node wrote first, it computes the change again from the new content. After any other failure it
// backs off and starts over with a read, even if the write may have taken effect. That is safe
// because the change is idempotent, and a late duplicate fails its CAS. It retries for as long as it
// is driven.
//
// Like Shard, it is a deterministic state machine without I/O. Until Done is true, its driver calls
// Next, performs the returned action, and reports the result to Loaded or Swapped. It is not safe
// for concurrent use.
type Rewrite struct {
	index      uint32
	epoch      uint32               // a shard in a later one ends the rewrite: the mode has changed again
	nonce      func() arbiter.Nonce // supplies random write IDs and jitter
	failIfLost bool                 // arbiter.ErrDamaged ends the rewrite instead of being retried

	// plan computes the change from the register's content. It is called again for each try. stamp
	// is the version that the write will create.
	plan func(found table.Shard, stamp uint64) shardChange

	// The register as last seen.
	loaded  bool            // found can be the base of a CAS; otherwise a read comes first
	version arbiter.Version // the version of found, and the highest one seen
	found   table.Shard

	inflight bool          // the driver is performing an action
	failures int           // requests that have failed or conflicted
	retryAt  clock.Instant // no action starts before this time
	lastErr  error         // see LastErr

	// The outcome, which is final once done is true.
	done   bool
	result []*leases.Lease // from the last call of plan
	err    error
}

// shardChange is what a Rewrite intends to do with the content that it has found.
type shardChange struct {
	write  bool            // false if the register needs no change, which ends the rewrite
	after  table.Shard     // the content to write
	result []*leases.Lease // what Result returns if this try is the last
}

// Done reports whether the rewrite has finished.
func (r *Rewrite) Done() bool { return r.done }

// Result returns the outcome once Done is true. The error is a *SupersededError, or matches
// leases.ErrExhausted (shard full) or leases.ErrUnavailable (shard unreadable or rolled back).
// Except after NewInstall, it matches arbiter.ErrDamaged if the shard is lost, that is, missing or
// damaged in the arbiter.
func (r *Rewrite) Result() ([]*leases.Lease, error) { return r.result, r.err }

// LastErr returns the error of the last failed arbiter request, or nil.
func (r *Rewrite) LastErr() error { return r.lastErr }

// Next returns the action to perform now, if any, and the latest time to call Next again.
func (r *Rewrite) Next(now clock.Instant) (Action, clock.Instant) {
	if r.done || r.inflight {
		return nil, never
	}
	if now.Before(r.retryAt) {
		return nil, r.retryAt
	}
	if !r.loaded {
		r.inflight = true
		return Load{}, never
	}

	change := r.plan(r.found, uint64(r.version)+1)
	r.result = change.result
	if !change.write {
		r.end(nil)
		return nil, never
	}

	data := table.EncodeShard(change.after)
	if len(data) > arbiter.MaxData {
		r.end(shardFull(r.index))
		return nil, never
	}

	r.inflight = true
	return Swap{From: r.version, Write: arbiter.Write{Nonce: r.nonce(), Data: data}}, never
}

// end finishes the rewrite, successfully if err is nil.
func (r *Rewrite) end(err error) {
	r.done = true
	r.err = err
	if err != nil {
		r.result = nil
	}
}

// Loaded reports the result of a Load.
func (r *Rewrite) Loaded(now clock.Instant, reg arbiter.Register, err error) {
	r.inflight = false
	if err != nil {
		r.failed(now, err)
		return
	}

	r.observe(reg)
}

// Swapped reports the result of a Swap.
func (r *Rewrite) Swapped(now clock.Instant, err error) {
	r.inflight = false
	if err == nil {
		r.end(nil)
		return
	}

	var conflict *arbiter.ConflictError
	if !errors.As(err, &conflict) {
		r.loaded = false // the write may have taken effect
		r.failed(now, err)
		return
	}

	// A conflict returns the current content, so the first retry can follow at once.
	r.failures++
	if r.failures > 1 {
		backoff := conflictBackoff(r.failures - 1)
		r.retryAt = now.Add(jitter(r.nonce(), backoff))
	}
	r.observe(conflict.Found)
}

// failed schedules a retry after a failed request, or ends the rewrite if the shard is lost.
func (r *Rewrite) failed(now clock.Instant, err error) {
	if r.failIfLost && errors.Is(err, arbiter.ErrDamaged) {
		r.end(err)
		return
	}

	r.lastErr = err
	r.failures++
	backoff := failureBackoff(r.failures)
	r.retryAt = now.Add(halfJitter(r.nonce(), backoff))
}

// observe takes the register that a read or a conflicting write returned. It ends the rewrite if
// that register must not be changed.
func (r *Rewrite) observe(reg arbiter.Register) {
	if reg.Version < r.version { // versions only grow, unless the store has lost writes
		r.end(unavailable(r.index, rolledBack(r.index, r.version, reg)))
		return
	}

	found, err := table.DecodeShard(reg.Data)
	if err != nil {
		r.end(unavailable(r.index, unreadable(reg.Version, err)))
		return
	}
	if found.Epoch > r.epoch {
		r.end(&SupersededError{Shard: r.index, Epoch: r.epoch, Found: found.Epoch})
		return
	}

	r.loaded = true
	r.version = reg.Version
	r.found = found
}
