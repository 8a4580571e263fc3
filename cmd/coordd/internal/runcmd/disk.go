package runcmd

import (
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
)

// diskTimeout limits an operation on --checkpoint-dir. If the file system hangs, the lease would otherwise be held
// forever, and the result never be recorded.
const diskTimeout = 15 * time.Second

// diskCalls runs file operations one at a time, and stops waiting for one that hangs. It is not safe for concurrent
// use. Its errors match leases.ErrUnavailable.
type diskCalls struct {
	hung <-chan struct{} // closed when the operation that timed out has returned; nil if there is none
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

// do calls op, and waits for up to diskTimeout plus extra. If it fails, op may still be running, so the caller must
// not read what op writes.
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
	select {
	case <-done:
		return err
	case <-time.After(diskTimeout + extra):
		d.hung = done
		return errDiskHung
	}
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
