// Package fallback stores leases in the arbiter while the cluster is in fallback mode, that is,
// while Raft does not serve them. The arbiter is a set of linearizable registers outside the
// cluster. The lease table is split by name into shards, each in one register. Any node may read a
// shard, apply a batch of ops (commands to the lease table) and write it back by compare-and-swap
// (CAS).
//
// Every change of mode starts a new epoch. After a takeover, which is an unplanned change to
// fallback mode, the shards lack the leases that Raft granted. A grace period follows in which no
// lease is granted. Holders restore their leases by reclaiming them, or an install copies them from
// the Raft logs. A failback, the return to Raft, seals the shards and imports their leases.
//
// The package has three parts:
//
//   - Shard serves the ops of one shard, and Rewrite installs or seals one. They are deterministic
//     state machines without I/O, and make all the decisions that affect safety.
//   - Replicator, InstallAll and SealAll drive those machines against a store.
//   - The rest keeps the arbiter from being overloaded, which would end leases. It watches the
//     latency (load.go), limits requests (flow.go, slot.go) and gives each shard one regular writer
//     (route.go).
//
// Labels such as (V19) refer to docs/design/protocol.md and protocol-rationale.md.
package fallback

import (
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// EpochConfig is what a node needs to serve the shards. It comes from the root register, which
// records the cluster's epoch and mode.
type EpochConfig struct {
	Epoch     uint32 // current fallback epoch; 0 means not serving
	RaftEpoch uint32 // last epoch in Raft mode
	GraceDone bool   // the grace period has ended, so new leases can be granted

	// GraceEnd is the latest end of the grace period on this node's clock. It is informational.
	GraceEnd clock.Instant

	// Ceiling is the longest TTL that can be granted or reclaimed.
	Ceiling time.Duration
}

// CeilingError returns the error for a TTL above the ceiling.
func (c EpochConfig) CeilingError(ttl time.Duration) error {
	return leases.Invalidf("ttl", ttl.String(),
		"at most %v (the TTL ceiling cannot be raised in fallback mode)", c.Ceiling)
}

// Action is a Load or Swap that a Shard or Rewrite asks its driver to perform. The driver reports
// the result to Loaded or Swapped. Each machine has at most one action in flight.
type Action interface{ action() }

// Load reads the register.
type Load struct{}

// Swap writes the register if it is still at version From. The driver sets Write.By.
type Swap struct {
	From  arbiter.Version
	Write arbiter.Write
}

func (Load) action() {}
func (Swap) action() {}

// Event is an observed change to a lease: Gone or Broken.
type Event interface{ event() }

// Gone reports that a lease has ended.
type Gone struct {
	Lease  *leases.Lease
	Reason leases.EndReason // ReasonUnknown if another node ended it
	Next   *leases.Lease    // the name's new lease; nil if the name is free
}

// Broken reports that an operator broke a lease. It is still held but cannot be renewed.
type Broken struct{ Lease *leases.Lease }

func (Gone) event()   {}
func (Broken) event() {}

// SupersededError means that a shard has moved to a later epoch. It matches leases.ErrUnavailable.
type SupersededError struct {
	Shard uint32 // the shard's index
	Epoch uint32 // the epoch that this node expected
	Found uint32 // the later one
}

func (e *SupersededError) Error() string {
	return fmt.Sprintf("epoch %d has ended: shard %d is at epoch %d", e.Epoch, e.Shard, e.Found)
}

// Is matches leases.ErrUnavailable.
func (e *SupersededError) Is(target error) bool { return target == leases.ErrUnavailable }

// unavailable wraps a failure that is known to have changed nothing.
func unavailable(shard uint32, err error) error {
	return errs.Errorf(errors.Join(leases.ErrUnavailable, err), "shard %d: %v", shard, err)
}

// rolledBack returns the error for a shard whose version decreased. Its tokens could repeat.
func rolledBack(shard uint32, seen arbiter.Version, reg arbiter.Register) error {
	return arbiter.RolledBack(fmt.Sprintf("of shard %d", shard), seen, reg.Version)
}

// unreadable returns the error for a register whose content cannot be decoded.
func unreadable(version arbiter.Version, err error) error {
	return fmt.Errorf("cannot decode register version %d: %w", version, err)
}

// shardFull returns the error for a change whose result does not fit in a register.
func shardFull(shard uint32) error {
	return &leases.ExhaustedError{Resource: fmt.Sprintf("encoded bytes in shard %d", shard), Limit: arbiter.MaxData}
}
