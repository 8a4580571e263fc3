// Package race reports whether the race detector is enabled.
package race

import (
	"testing"

	"github.com/coordd/coordd/internal/testing/tier"
)

// SkipSlow skips a test that is slow with the race detector and adds no new concurrency, except in the soak tier.
func SkipSlow(t testing.TB) {
	t.Helper()
	if Enabled && !tier.Enabled(tier.Soak) {
		t.Skip("too slow with the race detector; it also runs without it")
	}
}
