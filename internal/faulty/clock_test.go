package faulty

import (
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/leases/clock"
)

type manualClock struct {
	mu  sync.Mutex // guards now
	now clock.Instant
}

func (h *manualClock) Now() clock.Instant {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.now
}

func (h *manualClock) advance(d time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.now = h.now.Add(d)
}

func TestClockFollowsRate(t *testing.T) {
	real := &manualClock{now: 1000}
	c := NewClock(real)
	began := c.Now()
	real.advance(time.Second)
	c.SetRate(3)
	real.advance(time.Second)
	if got, want := c.Now().Sub(began), 4*time.Second; got != want {
		t.Errorf("got %v, want %v: one second at rate 1 and one at rate 3", got, want)
	}
	if got, want := c.ToReal(c.Now().Add(3*time.Second)), real.Now().Add(time.Second); got != want {
		t.Errorf("got %v, want %v", got, want)
	}
	c.SetRate(1)
	real.advance(time.Second)
	if got, want := c.Now().Sub(began), 5*time.Second; got != want {
		t.Errorf("got %v, want %v after resetting the rate", got, want)
	}
}

func TestClockCatchesUpAfterPause(t *testing.T) {
	real := &manualClock{}
	c := NewClock(real)
	deadline := c.Now().Add(2 * time.Second)
	c.Pause()
	at := c.Now()
	real.advance(5 * time.Second)
	if c.Now() != at {
		t.Error("paused clock advanced")
	}
	if got, want := c.ToReal(deadline), clock.Instant(2*time.Second); got != want {
		t.Errorf("got deadline %v, want %v: a pause must not extend it", got, want)
	}
	c.Resume()
	if got, want := c.Now().Sub(at), 5*time.Second; got != want {
		t.Errorf("got %v, want %v: the clock must catch up on resume", got, want)
	}
}
