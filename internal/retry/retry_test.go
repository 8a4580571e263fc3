package retry

import (
	"testing"
	"time"
)

func TestExponentialDoublesUpToLimit(t *testing.T) {
	for n, want := range map[int]time.Duration{0: 3, 1: 6, 5: 96, 6: 100, 62: 100, 1000: 100} {
		if got := Exponential(n, 3, 100); got != want {
			t.Errorf("Exponential(%d, 3, 100) = %d, want %d", n, got, want)
		}
	}
}

func TestFullJitterCoversRange(t *testing.T) {
	seen := map[time.Duration]bool{}
	for range 1000 {
		seen[FullJitter(2, 1, 100)] = true
	}
	if len(seen) != 4 || !seen[0] || !seen[1] || !seen[2] || !seen[3] {
		t.Errorf("got delays %v, want 0 to 3", seen)
	}
	if got := FullJitter(2, 1, 0); got != 0 {
		t.Errorf("with limit 0: got %d, want 0", got)
	}
}
