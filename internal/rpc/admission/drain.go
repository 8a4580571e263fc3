package admission

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/retry"

	"github.com/coordd/coordd/internal/protocol/quotas"
)

// DrainTime returns the period that Drain needs for the current clients. It is 0 if there are only a few.
func (l *ClientLimit) DrainTime() time.Duration {
	clients := max(l.Here()-freeReconnects, 0)
	return time.Duration(clients) * drainInterval
}

// Drain closes the connections of the current clients at even intervals, so that they do not all reconnect
// at once when the member stops. It returns after the given period, or when ctx ends.
//
// Members' connections, standbys and idle sessions are not clients, and stay open. A client that connects
// again is served, because it may have no way to another member.
func (l *ClientLimit) Drain(ctx context.Context, period time.Duration) {
	start := time.Now()
	ctx, cancel := context.WithTimeout(ctx, period)
	defer cancel()

	l.mu.Lock()
	conns := slices.Collect(maps.Keys(l.here))
	l.mu.Unlock()

	var closing sync.WaitGroup
	defer closing.Wait()

	for i, c := range conns {
		due := start.Add(period * time.Duration(i) / time.Duration(len(conns)))
		if !retry.Sleep(ctx, time.Until(due)) {
			return
		}

		closing.Go(func() { c.closeAfterCalls(ctx) })
	}

	<-ctx.Done()
}

// closeAfterCalls closes c once its calls have finished, or after drainCallTimeout. It leaves c open if ctx
// ends first. It does not wait for a quotas.HolderCall, which is safe to repeat.
func (c *gatedConn) closeAfterCalls(ctx context.Context) {
	calls := &c.calls[quotas.OtherCall]
	deadline := time.Now().Add(drainCallTimeout)

	for time.Now().Before(deadline) {
		// A response is written just after its call has ended, so one check is not enough.
		wasIdle := calls.Load() == 0
		if !retry.Sleep(ctx, drainPoll) {
			return
		}

		if wasIdle && calls.Load() == 0 {
			break
		}
	}

	c.Close()
}
