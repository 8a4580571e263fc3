// Package bubble runs tests in virtual time without crashing the race detector.
//
// Go 1.26 fires an already due timer in a synctest bubble on the thread that sets or reads it, but
// uses one race detector context for the whole bubble (unlockAndRun in runtime/time.go). Two
// threads doing so at once corrupt the context, and the process dies with SIGSEGV or
// "ThreadSanitizer: CHECK failed"; compare https://go.dev/issue/78156. gRPC and Raft set such
// timers too. Remove this package when TestDueTimersDoNotCrash passes with synctest.Test.
package bubble

import (
	"runtime"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/coordd/coordd/internal/testing/race"
)

// Test wraps synctest.Test. Under the race detector it sets GOMAXPROCS to 1 while f runs. The
// detector still finds races, because it tracks happens-before order. Parallel tests may call Test.
func Test(t *testing.T, f func(*testing.T)) {
	t.Helper()
	if race.Enabled {
		enter()
		defer leave()
	}
	synctest.Test(t, f)
}

var (
	mu      sync.Mutex // guards the variables below
	running int        // number of active bubbles
	procs   int        // GOMAXPROCS before the first bubble
)

func enter() {
	mu.Lock()
	defer mu.Unlock()
	running++
	if running == 1 {
		procs = runtime.GOMAXPROCS(1)
	}
}

func leave() {
	mu.Lock()
	defer mu.Unlock()
	running--
	if running == 0 {
		runtime.GOMAXPROCS(procs)
	}
}
