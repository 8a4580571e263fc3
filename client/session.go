package client

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/retry"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// A session is a connection to the node that grants leases: usually the leader, or for a name such as
// "@jobs/42", the delegate of its domain. Leases do not depend on it, so the client may drop a
// session at any time and open another. This file decides when to do that.
//
// A hung node looks like a slow one, and the client must leave it early enough to renew elsewhere.
// But if all clients leave a node that is only busy, their reconnections make the overload worse.
// Timeouts are therefore a small part of the TTL, and grow while there are signs of load or of a slow
// network.
//
// In fallback mode, the node stores the leases in shards of the arbiter, an external store. A slow
// renewal then need not mean a hung node (fallback.go).

const (
	// maxRequestTimeout limits the wait for a response before the client tries another node. A hung
	// leader does not close its connections.
	maxRequestTimeout = 2 * time.Second
	// maxRaisedTimeout applies after a timeout. In fallback mode, a node's first renewal must both read
	// and write a shard, which a slow arbiter would otherwise never finish in time.
	maxRaisedTimeout = 3 * time.Second
	// busyPeriod is how long a node may be busy after a failover or a slow response.
	busyPeriod = 10 * time.Second
	// minOpenTimeout leaves time for the several round trips needed to open a session.
	minOpenTimeout = 250 * time.Millisecond

	// maxDoublings limits how often a timeout doubles after consecutive failures.
	maxDoublings = 4

	// The delay between tries is random, with a limit that doubles from backoffBase to backoffCap.
	backoffBase = 20 * time.Millisecond
	backoffCap  = time.Second
	// maxFailoverBackoff limits how long a client may sleep after service has resumed.
	maxFailoverBackoff = 500 * time.Millisecond

	// maxTransientErrors is the number of consecutive errors after which the client switches
	// nodes.
	maxTransientErrors = 2
)

// requestTimeout returns the timeout for one request about a lease with the given TTL.
func requestTimeout(ttl time.Duration) time.Duration { return min(maxRequestTimeout, ttl/8) }

// backoff returns the delay after n failed tries, up to limit.
func backoff(n int, limit time.Duration) time.Duration {
	if n <= 0 {
		return 0
	}
	return retry.FullJitter(n-1, backoffBase, min(backoffCap, limit))
}

// isDefinite reports whether err is the server's decision, as opposed to a transient failure. That
// includes success, the final errors, and refusals that may pass: the name is held, a limit is
// reached, or the cluster grants nothing during the grace period after a failover.
func isDefinite(err error) bool {
	if isFinal(err) || aboveCeiling(err) {
		return true
	}
	return !errors.Is(err, leases.ErrUnknownOutcome) &&
		errs.IsAny(err, leases.ErrHeld, leases.ErrExhausted, leases.ErrGrace)
}

// aboveCeiling reports whether err says that the TTL is longer than the cluster allows at present.
func aboveCeiling(err error) bool {
	_, ok := errors.AsType[*leases.CeilingError](err)
	return ok
}

// atLimit reports whether err is a limit that may later allow the request.
func atLimit(err error) bool { return aboveCeiling(err) || errors.Is(err, leases.ErrExhausted) }

// isFinal reports whether a retry would get the same response.
func isFinal(err error) bool {
	if err == nil {
		return true
	}
	return !errors.Is(err, leases.ErrUnknownOutcome) && errs.IsAny(err, leases.ErrNotHeld, leases.ErrInvalid)
}

// hadNoEffect reports whether err proves that the request changed nothing.
func hadNoEffect(err error) bool {
	if err == nil || errors.Is(err, leases.ErrUnknownOutcome) {
		return false
	}
	return isDefinite(err) || errs.IsAny(err, leases.ErrUnavailable, leases.ErrNotLeader, leases.ErrNoQuorum)
}

// errTimeout is preallocated because every request needs a timeout cause.
var errTimeout = errors.New("request timed out")

// request makes one call on a session.
type request func(ctx context.Context, s leases.Session) error

