package remote

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/retry"
)

const (
	// FetchTimeout limits one attempt to get credentials.
	FetchTimeout = 10 * time.Second
	// rereadInterval is how often credentials without an expiry are fetched, to notice a replacement.
	rereadInterval = 5 * time.Minute
	// The wait between two fetches is at least minFetchInterval. Failures add up to maxFetchBackoff.
	minFetchInterval = time.Second
	maxFetchBackoff  = 4 * time.Second
	// While the store rejects every new value, the wait doubles up to maxRejectedInterval.
	maxRejectedInterval = 15 * time.Second
)

// CredentialError means that a store's credentials could not be obtained.
type CredentialError struct {
	Source string
	Err    error
}

func (e *CredentialError) Error() string {
	oneLine := strings.Join(strings.Fields(e.Err.Error()), " ")
	return fmt.Sprintf("cannot get credentials from %s: %.600s", e.Source, oneLine)
}

func (e *CredentialError) Unwrap() error { return e.Err }

// Credential caches a token, key or password. It fetches the next one in the background, halfway
// through the lifetime, so callers do not notice an outage of the source that ends before the expiry.
// It is safe for concurrent use.
type Credential[T any] struct {
	source string
	fetch  func(context.Context) (T, time.Time, error)
	ctx    context.Context // ends at Close
	stop   context.CancelFunc

	mu                        sync.Mutex // guards the fields below
	value                     T
	fetched                   time.Time // zero until there is a value
	refreshAt, expires        time.Time
	running                   chan struct{} // closed when the current fetch ends; nil if there is none
	err                       error         // of the last fetch
	failures                  int
	rejectedSince, rejectedAt time.Time // the first and last of the recent rejections
}

// NewCredential returns an empty cache. source completes "credentials from". fetch returns a value
// and its expiry, which is zero if it has none. It is abandoned after FetchTimeout even if it ignores
// its context, so it must share no lock with its next call.
func NewCredential[T any](source string, fetch func(context.Context) (T, time.Time, error)) *Credential[T] {
	c := &Credential[T]{source: source, fetch: fetch}
	c.ctx, c.stop = context.WithCancel(context.Background())
	return c
}

// Close cancels the current fetch.
func (c *Credential[T]) Close() { c.stop() }

// Get returns the cached value. It waits for a fetch if there is no value or the value has expired,
// and the fetch continues if ctx ends. While the source is failing, Get returns an expired value
// too, since only the store knows whether it still works. Errors are of type *CredentialError.
func (c *Credential[T]) Get(ctx context.Context) (value T, _ error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	expired := !c.expires.IsZero() && !now.Before(c.expires) && c.err == nil
	if expired || !now.Before(c.refreshAt) {
		c.start()
	}
	if done := c.running; done != nil && (expired || c.fetched.IsZero()) {
		c.mu.Unlock()
		select {
		case <-done:
		case <-ctx.Done():
		}
		c.mu.Lock()
		if c.running == done && c.err == nil {
			return value, &CredentialError{c.source, errors.New("no response yet")}
		}
	}
	if c.fetched.IsZero() {
		return value, c.err
	}
	return c.value, nil
}

// Rejected fetches a new value because the store did not accept the current one. It returns the
// store's error with the source's name, and with the source's own error if it is failing.
func (c *Credential[T]) Rejected(err error) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err != nil { // Get is already retrying
		return fmt.Errorf("%w, and the store rejected the previous ones: %w", c.err, err)
	}
	if time.Since(c.rejectedAt) > maxRejectedInterval {
		c.rejectedSince = time.Now()
	}

	c.rejectedAt = time.Now()
	wait := min(max(c.fetched.Sub(c.rejectedSince), minFetchInterval), maxRejectedInterval)
	if soon := c.fetched.Add(wait); c.rejectedAt.Before(soon) {
		c.refreshAt = soon
	} else {
		c.start()
	}
	return fmt.Errorf("%w (credentials from %s)", err, c.source)
}

// start begins a fetch unless one is running. The caller holds c.mu.
func (c *Credential[T]) start() {
	if c.running == nil {
		c.running = make(chan struct{})
		go c.refresh()
	}
}

func (c *Credential[T]) refresh() {
	ctx, cancel := context.WithTimeoutCause(c.ctx, FetchTimeout, fmt.Errorf("no response after %v", FetchTimeout))
	defer cancel()
	type result struct {
		value   T
		expires time.Time
		err     error
	}

	results := make(chan result, 1)
	go func() {
		value, expires, err := c.fetch(ctx)
		results <- result{value, expires, err}
	}()

	var r result
	select {
	case r = <-results:
	case <-ctx.Done():
		r.err = context.Cause(ctx)
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	close(c.running)
	c.running = nil
	now := time.Now()
	wait := rereadInterval
	if r.err != nil {
		wait = minFetchInterval + retry.FullJitter(c.failures, minFetchInterval, maxFetchBackoff)
		c.err = &CredentialError{c.source, r.err}
		c.failures = c.failures + 1
	} else {
		if !r.expires.IsZero() {
			wait = max(r.expires.Sub(now)/2, minFetchInterval)
		}
		c.value = r.value
		c.fetched = now
		c.expires = r.expires
		c.err = nil
		c.failures = 0
	}

	c.refreshAt = now.Add(wait)
}

// ReadSecret returns a file's content without its final line break. An empty file is an error.
func ReadSecret(file string) (string, error) {
	content, err := os.ReadFile(file)
	secret := strings.TrimRight(string(content), "\r\n")
	if err == nil && secret == "" {
		err = fmt.Errorf("%s is empty", file)
	}
	return secret, err
}
