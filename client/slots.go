package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"

	"github.com/coordd/coordd/internal/retry"
	"github.com/coordd/coordd/leases"
)

// A semaphore is a group of ordinary leases, its slots, so the cluster knows nothing about it.
//
// A caller first asks for one slot at a time without queuing, because asking for all at once would
// take every free one. Only if all are held does it join all of their queues. Waiters then have the
// same order in each queue, so the oldest gets the next slot, and a newcomer cannot overtake it. If
// several slots become free at the same moment, that waiter may be granted more than one. It releases
// the others at once.

// MaxSlots is the maximum number of slots of a semaphore. A caller may send a request for each.
const MaxSlots = 64

// AcquireSlot lets up to n holders work at the same time. It blocks until it holds one of the leases
// "name/0" to "name/<n-1>", and returns that lease and its number. n is from 1 to [MaxSlots].
//
// It takes the lowest free slot. If all are held, it queues for each of them, and callers are served
// in FIFO order. Options and errors are those of [Client.Acquire], and [OnQueued] reports the position
// for slot 0.
//
// Each slot has its own fencing tokens and checkpoints, so the scope of a guard is [Lease.Name]. The
// cluster does not store n. If callers disagree about it, the greatest value limits the holders.
func (c *Client) AcquireSlot(ctx context.Context, name string, n int, opts ...LeaseOption) (*Lease, int, error) {
	o := leaseOptions{}.with(opts)

	// A limit is waited out here. In the queues, its end would grant every free slot to this caller.
	for tries := 1; ; tries++ {
		l, slot, err := c.TryAcquireSlot(ctx, name, n, opts...)
		if errors.Is(err, leases.ErrHeld) {
			return c.queueForSlots(ctx, name, n, opts)
		}
		if !atLimit(err) {
			return l, slot, err
		}

		if tries == 1 {
			c.reportLimit(name, err, o.onLimit)
		}

		delay := backoff(tries, backoffCap)
		if leases.IsClientLimit(err) {
			delay = retry.Refused(tries-1, timeLeft(ctx))
		}

		c.pause(ctx, delay)
		if ctx.Err() != nil {
			return nil, 0, canceledError(ctx, fmt.Sprintf("acquire a slot of %q", name), err)
		}
	}
}

// TryAcquireSlot is like AcquireSlot, but does not queue. If it finds every slot held, the error wraps
// the [*leases.HeldError] of the last one. Other errors are those of [Client.TryAcquire].
func (c *Client) TryAcquireSlot(ctx context.Context, name string, n int, opts ...LeaseOption) (*Lease, int, error) {
	if err := validateSlots(name, n); err != nil {
		return nil, 0, err
	}

	var held error
	for slot := range n {
		l, err := c.TryAcquire(ctx, slotName(name, slot), opts...)
		if err == nil {
			return l, slot, nil
		}
		if !errors.Is(err, leases.ErrHeld) {
			return nil, 0, err
		}

		held = err
	}
	return nil, 0, noFreeSlot(name, held)
}

// queueForSlots waits in the queues of all slots, until one of those acquires succeeds or fails.
func (c *Client) queueForSlots(ctx context.Context, name string, n int, opts []LeaseOption) (*Lease, int, error) {
	ctx, withdraw := context.WithCancel(ctx)
	defer withdraw()

	type result struct {
		lease *Lease
		slot  int
		err   error
	}

	first := make(chan result, 1) // the others find it full
	queue := func(slot int, opts []LeaseOption) {
		l, err := c.Acquire(ctx, slotName(name, slot), opts...)

		select {
		case first <- result{l, slot, err}:
			withdraw()
		default:
			if err == nil {
				_ = l.Release(ctx) // continues in the background when ctx ends
			}
		}
	}

	// Only slot 0 keeps the callbacks, which must run on the caller's goroutine.
	silent := append(slices.Clip(opts), OnQueued(nil), onLimit(nil))

	var others sync.WaitGroup
	for slot := 1; slot < n; slot++ {
		others.Go(func() { queue(slot, silent) })
	}
	queue(0, opts)
	others.Wait()

	r := <-first
	if errors.Is(r.err, leases.ErrHeld) {
		return nil, 0, noFreeSlot(name, r.err)
	}
	if r.err != nil {
		return nil, 0, r.err
	}
	return r.lease, r.slot, nil
}

func validateSlots(name string, n int) error {
	if n < 1 || n > MaxSlots {
		return leases.Invalidf("slots", n, "from 1 to %d", MaxSlots)
	}
	if err := leases.ValidateAcquirable(name); err != nil {
		return err
	}
	return leases.ValidateName(slotName(name, n-1)) // the longest name
}

func slotName(name string, slot int) string { return name + "/" + strconv.Itoa(slot) }

func noFreeSlot(name string, held error) error {
	return fmt.Errorf("no slot of %q is free: %w", name, held)
}
