// Package fallback stores leases in the arbiter while the cluster is in fallback mode. The lease
// table is split into shards, each in one linearizable register. A node reads a shard, applies a
// batch of ops and writes it back by compare-and-swap.
//
// Shard and Rewrite are deterministic state machines without I/O. Replicator, SealAll and
// InstallAll drive them against a store.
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

// EpochConfig is the part of the root register that a node needs to serve the shards.
type EpochConfig struct {
	Epoch     uint32 // current fallback epoch; 0 means not serving
	RaftEpoch uint32 // last epoch in Raft mode
	GraceDone bool   // the grace period has ended, so new leases can be granted
	// GraceEnd is the latest end of the grace period on this node's clock. It is informational.
	GraceEnd clock.Instant
	// Ceiling is the longest TTL that can be granted or reclaimed.
	Ceiling time.Duration
}

// Action is a Load or Swap for the driver to perform. The driver reports the result to Loaded or
// Swapped. At most one action is in flight.
type Action interface{ action() }

// Load reads the register.
type Load struct{}

// Swap writes the register. The driver sets Write.By.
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
	Shard, Epoch uint32 // Epoch is the one that this node expected
	Found        uint32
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
