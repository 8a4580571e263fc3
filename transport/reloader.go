package transport

import (
	"os"
	"sync"
	"time"
)

// reloadWait is how long a call or handshake waits for a check of the credential files.
const reloadWait = 100 * time.Millisecond

// reloader runs the checks for new credentials: a certificate, the CAs or a token.
//
// Handshakes and calls check the files as they use them, so that a rotation takes effect at once. But a
// file system can hang, and that must not stop the renewal of leases. So the check runs in another
// goroutine, and its callers wait only briefly before they go on with the old credentials. They share
// one check at a time, so a hung file system blocks only one goroutine.
//
// The zero value is ready, and is safe for concurrent use.
type reloader struct {
	mu    sync.Mutex    // guards the fields below
	done  chan struct{} // closed when the running check ends; nil if there is none
	began time.Time     // when that check began
}

// run starts check, unless one is running, and waits until that has ended or has taken reloadWait. It
// returns for how long the check has been running, or 0 if it has ended.
func (r *reloader) run(check func()) time.Duration {
	r.mu.Lock()
	if r.done == nil {
		r.done = make(chan struct{})
		r.began = time.Now()
		go r.runCheck(check)
	}
	done := r.done
	began := r.began
	r.mu.Unlock()

	// The wait counts from the start of the check, so later callers do not wait for a hung one at all.
	select {
	case <-done:
		return 0
	case <-time.After(reloadWait - time.Since(began)):
		return time.Since(began)
	}
}

func (r *reloader) runCheck(check func()) {
	check()

	r.mu.Lock()
	defer r.mu.Unlock()

	close(r.done)
	r.done = nil
}

// stat returns nil if the file is missing or cannot be examined. Reading it then reports the cause.
func stat(file string) os.FileInfo {
	info, err := os.Stat(file)
	if err != nil {
		return nil
	}
	return info
}

// unchanged compares two results of stat. It also compares the files' identity, because a replacement
// can have the same size and modification time.
func unchanged(before, now os.FileInfo) bool {
	if before == nil || now == nil {
		return before == nil && now == nil
	}
	return os.SameFile(before, now) && before.ModTime().Equal(now.ModTime()) && before.Size() == now.Size()
}
