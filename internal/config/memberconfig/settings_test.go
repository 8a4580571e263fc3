package memberconfig

import (
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/internal/testing/bubble"
)

// slowStore takes a while to close.
type slowStore struct {
	arbiter.Lister
	delay  time.Duration
	closed chan struct{}
}

func (s slowStore) Close() {
	time.Sleep(s.delay)
	close(s.closed)
}

func TestCloseWaitsOnlyBrieflyForAStore(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		for _, delay := range []time.Duration{time.Millisecond, time.Minute} {
			store := slowStore{delay: delay, closed: make(chan struct{})}
			settings := &Settings{stores: []replicated.Replica{{Store: store}}}

			start := time.Now()
			settings.Close()
			if got, want := time.Since(start), min(delay, closeTimeout); got != want {
				t.Errorf("with a store that needs %v: Close took %v, want %v", delay, got, want)
			}

			<-store.closed
		}
	})
}
