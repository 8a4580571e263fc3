package supervisor

import (
	"runtime"
	"sync"
)

// blockedThreads is how many goroutines may be in system calls at once.
const blockedThreads = 6

var reserved sync.Once // a second reservation may need a thread more than the first

// ReserveThreads limits the wrapper to two CPUs, and creates the threads that it needs while a command runs.
func ReserveThreads() { reserved.Do(func() { reserveThreads(2) }) }

// reserveThreads makes this process use at most cpus CPUs, and creates the threads that it may then need. The
// command may use up the limit on processes, and the runtime crashes if it cannot create a thread. It keeps idle ones.
func reserveThreads(cpus int) {
	runtime.GOMAXPROCS(min(runtime.GOMAXPROCS(0), cpus))
	var locked, done sync.WaitGroup
	locked.Add(cpus + blockedThreads)
	for range cpus + blockedThreads {
		done.Go(func() {
			runtime.LockOSThread()
			defer runtime.UnlockOSThread()
			locked.Done()
			locked.Wait()
		})
	}
	done.Wait()
}
