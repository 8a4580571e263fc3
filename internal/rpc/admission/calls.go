package admission

import (
	"context"
	"fmt"
	"net"
	"runtime"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/leases"
)

// NewQuota returns a quota with the given percent of the calls in progress.
func NewQuota(percent int) *quotas.Quota {
	return &quotas.Quota{
		Percent:    percent,
		Releases:   make(chan struct{}, maxReleases*percent/100),
		Requests:   semaphore.NewWeighted(int64(maxRequests * percent / 100)),
		Renewals:   semaphore.NewWeighted(int64(max(maxRenewedLeases*percent/100, minRenewedLeases))),
		Rejections: semaphore.NewWeighted(maxRejections), SessionRejections: semaphore.NewWeighted(maxRejections),
	}
}

// AwaitRenewals waits until q may renew n more leases, at most 1,024. They count until leave is called, or
// for placeTimeout. It returns false if ctx ends first.
func AwaitRenewals(ctx context.Context, q *quotas.Quota, n int) (leave func(), ok bool) {
	if q.Renewals.Acquire(ctx, int64(n)) != nil {
		return nil, false
	}
	leave = sync.OnceFunc(func() { q.Renewals.Release(int64(n)) })
	time.AfterFunc(placeTimeout, leave)
	runtime.Gosched() // or calls that never block would queue in the scheduler, ahead of other rules
	return leave, true
}

// BeginCall counts a call in progress on the connection with the given LocalAddr, until end is called. Beyond
// their own, a rule's connections share as many calls of each kind as it may have connections, and at least
// minSharedCalls. Further ones get a *leases.UnavailableError.
func BeginCall(local net.Addr, kind quotas.CallKind) (end func(), err error) {
	a, ok := local.(gatedAddr)
	if !ok || a.conn.rule.Load() == nil {
		return func() {}, nil
	}

	q := a.conn.rule.Load()
	own := &a.conn.calls[kind]
	if own.Add(1) <= OwnCalls {
		return func() { own.Add(-1) }, nil
	}

	own.Add(-1)
	shared := &q.Calls[kind]
	if limit := max(minSharedCalls, a.conn.gate.Total*q.Percent/100); shared.Add(1) > int64(limit) {
		shared.Add(-1)
		return nil, &leases.UnavailableError{
			Reason: fmt.Sprintf("more than %d calls are in progress under the policy rule for %s", limit, q.Rule),
		}
	}
	return func() { shared.Add(-1) }, nil
}