// sessionKeeper keeps a session open to the serving node or to one domain's delegate, and replaces it
// after failures. It opens one only on demand, and all callers share it. At most one open or close is
// pending at a time, and session is nil while one is. It is safe for concurrent use.
type sessionKeeper struct {
	client *Client
	domain string // empty for replicated names
	leases int    // unsettled leases that use it; guarded by Client.mu
	direct directPath

	fallback      atomic.Pointer[fallbackCalls] // of the latest session, or nil
	renewInterval atomic.Int64                  // a time.Duration; see setRenewInterval

	mu              sync.Mutex     // guards the fields below
	session         leases.Session // nil while disconnected
	opening         chan struct{}  // closed when the pending open or close finishes; nil if there is none
	failed          int            // consecutive failed opens
	outage          outage         // of those failures
	err             error          // why the last session ended or failed to open
	closed          bool           // the last open found the backend closed, misconfigured or full
	transientErrors int            // consecutive transient errors
	timeouts        int            // consecutive sessions that timed out
	replacing       bool           // a session has ended, so the next one is not the first
	busyUntil       time.Time      // the end of the last busyPeriod
}

func newSessionKeeper(c *Client, domain string) *sessionKeeper {
	return &sessionKeeper{client: c, domain: domain, err: &leases.UnavailableError{Reason: "no node has responded yet"}}
}

// get returns a live session, opening one if necessary. It retries until ctx ends or the backend is
// closed or misconfigured, and then returns the last failure.
func (k *sessionKeeper) get(ctx context.Context) (leases.Session, error) {
	for {
		s, tried, err := k.current()
		if s != nil || err != nil {
			return s, err
		}
		select {
		case <-tried:
			if err, closed := k.lastFailure(); closed {
				return nil, err
			}
		case <-ctx.Done():
			err, _ := k.lastFailure()
			return nil, err
		}
	}
}

// idle reports whether no session is open or being opened. It returns false rather than wait for mu,
// because its caller holds Client.mu, which is acquired after mu.
func (k *sessionKeeper) idle() bool {
	if !k.mu.TryLock() {
		return false
	}
	defer k.mu.Unlock()

	if k.session == nil {
		return k.opening == nil
	}

	select {
	case <-k.session.Done():
		return true
	default:
		return false
	}
}

// lastFailure returns why there is no session, and whether it is pointless to wait for one.
func (k *sessionKeeper) lastFailure() (reason error, closed bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.err, k.closed
}

// current returns the live session. If there is none, it starts opening one and returns a channel
// that is closed when that try finishes.
func (k *sessionKeeper) current() (leases.Session, <-chan struct{}, error) {
	k.mu.Lock()
	s := k.session
	k.mu.Unlock()

	if s != nil {
		select {
		case <-s.Done():
			k.discard(s, s.Err())
		default:
			return s, nil, nil
		}
	}

	k.mu.Lock()
	defer k.mu.Unlock()

	if k.session != nil { // it was opened while mu was released
		return k.session, nil, nil
	}

	if k.opening == nil {
		tried := make(chan struct{})
		failed := k.failed
		started := k.client.spawn(func() { k.open(tried, failed) })
		if !started {
			return nil, nil, errClosed
		}
		k.opening = tried
	}
	return nil, k.opening, nil
}

// open tries once to open a session. All waiters share the try, so it uses none of their contexts.
func (k *sessionKeeper) open(tried chan struct{}, failed int) {
	defer close(tried)

	c := k.client
	timeout := c.shortestTimeout()
	start := c.clock.Now()
	sleep(c.ctx, c.clock, backoff(failed, min(timeout, maxFailoverBackoff)))

	// Raise the timeout after each failure, in case the network is just slow.
	limit := min(maxRequestTimeout, max(timeout, minOpenTimeout)<<min(failed, maxDoublings))
	ctx, cancel := withTimeout(c.ctx, limit)
	defer cancel()

	s, err := c.backend.Open(ctx, c.session, k.domain, c.handleEvent)

	k.mu.Lock()
	defer k.mu.Unlock()

	k.opening = nil
	if err != nil {
		k.openFailed(explainOpenError(ctx, err, limit), start)
		return
	}

	k.session = s
	k.failed = 0
	k.outage = outage{}
	k.closed = false
	if k.replacing { // after a failover, all other clients are reconnecting too
		k.busyUntil = time.Now().Add(busyPeriod)
	}

	const noRenewalYet = 0
	k.setDirect(s)
	k.setRenewInterval(s, noRenewalYet)
	k.fallback.Store(newFallbackCalls(s))
	c.log.Debug("connected", "node", s.Info().Node)
}

