package client

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
)

// releaseTimeout limits how long Run and Election wait for the response to a release.
const releaseTimeout = 10 * time.Second

// Run acquires the lease, calls f and releases the lease, even if f panics. The context passed to f
// carries ctx's values and the lease (see FromContext), and ends when either ends. All work started
// by f must stop at that point.
//
// Run returns the error from Acquire or f. If the lease ended before f returned, the error also
// matches leases.ErrLost, because f may have overlapped with the next holder. Run waits up to 10s
// for the release. If that fails, it logs a warning and leaves the lease to expire.
func (c *Client) Run(ctx context.Context, name string, f func(context.Context) error, opts ...LeaseOption) (err error) {
	l, err := c.acquireForWork(ctx, name, opts)
	if err != nil {
		return err
	}
	work, cancel := mergeCancel(l.Context(), ctx)
	defer cancel()
	defer func() { // also runs on panic and Goexit
		err = c.releaseAfterWork(ctx, l, err)
	}()
	return f(work)
}

// releaseAfterWork releases l and combines the result with err, the work's error.
func (c *Client) releaseAfterWork(ctx context.Context, l *Lease, err error) error {
	ctx, cancel := withTimeout(context.WithoutCancel(ctx), releaseTimeout)
	defer cancel()
	released := l.Release(ctx)
	switch {
	case released == nil:
		return err
	case !errs.IsAny(released, leases.ErrLost, leases.ErrExpired):
		c.log.Warn("failed to release lease", "lease", l.Name(), "token", l.Token(), "err", released)
		return err
	case errors.Is(err, leases.ErrLost):
		return err
	case err == nil:
		return fmt.Errorf("%w before the work finished: %w", leases.ErrLost, released)
	default:
		return fmt.Errorf("%w; %w earlier: %w", err, leases.ErrLost, released)
	}
}
