package statesync

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/coordd/coordd/leases"
)

func TestSlowSubscriberOverflowsAlone(t *testing.T) {
	a := newNotifier[int]()
	even := func(n int) bool { return n%2 == 0 }
	slow, leave := a.subscribe(even)
	defer leave()
	quick, leave := a.subscribe(even)
	defer leave()
	taken := 0
	take := func() {
		all, err := a.take(t.Context(), quick)
		if taken += len(all); err != nil {
			t.Fatal(err)
		}
	}
	for n := range 2 * maxBacklog {
		a.changed(n)
		a.changed(0) // duplicates count once
		if n == maxBacklog {
			take()
		}
	}
	if len(slow.changed) != maxBacklog {
		t.Errorf("%d changes are kept, want %d", len(slow.changed), maxBacklog)
	}
	take()
	if taken != maxBacklog+1 { // 0 was taken twice
		t.Errorf("the fast subscriber took %d changes, want %d", taken, maxBacklog+1)
	}
	a.changed(2 * maxBacklog)
	a.changed(2*maxBacklog + 2)
	if len(slow.changed) != 0 {
		t.Errorf("%d changes are kept after an overflow, want none", len(slow.changed))
	}
	take()
	if taken != maxBacklog+3 {
		t.Errorf("the fast subscriber took %d changes, want %d", taken, maxBacklog+3)
	}
	if all, err := a.take(t.Context(), slow); !errors.Is(err, leases.ErrUnavailable) || len(all) != 0 ||
		!strings.Contains(err.Error(), "10000") {
		t.Errorf("got %d changes and %v, want an overflow error", len(all), err)
	}
	stopped, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := a.take(stopped, quick); !errors.Is(err, context.Canceled) {
		t.Errorf("got %v, want context.Canceled", err)
	}
}
