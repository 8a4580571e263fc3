package transport

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/connectivity"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
)

// attempt is the part of a search at one address.
type attempt struct {
	conn   *Conn
	search *search
	link   *link
}

// searchResult ends a search. The next search starts at addr, unless that is empty.
type searchResult struct {
	addr string
	err  error
}

// run connects, makes the call and releases the link. It returns nil if the search should go on.
func (a attempt) run(ctx context.Context, visit visitor) *searchResult {
	c := a.conn
	s := a.search
	l := a.link
	try, cancel := withTimeout(ctx, s.timeoutFor(ctx, l.addr))
	defer cancel()
	switch faster, skip := a.connect(try); {
	case c.isNew() && (l.queued() || l.refused()):
		return a.awaitAdmission(ctx)
	case faster != "":
		s.postpone(l.addr, faster)
		c.releaseLink(l, false)
		return nil
	case skip > 0:
		err := &leases.UnavailableError{Reason: fmt.Sprintf("timed out after %v", skip)}
		if skip >= directTimeout {
			c.markUnreachable(s, l.addr, err, retryAfterTimeout)
		}
		return a.finish(try, failure{err: err, timedOut: true})
	case s.slow && l.ready() && !slices.Contains(s.frozen, l.addr):
		try, cancel = withTimeout(ctx, arbiterTimeout)
		defer cancel()
	}

	try, err := a.call(try, visit)
	return a.finish(try, failure{err: err})
}

func withTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeoutCause(ctx, d, fmt.Errorf("timed out after %v", d.Round(time.Millisecond)))
}

// awaitAdmission waits for a new client's queued handshake, and ends the search unless that completes.
func (a attempt) awaitAdmission(ctx context.Context) *searchResult {
	ctx, cancel := context.WithTimeout(ctx, queuedTimeout)
	defer cancel()
	l := a.link
	l.cc.WaitForStateChange(ctx, connectivity.Connecting)
	admitted := l.ready()
	refused := l.refused()
	switch a.conn.releaseLink(l, refused); {
	case admitted:
		a.search.postpone(l.addr, l.addr)
		return nil
	case refused:
		return &searchResult{err: busyError(l.addr)}
	}
	return &searchResult{l.addr, busyError(l.addr)}
}

// call runs visit, and gives up early if the node fails a health check meanwhile. That
// tells a frozen node from a slow call, however long the call may take. The search returns to such an
// address last, without a probe, because the network may be slow or a balancer may pick another
// member. It returns the context of the visit, which ends with try.
func (a attempt) call(try context.Context, visit visitor) (context.Context, error) {
	c := a.conn
	s := a.search
	l := a.link
	c.mu.Lock()
	alternative := s.slow || len(s.queue)+len(s.spare) > 0 || c.mayBalance(l.addr)
	c.mu.Unlock()
	if !alternative || slices.Contains(s.frozen, l.addr) {
		return try, visit(try, l, s)
	}

	try, abandon := context.WithCancelCause(try)
	probing, stop := context.WithCancel(try)
	timer := time.AfterFunc(probeAfter, func() {
		for probing.Err() == nil {
			probe, cancel := context.WithTimeout(probing, tryTimeout)
			_, err := healthv1.NewHealthClient(l.cc).Check(probe, &healthv1.HealthCheckRequest{})
			<-probe.Done()
			cancel()
			if err != nil && !isAccessError(err) && !lacksKeys(err) && !contextDone(probing) {
				abandon(errFrozen)
			}
		}
	})

	err := visit(try, l, s)
	timer.Stop()
	stop()
	if err != nil && context.Cause(try) == errFrozen {
		s.frozen, s.spare = append(s.frozen, l.addr), append(s.spare, l.addr)
	}
	return try, err
}

var errFrozen = fmt.Errorf("timed out after %v", probeAfter+tryTimeout)

// finish releases the link, and records f in the search unless f.err is nil.
func (a attempt) finish(try context.Context, f failure) *searchResult {
	c := a.conn
	s := a.search
	l := a.link
	connected := l.ready()
	expired := contextDone(try)
	a.recordOnLink(f.err != nil && connected, expired)
	if f.err == nil {
		c.releaseLink(l, false)
		return &searchResult{addr: l.addr}
	}

	redial := l.needsRedial(expired && c.suspect(l))
	if errors.Is(f.err, leases.ErrDenied) && c.hasOldName(l) {
		f.err = errs.Errorf(leases.ErrUnavailable, "%v", f.err)
		redial = true
	}
	if errors.Is(f.err, leases.ErrUnauthenticated) && c.reached.Load() {
		// A token has worked. The next may just be late, or only this member's issuers may be wrong.
		f.err = errs.Advise(errs.Errorf(leases.ErrUnavailable, "%v", f.err), "check the token and the members' issuers")
	}

	c.releaseLink(l, redial)
	if leases.IsClientLimit(f.err) { // asking other members would cost handshakes
		return &searchResult{c.afterClientLimit(l.addr), f.err}
	}

	f.addr = l.addr
	f.responded = connected && !expired
	f.timedOut = f.timedOut || expired && errors.Is(f.err, leases.ErrUnavailable) && l.lastErr.Load() == nil
	if connected || isAccessError(f.err) || !s.isSpare(l.addr) || len(s.failures) == 0 {
		s.recordFailure(f)
	}
	return nil
}

// recordOnLink counts the link's timeouts, and looks for another member behind a balancer if this one keeps
// rejecting calls. failed says that the call failed although the link is connected.
func (a attempt) recordOnLink(failed, expired bool) {
	if l := a.link; failed && expired {
		l.timeouts.Add(1)
	} else if a.search.referrer != l.addr {
		l.timeouts.Store(0)
		// After its first rejection, reopen asks the member again, which may then hold the request.
		if failed && l.rejected.Swap(true) && time.Since(l.created) > rebalanceAfter {
			a.conn.rebalance(l, 0) // this member may be cut off from the others
		}
	}
}
