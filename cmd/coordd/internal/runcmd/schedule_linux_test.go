package runcmd

import (
	"testing"
	"time"

	"github.com/coordd/coordd/leases/clock"
)

// The key's record may have expired during a long suspend. The nil client shows that nothing starts.
func TestStaleChoiceDoesNotStart(t *testing.T) {
	j := &scheduler{staleAt: clock.System().Now().Add(-time.Second)}
	if _, started, err := j.startWithinLimits(t.Context(), nil, nil); started || err == nil {
		t.Errorf("got %v and %v, want an error", started, err)
	}
}
