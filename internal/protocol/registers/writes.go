package registers

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/leases/clock"
)

// WriteMonitor is a store that records whether writes work. Reads do not show that, because
// permissions and throughput limits are separate. It is safe for concurrent use.
type WriteMonitor struct {
	arbiter.Store
	Clock     clock.Clock
	Tolerance func() time.Duration // how long writes must keep failing before Err reports it

	mu           sync.Mutex    // guards the fields below
	last         clock.Instant // end of the latest write
	lastErr      error         // its error
	firstFailure clock.Instant // valid if lastErr is set
}

// CompareAndSwap implements arbiter.Store.
func (m *WriteMonitor) CompareAndSwap(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
	err := m.Store.CompareAndSwap(ctx, key, from, w)
	if errors.Is(ctx.Err(), context.Canceled) {
		return err
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	m.last = m.Clock.Now()
	if m.lastErr == nil {
		m.firstFailure = m.last
	}
	if m.lastErr = err; errors.Is(err, arbiter.ErrConflict) {
		m.lastErr = nil
	}
	return err
}

// Succeeded reports whether the latest write worked and ended within the given time.
func (m *WriteMonitor) Succeeded(within time.Duration) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.last != 0 && m.lastErr == nil && m.Clock.Now().Sub(m.last) < within
}

// Err returns an error if all writes have failed for at least Tolerance.
func (m *WriteMonitor) Err() error { return m.ErrAfter(m.Tolerance()) }

// ErrAfter is like Err with another tolerance.
func (m *WriteMonitor) ErrAfter(tolerance time.Duration) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.lastErr == nil || m.last.Sub(m.firstFailure) < tolerance {
		return nil
	}
	return fmt.Errorf("writes fail: %w", arbiter.Cause(m.lastErr))
}
