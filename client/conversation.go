package client

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/retry"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

const (
	// maxRequestTimeout limits the wait for a response before the client tries another node. A hung
	// leader does not close its connections.
	maxPatience = 2 * time.Second
	// minOpenTimeout leaves time for the several round trips needed to open a session.
	minPatience = 250 * time.Millisecond

	backoffBase = 20 * time.Millisecond
	backoffCap  = time.Second

	// maxStrikes is the number of consecutive transient errors after which the client switches
	// nodes.
	maxStrikes = 2
)

// requestTimeout returns the timeout for one request about a lease with the given TTL.
func patience(ttl time.Duration) time.Duration { return min(maxPatience, ttl/8) }

// backoff returns the delay after n failed tries, up to limit.
func backoff(n int, limit time.Duration) time.Duration {
	if n <= 0 {
		return 0
	}
	return retry.FullJitter(n-1, backoffBase, min(backoffCap, limit))
}

// isDefinite reports whether err is the server's decision, as opposed to a transient failure.
func certain(err error) bool {
	return final(err) || !errors.Is(err, leases.ErrUnknownOutcome) && matches(err, leases.ErrHeld, leases.ErrExhausted, leases.ErrGrace)
}

// isFinal reports whether a retry would get the same response.
func final(err error) bool {
	return err == nil || !errors.Is(err, leases.ErrUnknownOutcome) && matches(err, leases.ErrNotHeld, leases.ErrInvalid)
}

// hadNoEffect reports whether err proves that the request changed nothing.
func harmless(err error) bool {
	return err != nil && !errors.Is(err, leases.ErrUnknownOutcome) &&
		(certain(err) || matches(err, leases.ErrUnavailable, leases.ErrNotLeader, leases.ErrNoQuorum))
}

func matches(err error, targets ...error) bool {
	for _, t := range targets {
		if errors.Is(err, t) {
			return true
		}
	}
	return false
}

// errTimeout is preallocated because every request needs a timeout cause.
var errLate = errors.New("request timed out")

// request makes one call on a session.
type request func(ctx context.Context, s leases.Session) error

// sessionKeeper keeps a session open to the serving node, and replaces it after failures.
type conversation struct {
	client  *Client
	backend leases.Backend

	mu      sync.Mutex     // guards the fields below
	session leases.Session // nil while disconnected
	opening chan struct{}  // closed when the pending open finishes; nil if there is none
	failed  int            // consecutive failed opens
	err     error          // why the last session ended or failed to open
	closed  bool           // the last open found the backend closed
	strikes int            // consecutive transient errors
	late    int            // consecutive sessions that timed out
}

func newConversation(c *Client, b leases.Backend) *conversation {
	return &conversation{client: c, backend: b, err: &leases.UnavailableError{Reason: "no node has responded yet"}}
}

// get returns a live session, opening one if necessary. It retries until ctx ends or the backend is
// closed, and then returns the last failure.
func (c *conversation) with(ctx context.Context) (leases.Session, error) {
	for {
		s, tried, err := c.current()
		if s != nil || err != nil {
			return s, err
		}
		select {
		case <-tried:
			if err, closed := c.without(); closed {
				return nil, err
			}
		case <-ctx.Done():
			err, _ := c.without()
			return nil, err
		}
	}
}

// lastFailure returns why there is no session, and whether the backend is closed.
func (c *conversation) without() (why error, closed bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.err, c.closed
}

