package runcmd

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/testing/bubble"
)

func TestHungFileSystemHoldsUpNothing(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s, _ := newTestSaver(t, nil)
		j, thawed, began := s.job, make(chan struct{}), time.Now()
		if err := j.disk.do(0, func() error { <-thawed; return nil }); !cli.Retryable(err) {
			t.Errorf("got %v, want an error that may be retried", err)
		}
		if err := s.saveFinal(t.Context()); !errors.Is(err, errDiskHung) {
			t.Errorf("final save: got %v, want %v", err, errDiskHung)
		}
		if got := j.try(t.Context(), nil); got.last || !errors.Is(got.err, errDiskHung) { // nil: it must not acquire
			t.Errorf("next term: got %+v, want a retry after %v", got, errDiskHung)
		}
		if s.close(); time.Since(began) < diskTimeout+finalSaveTimeout { // the save waits for a thaw
			t.Errorf("waited for %v, want at least %v", time.Since(began), diskTimeout+finalSaveTimeout)
		}
		if _, err := s.dir.List(); err != nil {
			t.Errorf("the directory was closed under the hung operation: %v", err)
		}

		close(thawed)
		synctest.Wait()
		if _, err := s.dir.List(); err == nil || j.disk.check() != nil {
			t.Errorf("afterwards: got %v and %v, want a closed directory and a usable disk", err, j.disk.check())
		}
	})
}

func TestSlowFileSystemIsNotHung(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		var d diskCalls
		if err := d.do(0, func() error {
			for range 5 {
				time.Sleep(diskTimeout * 2 / 3)
				d.progress()
			}
			return nil
		}); err != nil {
			t.Error(err)
		}
	})
}
