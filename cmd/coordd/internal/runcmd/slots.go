package runcmd

import (
	"context"
	"fmt"
	"path"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
)

// With --slots, the job's name is that of a semaphore, and each term holds one of its leases. See
// client.Client.AcquireSlot.

// validateSlots checks --slots, and rejects the flags that need the same lease in every run.
func (o *runOptions) validateSlots(given func(flag string) bool) error {
	switch {
	case !given("slots"):
		return nil
	case o.slots < 1 || o.slots > client.MaxSlots:
		return cli.Usagef("invalid --slots %d: want from 1 to %d", o.slots, client.MaxSlots)
	case given("once") || given("schedule"):
		return cli.Usagef("with --slots, a key could run once in each slot; remove --once and --schedule")
	case o.dir.path != "":
		return cli.Usagef("with --slots, a directory could mix the state of several slots; remove --checkpoint-dir")
	}
	return nil
}

// hasSlots reports whether the job runs under a slot instead of the lease with its own name.
func (o *runOptions) hasSlots() bool { return o.slots > 0 }

// acquireLease queues for the job's lease, or for any of its slots.
func (j *job) acquireLease(ctx context.Context, c *client.Client, opts []client.LeaseOption) (*client.Lease, error) {
	if !j.hasSlots() {
		return c.Acquire(ctx, j.name, opts...)
	}

	lease, _, err := c.AcquireSlot(ctx, j.name, j.slots, opts...)
	return lease, err
}

// tryAcquireLease is acquireLease without queuing.
func (j *job) tryAcquireLease(ctx context.Context, c *client.Client) (*client.Lease, error) {
	if !j.hasSlots() {
		return c.TryAcquire(ctx, j.name, j.leaseOptions()...)
	}

	lease, _, err := c.TryAcquireSlot(ctx, j.name, j.slots, j.leaseOptions()...)
	return lease, err
}

// wanted describes what the job acquires, for messages.
func (j *job) wanted() string {
	if j.hasSlots() {
		return fmt.Sprintf("a slot of %q", j.name)
	}
	return fmt.Sprintf("lease %q", j.name)
}

// slotEnv returns the variable with the number of the slot, which ends the name of its lease.
func (j *job) slotEnv(lease *client.Lease) []string {
	if !j.hasSlots() {
		return nil
	}
	return []string{"COORDD_SLOT=" + path.Base(lease.Name())}
}