// current returns the live session. If there is none, it starts opening one and returns a channel
// that is closed when that try finishes.
func (c *conversation) current() (leases.Session, <-chan struct{}, error) {
	c.mu.Lock()
	s := c.session
	c.mu.Unlock()
	if s != nil {
		select {
		case <-s.Done():
			c.give(s, s.Err())
		default:
			return s, nil, nil
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.session != nil {
		return c.session, nil, nil
	}
	if c.opening == nil {
		tried, failed := make(chan struct{}), c.failed
		if !c.client.spawn(func() { c.open(tried, failed) }) {
			return nil, nil, errClosed
		}
		c.opening = tried
	}
	return nil, c.opening, nil
}

// open tries once to open a session. All waiters share the try, so it uses none of their contexts.
func (c *conversation) open(tried chan struct{}, failed int) {
	defer close(tried)
	urgency := c.client.urgency()
	sleep(c.client.ctx, c.client.clock, backoff(failed, urgency))
	// Raise the timeout after each failure, in case the network is just slow.
	limit := min(maxPatience, max(urgency, minPatience)<<min(failed, 4))
	ctx, cancel := atMost(c.client.ctx, limit)
	defer cancel()
	s, err := c.backend.Open(ctx, c.client.session, c.client.hear)

	c.mu.Lock()
	defer c.mu.Unlock()
	c.opening = nil
	if err != nil {
		// A typed error from the backend already explains the failure.
		if ctx.Err() != nil && !matches(err, leases.ErrUnavailable, leases.ErrNotLeader, leases.ErrNoQuorum, leases.ErrWrongCluster) {
			err = fmt.Errorf("%w: %w", &leases.UnavailableError{Reason: fmt.Sprintf("cannot reach a serving node within %v", limit)}, err)
		}
		c.failed++
		c.err, c.closed = err, errors.Is(err, leases.ErrClosed)
		level := slog.LevelDebug
		if c.failed == 1 {
			level = slog.LevelInfo
		}
		c.client.log.Log(ctx, level, "failed to connect to a serving node", "try", c.failed, "error", err)
		return
	}
	c.session, c.failed, c.closed = s, 0, false
	c.client.log.Info("connected", "node", s.Info().Node)
}

// call makes one request. It waits up to 2*d for a session, and fails with leases.ErrUnknownOutcome
// if no response arrives within d (see adjustTimeout). A timeout or repeated transient errors
// discard the session.
func (c *conversation) ask(ctx context.Context, d time.Duration, r request) error {
	s, err := c.find(ctx, 2*d)
	if err != nil {
		return err
	}
	limited, cancel := context.WithTimeoutCause(ctx, c.stretched(d), errLate)
	defer cancel()
	began := time.Now() // same clock as the timeout
	err = r(limited, s)
	took := time.Since(began)
	switch {
	case err == nil || ctx.Err() == nil && limited.Err() == nil:
		c.answered(s, err, took <= d)
	case ctx.Err() == nil:
		c.unanswered(s, took)
	}
	return err
}

// getWithin is get with a timeout.
func (c *conversation) find(ctx context.Context, d time.Duration) (leases.Session, error) {
	if s, _, err := c.current(); s != nil || err != nil {
		return s, err
	}
	ctx, cancel := atMost(ctx, d)
	defer cancel()
	return c.with(ctx)
}

// callUntilFinal retries r until the response is final, ctx ends or the backend is closed. tries is
// the number of tries already made.
func (c *conversation) until(ctx context.Context, d time.Duration, r request, tries int) error {
	for {
		sleep(ctx, c.client.clock, backoff(tries, d))
		err := c.ask(ctx, d, r)
		if final(err) || ctx.Err() != nil {
			return err
		}
		if _, closed := c.without(); closed {
			return err
		}
		tries++
	}
}

// adjustTimeout doubles d for each recent timeout, so that a slow network is not mistaken for a
// hung node forever.
func (c *conversation) stretched(d time.Duration) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return min(maxPatience, d<<min(c.late, 4))
}

// onResponse records a response from s, and discards s if another node should be tried.
func (c *conversation) answered(s leases.Session, err error, inTime bool) {
	if c.count(s, err, inTime) {
		c.give(s, err)
	}
}

// countStrike updates the failure counters and reports whether to discard s.
func (c *conversation) count(s leases.Session, err error, inTime bool) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.session != s: // late response from an earlier session
		return false
	case inTime:
		c.late = 0
	}
	if certain(err) {
		c.strikes = 0
		return false
	}
	c.strikes++
	return c.strikes >= maxStrikes || matches(err, leases.ErrNotLeader, leases.ErrNoQuorum)
}

// onTimeout discards s because its node may be hung.
func (c *conversation) unanswered(s leases.Session, after time.Duration) {
	c.end(s, fmt.Errorf("%w: no response within %v", leases.ErrUnknownOutcome, after), 1)
}

// discard closes s, so that the next request opens a new session.
func (c *conversation) give(s leases.Session, why error) { c.end(s, why, 0) }

// end closes s if it is still the current session. Concurrent failures therefore count only once.
func (c *conversation) end(s leases.Session, why error, late int) {
	c.mu.Lock()
	present := c.session == s
	if present {
		c.session, c.strikes, c.err = nil, 0, why
		c.late += late
	}
	c.mu.Unlock()
	if present {
		c.client.log.Info("disconnected", "node", s.Info().Node, "error", why)
		s.Close()
	}
}

// close closes the current session. No requests may follow.
func (c *conversation) close() {
	c.mu.Lock()
	s := c.session
	c.session = nil
	c.mu.Unlock()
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
