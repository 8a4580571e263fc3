package k8slock

import (
	"context"
	"errors"
	"fmt"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/client-go/tools/leaderelection/resourcelock"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// renewals is the number of renewals per TTL. It keeps the 90% of the TTL that awaitRenewal requires,
// so Update waits only during an outage, and the outage can use all of RenewDeadline.
const renewals = 12

// noWait is a canceled context. It makes Release return without waiting for the response.
var noWait = func() context.Context {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	return ctx
}()

var errUnsafeRelease = errors.New(
	"not releasing the lease: renewal timed out and the leader may still be working; it will expire",
)

// term is one period of leadership, from the grant until leaderelection reports that it has stopped
// leading. The lease is never reacquired within a term. Only leaderelection's goroutine uses it.
type term struct {
	lease  *client.Lease
	record resourcelock.LeaderElectionRecord // last written by leaderelection
	failed bool                              // a renewal timed out
}

// err returns why the lease ended, or nil if it is held.
func (t *term) err() error {
	if err := t.lease.Err(); err != nil {
		return fmt.Errorf("leader lease %q (token %v) has ended: %w", t.lease.Name(), t.lease.Token(), err)
	}
	return nil
}

func (t *term) ttl() time.Duration { return ttl(t.record) }

func ttl(r resourcelock.LeaderElectionRecord) time.Duration {
	return time.Duration(r.LeaseDurationSeconds) * time.Second
}

// conflict matches both leases.ErrHeld and apierrors.IsConflict.
type conflict struct {
	*apierrors.StatusError
	held error
}

func (c conflict) Unwrap() error { return c.held }

// acquire tries to start a term.
func (l *Lock) acquire(ctx context.Context, r resourcelock.LeaderElectionRecord) error {
	limited, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if err := l.releasePrevious(limited); err != nil {
		return err
	}

	lease, err := l.client.TryAcquire(limited, l.name, client.WithTTL(ttl(r)), client.WithLabel(l.identity),
		client.WithAttributes(attributesOf(r)), client.WithRenewals(renewals),
		client.WithManualRelease()) // the leader may still be working when the client closes

	switch {
	case errors.Is(err, leases.ErrHeld):
		return conflict{apierrors.NewConflict(resource, l.name, err), err}
	case err != nil:
		return err
	}

	t := &term{lease: lease, record: r}
	if err := l.awaitRenewal(ctx, t); err != nil {
		_ = lease.Release(noWait) // safe, because the term never started
		return err
	}

	l.begin(t)
	return nil
}

func (l *Lock) begin(t *term) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.term = t
	l.latest = t.lease
	l.transitions = max(l.transitions, t.record.LeaderTransitions)
	cancelLoss := l.cancelLoss
	context.AfterFunc(t.lease.Context(), func() { cancelLoss(context.Cause(t.lease.Context())) })
}

// renew succeeds if leaderelection may keep leading.
func (l *Lock) renew(ctx context.Context, t *term, r resourcelock.LeaderElectionRecord) error {
	if err := l.awaitRenewal(ctx, t); err != nil {
		t.failed = t.failed || errors.Is(ctx.Err(), context.DeadlineExceeded)
		return err
	}
	t.record = r
	return nil
}

// awaitRenewal waits until the lease has at least RetryPeriod plus RenewDeadline left, which is how
// long leaderelection can lead without another renewal. The lock knows neither setting. But ctx's
// timeout is RenewDeadline and RetryPeriod is shorter, so twice the timeout is enough.
func (l *Lock) awaitRenewal(ctx context.Context, t *term) error {
	required := t.ttl() / 10 * 9
	if end, ok := ctx.Deadline(); ok {
		required = min(required, 2*time.Until(end))
	}

	for {
		switch err := t.err(); {
		case err != nil:
			return err
		case ctx.Err() != nil: // leaderelection calls Update again after a timeout
			return fmt.Errorf("lease %q (token %v) was not renewed in time: %w",
				l.name, t.lease.Token(), context.Cause(ctx))
		case t.lease.Deadline().Sub(l.clock.Now()) >= required:
			return nil
		}
		select {
		case <-t.lease.Renewed():
		case <-t.lease.Done():
		case <-ctx.Done():
		}
	}
}

// release implements ReleaseOnCancel. After a renewal timeout, leaderelection calls it before
// canceling the leader's context, so releasing would be unsafe.
func (t *term) release(ctx context.Context) error {
	switch {
	case t == nil:
		return nil
	case t.failed:
		return errUnsafeRelease
	}
	return t.lease.Release(ctx)
}

// stop ends the term. An unreleased lease is kept until its current deadline, so that the leader
// can finish its work. Closing the client releases it earlier.
func (l *Lock) stop() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.term == nil {
		return
	}

	lease := l.term.lease
	l.term = nil
	l.previous = lease
	l.loss, l.cancelLoss = context.WithCancelCause(context.Background())
	timer := clock.AfterFunc(l.clock, lease.Deadline(), func() { _ = lease.Release(noWait) })
	if lease.Err() == nil {
		context.AfterFunc(lease.Context(), func() {
			timer.Stop()
			_ = lease.Release(noWait)
		})
	}
}

// releasePrevious releases the previous term's lease, because each term needs a new token. It fails
// once if an operator broke that lease, which gives other candidates a chance to acquire it.
func (l *Lock) releasePrevious(ctx context.Context) error {
	l.mu.Lock()
	lease := l.previous
	l.previous = nil
	l.mu.Unlock()
	if lease == nil {
		return nil
	}
	if err := lease.Release(ctx); err != nil && !errors.Is(err, leases.ErrExpired) {
		return err
	}
	return nil
}
