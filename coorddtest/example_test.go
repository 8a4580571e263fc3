package coorddtest_test

import (
	"context"
	"errors"
	"testing"

	"github.com/coordd/coordd/coorddtest"
	"github.com/coordd/coordd/leases"
)

// This test checks that a job stops when it loses its lease.
func Example() {
	var t *testing.T // the argument of the test

	cluster := coorddtest.New(t)
	err := cluster.Client().Run(t.Context(), "nightly", func(ctx context.Context) error {
		cluster.Break("nightly")
		<-ctx.Done() // call the job here instead
		return context.Cause(ctx)
	})
	if !errors.Is(err, leases.ErrLost) {
		t.Errorf("got %v, want a lost lease", err)
	}
}
