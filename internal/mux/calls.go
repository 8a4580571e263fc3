package mux

import (
	"context"
	"fmt"
	"net"
	"sync"
	"time"

	"github.com/coordd/coordd/leases"
)

// OwnCalls is how many calls of each leases.CallKind a connection may run regardless of its rule.
const OwnCalls = 8

// BeginCall counts a call in progress on the connection with the given LocalAddr, until end is called. Beyond
// their own, a rule's connections share as many calls of each kind as it may have connections, and at least
// 1,024. Further ones get a *leases.UnavailableError.
func BeginCall(local net.Addr, kind leases.CallKind) (end func(), err error) {
	a, ok := local.(gatedAddr)
	if !ok || a.conn.rule.Load() == nil {
		return func() {}, nil
	}
	q, own := a.conn.rule.Load(), &a.conn.calls[kind]
	if own.Add(1) <= OwnCalls {
		return func() { own.Add(-1) }, nil
	}
	own.Add(-1)
	shared := &q.Calls[kind]
	if limit := max(1024, a.conn.gate.Total*q.Percent/100); shared.Add(1) > int64(limit) {
		shared.Add(-1)
		return nil, &leases.UnavailableError{
			Reason: fmt.Sprintf("more than %d calls are in progress under the policy rule for %s", limit, q.Rule),
		}
	}
	return func() { shared.Add(-1) }, nil
}

const (
	// ownFailures is how many failed calls a connection may have without delay, and how many are forgiven
	// each second.
	ownFailures        = 32
	maxCarriedFailures = 1024 // that a connection is charged for at any time
)

// failureCount counts the failed calls of a connection. They carry over to later seconds, or a client
// could open a thousand calls and cancel them in every second. It is safe for concurrent use.
type failureCount struct {
	mu        sync.Mutex // guards the fields below
	n, second int64
	resume    func() // if set, it is called once n is within ownFailures
}

// add returns by how much the count exceeds ownFailures, or 0.
func (f *failureCount) add(n int64, resume func()) (excess int64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	now := time.Now().Unix()
	left := max(0, f.n-ownFailures*max(0, now-f.second))
	if f.n, f.second = min(max(0, left+n), maxCarriedFailures), now; resume != nil {
		f.resume = resume
	}
	if f.n <= ownFailures && f.resume != nil {
		f.resume()
		f.resume = nil
	}
	return max(0, f.n-ownFailures)
}

// AddFailures adds n, which may be negative, to the failed calls of the connection with the given LocalAddr,
// and of the first quota that Authenticated was given for it. It returns that quota, or nil, and the number of
// the connection's failures beyond its allowance.
func AddFailures(local net.Addr, n int64) (q *leases.Quota, excess int64) {
	if a, ok := local.(gatedAddr); ok {
		if q = a.conn.rule.Load(); q != nil {
			q.Failures.Add(time.Now(), n)
			return q, a.conn.failures.add(n, nil)
		}
	}
	return nil, 0
}

// PauseReader is for the reader of a connection for which AddFailures has reported an excess. It ends the
// reader's turn, which other connections wait for. The context ends when the excess does, and after a second
// at the latest. The caller must call cancel.
func PauseReader(ctx context.Context, local net.Addr) (_ context.Context, cancel func()) {
	c := local.(gatedAddr).conn
	c.turn.end()
	ctx, cancel = context.WithTimeout(ctx, time.Second)
	c.failures.add(0, cancel)
	return ctx, cancel
}
