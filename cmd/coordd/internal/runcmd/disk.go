package runcmd

import (
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
)

// diskTimeout limits each step of an operation on --checkpoint-dir. If the file system hangs, the lease would
// otherwise be held forever, and the result never be recorded.
const diskTimeout = 15 * time.Second

// diskCalls protects a job from a file system that hangs, such as a network mount whose server is
// gone. A blocked system call cannot be canceled, so each operation runs on its own goroutine, and
// the caller stops waiting if it makes no progress. Until that operation has returned, all others
// fail with errDiskHung, so that at most one runs at a time.
//
// Except for progress, its methods are not safe for concurrent use.
type diskCalls struct {
	progressed atomic.Bool     // set by the operation
	hung       <-chan struct{} // closed when the operation that timed out has returned; nil if there is none
}

var errDiskHung = errs.Errorf(leases.ErrUnavailable, "the file system does not respond; check its disk or mount")

// check returns an error while an earlier operation has not returned.
func (d *diskCalls) check() error {
	if d.hung == nil {
		return nil
	}

	select {
	case <-d.hung:
		d.hung = nil
		return nil
	default:
		return errDiskHung
	}
}

// progress restarts the timeout of the operation that calls it.
func (d *diskCalls) progress() { d.progressed.Store(true) }

// do calls op, and waits until it has made no progress for diskTimeout plus extra. If it fails, op may still be
// running, so the caller must not read what op writes.
func (d *diskCalls) do(extra time.Duration, op func() error) error {
	if err := d.check(); err != nil {
		return err
	}

	var err error
	done := make(chan struct{})
	go func() {
		defer close(done)
		err = op()
	}()

	// Count ticks instead of reading the clock. If this process is suspended, the whole suspension
	// then counts as one second, and is not mistaken for a hang.
	var idle time.Duration
	for idle < diskTimeout+extra {
		select {
		case <-done:
			return err
		case <-time.After(time.Second):
		}
		idle += time.Second
		if d.progressed.Swap(false) {
			idle = 0
		}
	}

	d.hung = done
	return errDiskHung
}

// close calls release once no operation is running. It does not wait for one that hangs.
func (d *diskCalls) close(release func() error) {
	if d.check() == nil {
		_ = d.do(0, release)
		return
	}

	go func(hung <-chan struct{}) {
		<-hung
		_ = release()
	}(d.hung)
}
