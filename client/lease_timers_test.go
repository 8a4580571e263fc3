package client

import (
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// Entries pop in deadline order, and the timer is never set later than the earliest one.
func TestTimerQueueMatchesModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		a := timerQueue{clock: clock.NewRuntime(), onTimer: func() {}}
		defer a.stop()
		all := make([]timerEntry, 20)
		due := map[*timerEntry]clock.Instant{}
		far := clock.Instant(time.Hour) // so that the timer never fires
		instant := rapid.Int64Range(0, 100)
		t.Repeat(map[string]func(*rapid.T){
			"put": func(t *rapid.T) {
				one, at := &all[rapid.IntRange(0, len(all)-1).Draw(t, "entry")],
					far+clock.Instant(instant.Draw(t, "at"))
				a.schedule(one, at)
				due[one] = at
			},
			"drop": func(t *rapid.T) {
				one := &all[rapid.IntRange(0, len(all)-1).Draw(t, "entry")]
				a.remove(one)
				delete(due, one)
			},
			"take": func(t *rapid.T) {
				then, last := far+clock.Instant(instant.Draw(t, "then")), clock.Instant(0)
				for one := a.popDue(then); one != nil; one = a.popDue(then) {
					at, ok := due[one]
					if !ok || at != one.at || at > then || at < last {
						t.Fatalf("cutoff %d: popped %d after %d, want one of %v", then, one.at, last, due)
					}
					last = at
					delete(due, one)
				}
				for _, at := range due {
					if at <= then {
						t.Fatalf("entry at %d remains after cutoff %d", at, then)
					}
				}
				a.rearm()
			},
			"": func(t *rapid.T) {
				if len(a.entries) != len(due) {
					t.Fatalf("%d entries, want %d", len(a.entries), len(due))
				}
				for one, at := range due {
					if one.position == 0 || a.entries[one.position-1] != one {
						t.Fatalf("the entry at %d has the wrong heap index", at)
					}
					if !a.armed || a.firesAt > at {
						t.Fatalf("timer armed: %v, for %d; want %d or earlier", a.armed, a.firesAt, at)
					}
				}
			},
		})
	})
}

func TestLeaseTimerFiresOnceAtDeadline(t *testing.T) {
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	bubble.Test(t, func(t *testing.T) {
		rnd := rand.New(rand.NewPCG(seed, 3))
		now := clock.NewRuntime()
		want := map[*Lease]clock.Instant{} // pending deadlines
		var mu sync.Mutex
		w := newLeaseTimers(now, func(l *Lease) {
			mu.Lock()
			defer mu.Unlock()
			if at, ok := want[l]; !ok || at != now.Now() {
				t.Errorf("fired at %d, want %d (scheduled: %v)", now.Now(), at, ok)
			}
			delete(want, l)
		})
		all := make([]Lease, 50)
		for i := range all {
			all[i].initTracking(new(tracking))
		}
		for range 2000 {
			l := &all[rnd.IntN(len(all))]
			mu.Lock()
			if rnd.IntN(4) == 0 {
				delete(want, l)
				w.cancel(&l.expiry)
			} else {
				want[l] = now.Now().Add(time.Duration(rnd.Int64N(int64(3*time.Second)) + 1))
				w.schedule(&l.expiry, want[l])
			}
			mu.Unlock()
			time.Sleep(time.Duration(rnd.Int64N(int64(100 * time.Millisecond))))
		}
		time.Sleep(time.Minute)
		mu.Lock()
		defer mu.Unlock()
		if len(want) != 0 {
			t.Errorf("%d entries never fired", len(want))
		}
	})
}

// counted is a clock that counts how often it is read.
type counted struct {
	clock.Clock
	readings atomic.Int64
}

func (c *counted) Now() clock.Instant {
	c.readings.Add(1)
	return c.Clock.Now()
}

// The client polls the clock a few times per second, regardless of the number of leases.
func TestLeasesShareClockPolling(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		const n = 1000
		now := &counted{Clock: clock.NewRuntime()}
		a := c.client(WithClock(now))
		defer closeClient(t, a)
		all := make([]*Lease, n)
		for i := range all {
			all[i] = acquire(t, a, fmt.Sprint(i), WithTTL(leases.MaxTTL))
		}
		before := now.readings.Load()
		time.Sleep(time.Minute) // before the first renewal
		synctest.Wait()         // for the polls that are due now
		if got := now.readings.Load() - before; got < 120 || got > 1000 {
			t.Errorf("the clock was read %d times in a minute, want 120 to 1000", got)
		}
		before = now.readings.Load()
		release(t, acquire(t, a, "another"))
		if got := now.readings.Load() - before; got > 10 {
			t.Errorf("an acquire and release read the clock %d times, want 10 at most", got)
		}
		for _, l := range all {
			release(t, l)
		}
	})
}
