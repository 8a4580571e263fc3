// Package remote holds what the stores that are reached over a network share: retries, the outcome of
// a write, checksums and credentials.
package remote

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/logqueue"
	"github.com/coordd/coordd/internal/retry"
	"github.com/coordd/coordd/leases/clock"
)

const (
	// DefaultTimeout limits a call, unless the caller's context sets a tighter limit.
	DefaultTimeout = 5 * time.Second
	// AdminTimeout limits a request that only an operator's command sends.
	AdminTimeout = 15 * time.Second
	// ConnectTimeout limits a dial or handshake. It continues after its call has given up, so that a
	// later call finds the connection even if no single call has the time to open one.
	ConnectTimeout = 5 * time.Second

	// MaxTries limits the tries of one call.
	MaxTries = 5
	// BaseBackoff is the longest wait before the second try. It doubles with each further try.
	BaseBackoff = 50 * time.Millisecond

	// dropInterval is the least time between two drops of the pool, so that a store that is merely
	// slow is not flooded with handshakes. It lets the connections after a drop finish opening.
	dropInterval = 2 * ConnectTimeout
	// reconnectInterval replaces dropInterval for a store that fails promptly. It limits how long a
	// refusal can outlive its cause.
	reconnectInterval = ConnectTimeout
	// minSilence is the shortest timeout that casts doubt on a connection.
	minSilence = 100 * time.Millisecond
)

// Outcome classifies the result of one try.
type Outcome int

const (
	Succeeded Outcome = iota // the store gave a usable response, which may be a failed condition
	Rejected                 // not applied, and a retry would fail too
	Retryable                // not applied: throttled or never sent
	Lost                     // sent without a definite response, so it may have been applied
)

// Request makes one try. It returns an error unless the outcome is Succeeded.
type Request func(context.Context) (Outcome, error)

// Options configures a Caller.
type Options struct {
	Name     string        // of the store
	Provider string        // see arbiter.Health
	Timeout  time.Duration // limit per call, including retries; default: DefaultTimeout
	Log      *slog.Logger  // default: discard
	Clock    clock.Clock   // default: the system clock
	// DropIdle closes the pooled connections without blocking, and busy ones when their calls end.
	// When one has failed, the others have often failed too, for example because a NAT forgot them.
	// Each would cost a call to find out.
	DropIdle func()
}

// Caller retries a store's requests and tracks its health. It is safe for concurrent use.
type Caller struct {
	Options
	flushLog func(context.Context)

	mu      sync.Mutex // guards the fields below
	health  arbiter.Health
	dropped map[time.Duration]clock.Instant // when DropIdle was last called, by the interval that applied
}

// NewCaller returns a Caller whose Options have the defaults filled in. Call Close when done.
func NewCaller(o Options) *Caller {
	c := &Caller{Options: o, health: arbiter.Health{Store: o.Name, Provider: o.Provider, Reachable: true}}
	c.dropped = map[time.Duration]clock.Instant{}
	c.Timeout = cmp.Or(o.Timeout, DefaultTimeout)
	c.Log, c.flushLog = logqueue.Wrap(cmp.Or(o.Log, slog.New(slog.DiscardHandler)))
	c.Clock = cmp.Or(o.Clock, clock.System())
	return c
}

// Close closes the idle connections and flushes the log.
func (c *Caller) Close() {
	c.DropIdle()
	c.flushLog(context.Background())
}

// Health summarizes the recent calls.
func (c *Caller) Health() arbiter.Health {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.health
}

// Do runs request with retries and updates the health. anyLost reports whether a try was Lost. err
// is nil if the last try succeeded.
func (c *Caller) Do(ctx context.Context, request Request) (anyLost bool, err error) {
	if err := arbiter.ContextErr(ctx); err != nil {
		return false, err
	}

	anyLost, err = c.retry(ctx, c.Timeout, request)
	if err != nil && errors.Is(ctx.Err(), context.Canceled) {
		return anyLost, err // cancellation says nothing about the store's health
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.health.Reachable = err == nil
	c.health.Err = err
	if err != nil {
		c.health.Errors++
	}
	return anyLost, err
}

// Admin runs an idempotent request with retries, for up to AdminTimeout.
func (c *Caller) Admin(ctx context.Context, request Request) error {
	_, err := c.retry(ctx, AdminTimeout, request)
	return err
}

// retry lets each try use all of the remaining time. Abandoning a slow try would close its
// connection and put a duplicate at the end of the store's queue (V19).
func (c *Caller) retry(ctx context.Context, timeout time.Duration, request Request) (anyLost bool, err error) {
	ctx, cancel := context.WithTimeoutCause(ctx, timeout, fmt.Errorf("call timed out after %v", timeout))
	defer cancel()
	for n := 1; ; n++ {
		var v Outcome
		v, err = c.try(ctx, request)
		anyLost = anyLost || v == Lost
		if v == Succeeded || v == Rejected {
			return anyLost, err
		}
		if n == MaxTries || clock.Wait(ctx, c.Clock, c.Clock.Now().Add(backoff(n))) != nil {
			break
		}
	}
	if ctxErr := arbiter.ContextErr(ctx); ctxErr != nil && !errors.Is(err, context.Cause(ctx)) {
		err = fmt.Errorf("%w: %w", ctxErr, err)
	}
	return anyLost, err
}

// backoff returns the wait before try n+1, with full jitter so that callers do not retry together.
func backoff(n int) time.Duration {
	return retry.FullJitter(n-1, BaseBackoff, BaseBackoff<<MaxTries) + 1
}

func (c *Caller) try(ctx context.Context, request Request) (Outcome, error) {
	begin := c.Clock.Now()
	v, err := request(ctx)
	took := c.Clock.Now().Sub(begin)
	switch {
	case v == Rejected, v == Lost && ctx.Err() == nil:
		c.Reconnect()
	case v == Lost && ctx.Err() == context.DeadlineExceeded && took >= minSilence && c.mayDrop(dropInterval):
		c.DropIdle()
	}
	if v == Succeeded || v == Rejected {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.health.RoundTrip = took
		return v, err
	}
	if e, ok := errors.AsType[*CredentialError](err); ok {
		err = e // the store is not to blame
	} else if ctxErr := arbiter.ContextErr(ctx); ctxErr != nil {
		err = ctxErr // more specific than the SDK's error
	}

	c.Log.Debug("arbiter request failed", "store", c.Name, "err", err, "sent", v == Lost)
	return v, err
}

// Reconnect replaces the connections, at most once per reconnectInterval. A refusal can stick to a
// connection: a session keeps its settings, and a DNS change does not move it to the new server.
func (c *Caller) Reconnect() {
	if c.mayDrop(reconnectInterval) {
		c.DropIdle()
	}
}

func (c *Caller) mayDrop(interval time.Duration) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := c.Clock.Now()
	if last, ok := c.dropped[interval]; ok && now.Sub(last) < interval {
		return false
	}
	c.dropped[interval] = now
	return true
}
