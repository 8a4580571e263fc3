package coorddtest_test

import (
	"context"
	"errors"
	"testing"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/coorddtest"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/memory"
)

// This test runs a scheduled job once, in real time, and checks what it wrote through a guard.
func Example_scheduledJob() {
	var t *testing.T // the argument of the test

	c := coorddtest.New(t).Client()
	g := memory.New(memory.NewStore(), "billing") // or sqlguard.New with a test database

	// Cron blocks until its context ends, so end that after the first run.
	ctx, stop := context.WithCancel(t.Context())
	defer stop()

	err := c.Cron(ctx, "billing", "* * * * * *", func(ctx context.Context, run client.CronRun) error {
		defer stop()
		return g.Put(ctx, "last-billed", []byte(run.Key)) // call the job here instead
	})
	if err != nil {
		t.Fatal(err)
	}

	// A read through a guard needs the lease too.
	err = c.Run(t.Context(), "billing", func(ctx context.Context) error {
		_, err := g.Get(ctx, "last-billed")
		return err
	})
	if err != nil {
		t.Error(err)
	}
}

// This test checks that a holder cannot write after another has taken its lease.
func ExampleCluster_Break() {
	var t *testing.T // the argument of the test

	cluster := coorddtest.New(t)
	g := memory.New(memory.NewStore(), "billing")

	former, err := cluster.Client().Acquire(t.Context(), "billing")
	if err != nil {
		t.Fatal(err)
	}
	cluster.Break("billing")

	err = cluster.Client().Run(t.Context(), "billing", func(ctx context.Context) error {
		return g.Put(ctx, "cursor", []byte("new"))
	})
	if err != nil {
		t.Fatal(err)
	}

	// A process that was paused has not noticed that its context ended.
	paused := context.WithoutCancel(former.Context())
	if err := g.Put(paused, "cursor", []byte("old")); !errors.Is(err, guard.ErrStale) {
		t.Errorf("got %v, want a stale token", err)
	}
}
