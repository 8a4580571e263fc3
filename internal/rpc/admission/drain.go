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

// ClientSet holds the connections that were a member's clients at one time. Members' connections, standbys and
// idle sessions are not clients.
type ClientSet struct {
	conns []*gatedConn
}

// Current returns this member's clients. They stay in the set if their sessions end, as when the leader changes.
func (l *ClientLimit) Current() ClientSet {
	l.mu.Lock()
	defer l.mu.Unlock()

	return ClientSet{conns: slices.Collect(maps.Keys(l.here))}
}

// Len returns the number of clients.
func (s ClientSet) Len() int { return len(s.conns) }

// DrainTime returns the period that Drain needs. It is 0 if there are only a few clients.
func (s ClientSet) DrainTime() time.Duration {
	clients := max(s.Len()-freeReconnects, 0)
	return time.Duration(clients) * drainInterval
}

// Drain closes the connections at even intervals, so that the clients do not all reconnect at once when the
// member stops. It returns after the given period, or when ctx ends.
//
// A client that connects again is served, because it may have no way to another member.
func (s ClientSet) Drain(ctx context.Context, period time.Duration) {
	start := time.Now()
	ctx, cancel := context.WithTimeout(ctx, period)
	defer cancel()

	var closing sync.WaitGroup
	defer closing.Wait()

	for i, c := range s.conns {
		due := start.Add(period * time.Duration(i) / time.Duration(s.Len()))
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
