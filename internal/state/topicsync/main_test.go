package topicsync

import (
	"testing"

	"go.uber.org/goleak"

	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// skipUnderRace skips a slow single-goroutine test. The fast tier runs it without the detector.
func skipUnderRace(t *testing.T) {
	t.Helper()
	if race.Enabled && !tier.Enabled(tier.Soak) {
		t.Skip("single-goroutine test; run it without -race")
	}
}
