package fallback

import (
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/retry"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// Rewrite makes one read-modify-write change to a shard, retrying for as long as it is driven. Like
// Shard, it is a deterministic state machine. After a write with an unknown outcome it reads the
// shard again. This is safe because the change is idempotent and a late duplicate fails its CAS.
type Rewrite struct {
	index, epoch uint32
	nonce        func() arbiter.Nonce
	failIfLost   bool // arbiter.ErrDamaged ends the rewrite
	// change returns the new shard, whether it needs writing, and the result. stamp is the version
	// that the write will create.
	change func(found table.Shard, stamp uint64) (after table.Shard, write bool, result []*leases.Lease)

	inflight bool
	loaded   bool // version and found are valid
	// newest is the highest version seen.
	version, newest arbiter.Version
	found           table.Shard
	failures        int // consecutive
	retryAt         clock.Instant
	lastErr         error
	done            bool
	result          []*leases.Lease // from the last call of change
	err             error
}

// Done reports whether the rewrite has finished.
func (r *Rewrite) Done() bool { return r.done }

// Result returns the outcome once Done is true. The error is a *SupersededError, or matches
// leases.ErrExhausted (shard full) or leases.ErrUnavailable (shard unreadable or rolled back). Except
// in an install, it matches arbiter.ErrDamaged if the shard is lost.
func (r *Rewrite) Result() ([]*leases.Lease, error) { return r.result, r.err }

// LastErr returns the error of the last failed arbiter request, or nil.
func (r *Rewrite) LastErr() error { return r.lastErr }

// Next returns the action to perform now, if any, and the latest time to call Next again.
func (r *Rewrite) Next(now clock.Instant) (Action, clock.Instant) {
	switch {
	case r.done || r.inflight:
		return nil, never
	case now.Before(r.retryAt):
		return nil, r.retryAt
	case !r.loaded:
		r.inflight = true
		return Load{}, never
	}

	after, write, result := r.change(r.found, uint64(r.version)+1)
	r.result = result
	if !write {
		r.end(nil)
		return nil, never
	}

	data := table.EncodeShard(after)
	if len(data) > arbiter.MaxData {
		r.end(&leases.ExhaustedError{
			Resource: fmt.Sprintf("encoded bytes in shard %d", r.index), Limit: arbiter.MaxData,
		})
		return nil, never
	}

	r.inflight = true
	return Swap{From: r.version, Write: arbiter.Write{Nonce: r.nonce(), Data: data}}, never
}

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
		r.fail(now, err)
		return
	}
	r.observe(reg)
}

// Swapped reports the result of a Swap.
func (r *Rewrite) Swapped(now clock.Instant, err error) {
	r.inflight = false
	var conflict *arbiter.ConflictError
	switch {
	case err == nil:
		r.end(nil)
	case errors.As(err, &conflict):
		r.failures++
		if r.failures > 1 {
			r.retryAt = now.Add(jitter(r.nonce(), conflictBackoff(r.failures-1)))
		}
		r.observe(conflict.Found)
	default:
		r.loaded = false
		r.fail(now, err)
	}
}

func (r *Rewrite) fail(now clock.Instant, err error) {
	if r.failIfLost && errors.Is(err, arbiter.ErrDamaged) {
		r.end(err)
		return
	}
	r.lastErr = err
	r.failures++
	d := failureBackoff(r.failures)
	r.retryAt = now.Add(d/2 + jitter(r.nonce(), d/2))
}

// observe processes the register returned by a read or failed CAS.
func (r *Rewrite) observe(reg arbiter.Register) {
	if reg.Version < r.newest {
		r.end(unavailable(r.index, rolledBack(r.index, r.newest, reg)))
		return
	}

	found, err := table.DecodeShard(reg.Data)
	switch {
	case err != nil:
		r.end(unavailable(r.index, unreadable(reg.Version, err)))
	case found.Epoch > r.epoch:
		r.end(&SupersededError{Shard: r.index, Epoch: r.epoch, Found: found.Epoch})
	default:
		r.loaded = true
		r.version = reg.Version
		r.newest = reg.Version
		r.found = found
	}
}

// conflictBackoff is shorter than failureBackoff because a conflict shows that the arbiter is up.
func conflictBackoff(n int) time.Duration {
	return retry.Exponential(n-1, 10*time.Millisecond, 320*time.Millisecond)
}

func failureBackoff(n int) time.Duration {
	return retry.Exponential(n-1, 100*time.Millisecond, 2*time.Second)
}

// rolledBack returns the error for a shard whose version decreased. Its tokens could repeat.
func rolledBack(shard uint32, seen arbiter.Version, reg arbiter.Register) error {
	return arbiter.RolledBack(fmt.Sprintf("of shard %d", shard), seen, reg.Version)
}

func unreadable(v arbiter.Version, err error) error {
	return fmt.Errorf("cannot decode register version %d: %w", v, err)
}