// explainOpenError makes err match leases.ErrUnavailable if ctx, whose timeout was limit, has ended.
func explainOpenError(ctx context.Context, err error, limit time.Duration) error {
	if ctx.Err() == nil || errors.Is(err, leases.ErrUnavailable) {
		return err
	}

	// These errors already explain the timeout, so add the sentinel without text.
	if errs.IsAny(err, leases.ErrNotLeader, leases.ErrNoQuorum, leases.ErrWrongCluster) {
		return errs.Errorf(errors.Join(err, leases.ErrUnavailable), "%v", err)
	}
	return errs.Errorf(errors.Join(leases.ErrUnavailable, err), "cannot reach a serving node within %v: %v", limit, err)
}

// openFailed records and logs the failure of an open that began at start. The caller must hold mu.
func (k *sessionKeeper) openFailed(err error, start clock.Instant) {
	c := k.client

	// A client that has had a session to the serving node may hold leases, so it keeps trying a full one.
	reconnecting := k.domain == "" && k.replacing
	refused := !reconnecting && errors.Is(err, leases.ErrExhausted)

	k.failed++
	k.err = err
	k.closed = refused || errs.IsAny(err, leases.ErrClosed, leases.ErrInvalid)

	// Every change of the leader or a delegate causes a few failures, so only a lasting one is a warning.
	c.log.Debug("failed to connect to a serving node", "try", k.failed, "err", err)

	if c.ctx.Err() != nil {
		return
	}

	warn := k.outage.shouldWarn(start, c.clock.Now())
	if warn {
		c.log.Warn("waiting for a coordd node"+c.hint, "err", err)
	}
}

// setRenewInterval adopts the shorter renewal interval that a node with few clients asks for. took is
// the duration of the latest renewal. If that was slow, the keeper ignores the request, because more
// renewals could add to an overload that the node does not see.
func (k *sessionKeeper) setRenewInterval(s leases.Session, took time.Duration) {
	interval := s.Info().RenewInterval
	if took > interval/4 {
		interval = 0
	}
	k.renewInterval.Store(int64(interval))
}

// call makes one request. It waits up to 2*d for a session, and fails with leases.ErrUnknownOutcome
// if no response arrives within d (see adjustTimeout). A timeout or repeated transient errors
// discard the session.
func (k *sessionKeeper) call(ctx context.Context, d time.Duration, r request) error {
	s, err := k.getWithin(ctx, 2*d)
	if err != nil {
		return err
	}
	return k.callOn(ctx, s, d, r)
}

// callOn is call for a given session.
func (k *sessionKeeper) callOn(ctx context.Context, s leases.Session, d time.Duration, r request) error {
	limited, cancel := context.WithTimeoutCause(ctx, k.adjustTimeout(d), errTimeout)
	defer cancel()

	start := time.Now() // same clock as the timeout
	err := r(limited, s)
	took := time.Since(start)

	cutShort := ctx.Err() != nil || limited.Err() != nil
	switch {
	case err == nil || !cutShort:
		inTime := k.recordLatency(took, d)
		k.onResponse(s, err, inTime)
	case ctx.Err() == nil: // if the caller gave up instead, that says nothing about the node
		k.onTimeout(s, took)
	}
	return err
}

// getWithin is get with a timeout.
func (k *sessionKeeper) getWithin(ctx context.Context, d time.Duration) (leases.Session, error) {
	if s, _, err := k.current(); s != nil || err != nil {
		return s, err
	}

	ctx, cancel := withTimeout(ctx, d)
	defer cancel()
	return k.get(ctx)
}

// callUntilFinal retries r until the response is final, ctx ends or the backend is closed. tries is
// the number of tries already made.
func (k *sessionKeeper) callUntilFinal(ctx context.Context, d time.Duration, r request, tries int) error {
	for {
		sleep(ctx, k.client.clock, backoff(tries, d))
		err := k.call(ctx, d, r)
		if isFinal(err) || ctx.Err() != nil {
			return err
		}
		if _, closed := k.lastFailure(); closed {
			return err
		}
		tries++
	}
}

