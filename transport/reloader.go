package transport

import (
	"sync"
	"time"
)

// reloadWait is how long a call or handshake waits for a check of the credential files.
const reloadWait = 100 * time.Millisecond

// reloader checks files in the background, so that a file system that hangs cannot stop renewals or handshakes.
// It is safe for concurrent use.
type reloader struct {
	mu    sync.Mutex    // guards the fields below
	done  chan struct{} // closed when the running check ends; nil if there is none
	began time.Time
}

// run starts check, unless one is running, and waits until that has ended or has taken reloadWait. It returns for
// how long the check has been running, or 0 if it has ended.
func (r *reloader) run(check func()) time.Duration {
	r.mu.Lock()
	if r.done == nil {
		r.done, r.began = make(chan struct{}), time.Now()
		go func() {
			check()
			r.mu.Lock()
			defer r.mu.Unlock()
			close(r.done)
			r.done = nil
		}()
	}

	done := r.done
	began := r.began
	r.mu.Unlock()
	select {
	case <-done:
		return 0
	case <-time.After(reloadWait - time.Since(began)):
		return time.Since(began)
	}
}
