package sim

import (
	"runtime/debug"
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) {
	debug.SetGCPercent(800) // runs allocate heavily but keep little
	goleak.VerifyTestMain(m)
}