// adjustTimeout doubles d for each recent timeout, so that a slow network is not mistaken for a hung
// node forever. It allows up to 3*d while a node with many clients may be busy. If they all gave up,
// their new sessions would keep it too busy to renew any lease.
//
// For example, a d of 500ms becomes 1s after one timeout, 2s after two, and then stays at
// maxRaisedTimeout. At a busy node, the extra time is limited by ReconnectTime, the node's estimate
// of how long its clients need to reconnect.
func (k *sessionKeeper) adjustTimeout(d time.Duration) time.Duration {
	k.mu.Lock()
	defer k.mu.Unlock()

	timeout := min(maxRaisedTimeout, d<<min(k.timeouts, maxDoublings))

	busy := k.session != nil && time.Now().Before(k.busyUntil)
	if !busy {
		return timeout
	}

	extra := 2 * d
	if d < maxRequestTimeout && k.timeouts == 0 {
		extra = d // a short lease needs the rest of its time to leave a hung node
	}
	return max(timeout, d+min(extra, k.session.Info().ReconnectTime))
}

// recordLatency notes whether the node is busy, and reports whether its response came within d.
func (k *sessionKeeper) recordLatency(took, d time.Duration) (inTime bool) {
	if took > d/4 {
		k.mu.Lock()
		defer k.mu.Unlock()

		k.busyUntil = time.Now().Add(busyPeriod)
	}
	return took <= d
}

// onResponse records a response from s, and discards s if another node should be tried.
func (k *sessionKeeper) onResponse(s leases.Session, err error, inTime bool) {
	if isDefinite(err) {
		k.recordOtherResponse(s)
	}

	failing := k.recordFailure(s, err, inTime)
	if failing && !k.keepsForRenewals(s) {
		k.discard(s, err)
	}
}

// recordFailure updates the failure counters and reports whether to discard s.
func (k *sessionKeeper) recordFailure(s leases.Session, err error, inTime bool) bool {
	k.mu.Lock()
	defer k.mu.Unlock()

	if k.session != s { // a late response from an earlier session
		return false
	}

	if inTime {
		k.timeouts = 0
	}
	if isDefinite(err) {
		k.transientErrors = 0
		return false
	}

	k.transientErrors++
	return k.transientErrors >= maxTransientErrors || errs.IsAny(err, leases.ErrNotLeader, leases.ErrNoQuorum)
}

// onTimeout discards s because its node may be hung.
func (k *sessionKeeper) onTimeout(s leases.Session, after time.Duration) {
	if !k.keepsForRenewals(s) {
		k.end(s, timeoutError(after), oneTimeout)
	}
}

func timeoutError(after time.Duration) error {
	return fmt.Errorf("%w: no response within %v", leases.ErrUnknownOutcome, after.Round(time.Millisecond))
}

// discard closes s, so that the next request opens a new session.
func (k *sessionKeeper) discard(s leases.Session, reason error) { k.end(s, reason, noTimeouts) }

// What the end of a session adds to sessionKeeper.timeouts.
const (
	noTimeouts = 0
	oneTimeout = 1
)

// end closes s if it is still the current session. Concurrent failures therefore count only once.
// timeouts is oneTimeout if s timed out, and otherwise noTimeouts.
func (k *sessionKeeper) end(s leases.Session, reason error, timeouts int) {
	k.mu.Lock()
	if k.session != s {
		k.mu.Unlock()
		return
	}

	// The next open waits for Close, from which the backend learns which node to avoid.
	closed := make(chan struct{})
	k.session = nil
	k.opening = closed
	k.transientErrors = 0
	k.err = reason
	k.replacing = true
	k.timeouts += timeouts
	k.mu.Unlock()

	k.client.log.Debug("disconnected", "node", s.Info().Node, "err", reason)
	s.Close()
	k.mu.Lock()
	defer k.mu.Unlock()

	k.opening = nil
	close(closed)
}

// close closes the current session. No requests may follow.
func (k *sessionKeeper) close() {
	k.mu.Lock()
	s := k.session
	k.session = nil
	k.mu.Unlock()

	if s != nil {
		s.Close()
	}
}

// sleep returns early when ctx ends.
func sleep(ctx context.Context, c clock.Clock, d time.Duration) {
	if d > 0 {
		clock.Wait(ctx, c, c.Now().Add(d))
	}
}
