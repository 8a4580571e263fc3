// Package bubble runs tests in virtual time, in a way that the race detector
// survives.
//
// Go 1.26 fires a bubble's timer that is due already on the thread of whoever
// sets or reads it, but under one state of the race detector for the whole bubble
// (unlockAndRun in runtime/time.go). Two threads that do so at once corrupt it, and
// the process dies of SIGSEGV or of "ThreadSanitizer: CHECK failed"; compare
// https://go.dev/issue/78156. gRPC and Raft set timers too, so no care of ours
// avoids it. This package can go when its TestTimersThatAreDue passes with
// synctest.Test.
package bubble

import (
	"runtime"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/coordd/coordd/internal/testing/race"
)

// Test is synctest.Test. With the race detector the whole process runs one goroutine
// at a time meanwhile; races are still found, since it judges by what
// happens before what, not by what ran at once. Parallel tests may call it.
func Test(t *testing.T, f func(*testing.T)) {
	t.Helper()
	if race.Enabled {
		enter()
		defer leave()
	}
	synctest.Test(t, f)
}

var (
	mu      sync.Mutex // guards the two below
	running int        // bubbles
	procs   int        // GOMAXPROCS before the first of them
)

func enter() {
	mu.Lock()
	defer mu.Unlock()
	if running++; running == 1 {
		procs = runtime.GOMAXPROCS(1)
	}
}

func leave() {
	mu.Lock()
	defer mu.Unlock()
	if running--; running == 0 {
		runtime.GOMAXPROCS(procs)
	}
}
