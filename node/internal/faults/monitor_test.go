package faults

import (
	"fmt"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases/clock"
)

func TestUnstablePart(t *testing.T) {
	for _, tc := range []struct {
		name     string
		failures int
		interval time.Duration
		want     bool
	}{
		{"two failures", 2, 10 * time.Second, false},
		{"three failures", 3, 10 * time.Second, true},
		{"one outage that hits many calls", 40, 100 * time.Millisecond, false},
		{"frequent failures", 12, time.Second, true},
		{"rare failures", 10, 31 * time.Second, false},
	} {
		t.Run(tc.name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				m := NewMonitor("n1", clock.NewRuntime())
				for range tc.failures {
					time.Sleep(tc.interval)
					m.LinkRecovered("n2")
				}

				if got := m.LinkUnstable("n2"); got != tc.want {
					t.Errorf("got unstable = %t, want %t", got, tc.want)
				}
				if m.LinkUnstable("n3") || len(m.UnstableStores()) > 0 {
					t.Error("another part is unstable")
				}

				time.Sleep(Window)
				if m.LinkUnstable("n2") {
					t.Errorf("the link is still unstable after %v", Window)
				}
			})
		})
	}
}

func TestFormerMembersAreForgotten(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := NewMonitor("n1", clock.NewRuntime())
		for i := range 100 {
			time.Sleep(Window)
			m.LinkRecovered(fmt.Sprint("replica-", i))
		}

		if n := len(m.incidents); n != 1 {
			t.Errorf("got the incidents of %d links, want 1", n)
		}
	})
}

func TestSlowDisk(t *testing.T) {
	for _, tc := range []struct {
		name   string
		writes int
		took   time.Duration
		want   bool
	}{
		{"somewhat slow", 500, 80 * time.Millisecond, false},
		{"always slow", 20, 300 * time.Millisecond, true},
		{"a few stalls", 3, 1500 * time.Millisecond, true},
		{"one pause of the process", 1, 30 * time.Second, false},
	} {
		t.Run(tc.name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				m := NewMonitor("n1", clock.NewRuntime())
				for range tc.writes {
					time.Sleep(tc.took)
					m.WriteFinished(tc.took)
				}

				if delay := m.DiskDelay(); (delay >= SlowDisk) != tc.want {
					t.Errorf("got a delay of %v, want slow = %t", delay, tc.want)
				}

				time.Sleep(Window)
				if delay := m.DiskDelay(); delay != 0 {
					t.Errorf("got a delay of %v after %v, want none", delay, Window)
				}
			})
		})
	}
}
