package clock

import (
	"sync"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/coordd/coordd/internal/testing/bubble"
)

// machine simulates the kernel's clocks. Each reading takes 20ns.
type machine struct {
	mono, suspended, stepped time.Duration
	bootReadings             int
	interrupt                func() // if not nil, runs before and after each reading
}

func (m *machine) boot() Instant { return Instant(time.Hour + m.mono + m.suspended) }

func (m *machine) read(value func() time.Duration) time.Duration {
	if m.mono += 20; m.interrupt != nil {
		m.interrupt()
		defer m.interrupt()
	}
	return value()
}

func (m *machine) clock() *cached {
	return &cached{
		boot: func() Instant {
			m.bootReadings++
			return Instant(m.read(func() time.Duration { return time.Duration(m.boot()) }))
		},
		runtime: func() (mono, skew time.Duration, ok bool) { // in the order of time.Now
			wall := m.read(func() time.Duration { return 1e18 + m.mono + m.suspended + m.stepped })
			mono = m.read(func() time.Duration { return m.mono })
			return mono, wall - mono, true
		},
	}
}

// check requires a reading that the boot clock had during the call.
func (m *machine) check(t rapid.TB, c Clock) Instant {
	t.Helper()
	earliest := m.boot().Add(-tolerance)
	now := c.Now()
	if now < earliest || now > m.boot() {
		t.Fatalf("got %d, want %d to %d", now, earliest, m.boot())
	}
	return now
}

func TestCachedReadsBootClockOnlyWhenNeeded(t *testing.T) {
	for name, c := range map[string]struct {
		change   machine
		readings int
	}{
		"nothing":                  {machine{}, 0},
		"suspend":                  {machine{suspended: time.Minute}, 1},
		"short suspend":            {machine{suspended: 2 * tolerance}, 1},
		"step forward":             {machine{stepped: time.Hour}, 1},
		"step back":                {machine{stepped: -time.Hour}, 1},
		"suspend hidden by a step": {machine{mono: maxAge, suspended: time.Minute, stepped: -time.Minute}, 1},
	} {
		t.Run(name, func(t *testing.T) {
			m := new(machine)
			clock := m.clock()
			m.check(t, clock)
			c.change.mono += m.mono
			*m = c.change
			for range 100 {
				m.check(t, clock)
			}
			if m.bootReadings != c.readings {
				t.Errorf("got %d readings of the boot clock, want %d", m.bootReadings, c.readings)
			}
		})
	}
}

// Suspends, steps, preemptions and other callers can come between any two readings.
func TestCachedSurvivesInterruptions(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		m := new(machine)
		clock, last, depth := m.clock(), Instant(0), 0
		call := func() {
			before := last
			now := m.check(t, clock)
			if now < before {
				t.Fatalf("got %d after %d", now, before)
			}
			last = max(last, now)
		}
		events := []func(){
			func() { m.suspended += time.Minute },
			func() { m.stepped += time.Hour },
			func() { m.stepped -= 7 * time.Second },
			func() { m.mono, m.suspended, m.stepped = m.mono+maxAge, m.suspended+time.Minute, m.stepped-time.Minute },
			func() { m.mono += tolerance / 3 },
			func() { m.mono += maxAge / 2 },
			func() { m.mono += time.Minute },
			func() {
				if depth++; depth < 3 {
					call()
				}
				depth--
			},
		}
		m.interrupt = func() {
			if i := rapid.IntRange(-6*len(events), len(events)-1).Draw(t, "event"); i >= 0 {
				events[i]()
			}
		}
		for range 50 {
			call()
		}
	})
}

// The same for one interruption, at every point of a refresh.
func TestCachedSurvivesInterruptedRefresh(t *testing.T) {
	for _, change := range []machine{{suspended: time.Minute}, {mono: maxAge / 2}, {mono: time.Minute}} {
		for point := range 10 {
			m, n := new(machine), 0
			m.interrupt = func() {
				if n++; n == point+1 {
					m.mono, m.suspended = m.mono+change.mono, change.suspended
				}
			}
			clock := m.clock()
			m.check(t, clock)
			m.check(t, clock)
		}
	}
}

// checkKernel compares c with the kernel's boot clock.
func checkKernel(t *testing.T, c Clock) {
	for range 10_000 {
		if before, now, after := readBootClock(), c.Now(), readBootClock(); now < before.Add(-tolerance) ||
			now > after {
			t.Errorf("got %d, want %d to %d", now, before, after)
			return
		}
	}
}

func TestSystemTracksBootClock(t *testing.T) {
	var readers sync.WaitGroup
	for range 4 {
		readers.Go(func() { checkKernel(t, System()) })
	}
	readers.Wait()
	if system.bypass.Load() {
		t.Error("the cache is not in use")
	}
}

func TestCachedIgnoresVirtualTime(t *testing.T) {
	clock := &cached{boot: readBootClock, runtime: readRuntime}
	checkKernel(t, clock)
	bubble.Test(t, func(t *testing.T) {
		checkKernel(t, clock)
		time.Sleep(100 * 365 * 24 * time.Hour)
		checkKernel(t, clock)
	})
	checkKernel(t, clock)
}
