// Command site-loss shows a lease that survives the loss of a cloud. Run it with make demo.
//
// Four members run in this process over loopback TCP, with default timers. The arbiter's three
// stores and the guarded data store are in memory. site.go shows how to embed members with an arbiter.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/memory"
)

const job = "billing"

func main() {
	if err := run(os.Stdout); err != nil {
		log.Fatal(err)
	}
}

func run(out io.Writer) error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	start := time.Now()
	report := func(source, format string, args ...any) {
		fmt.Fprintf(out, "%4.1fs  %-12s  %s\n", time.Since(start).Seconds(), source, fmt.Sprintf(format, args...))
	}

	awsUp, loseAWS := context.WithCancel(ctx)
	defer loseAWS()
	// A real program opens these with packages arbiter/dynamodb, arbiter/blob and arbiter/postgres.
	stores := []replicated.Replica{
		{Name: "memory at aws", Site: "aws", Store: store{arbiter.NewMemory(), awsUp}},
		{Name: "memory at azure", Site: "azure", Store: arbiter.NewMemory()},
		{Name: "memory at gcp", Site: "gcp", Store: arbiter.NewMemory()},
	}

	// It runs coordd arbiter init once instead of this, and has the ID in its configuration.
	info, err := setup.Init(ctx, stores, setup.Settings{}, replicated.Options{})
	if err != nil {
		return err
	}

	var aws, azure site
	defer aws.close(awsUp)
	if err := aws.start(awsUp, "aws", info.ID, stores); err != nil {
		return err
	}
	defer azure.close(ctx)
	if err := azure.start(ctx, "azure", info.ID, stores); err != nil {
		return err
	}

	report("cluster", "2 members in aws, 2 in azure; arbiter stores in aws, azure and gcp")

	data := memory.NewStore()
	write := func(l *client.Lease) error {
		fenced := guard.With(ctx, guard.Fence{Scope: job, Token: l.Token()})
		return memory.New(data, job).Put(fenced, "invoice", []byte("paid"))
	}

	first, err := aws.worker.Acquire(ctx, job)
	if err != nil {
		return err
	}

	report("aws worker", "acquired %q with token %d", job, first.Token())
	if _, err := azure.worker.TryAcquire(ctx, job); !errors.Is(err, leases.ErrHeld) {
		return fmt.Errorf("second acquire returned %v, want %v", err, leases.ErrHeld)
	}

	report("azure worker", "cannot acquire %q: the lease is held", job)
	if err := first.Release(ctx); err != nil {
		return err
	}

	report("aws worker", "released the lease, but one of its writes is delayed")
	second, err := azure.worker.Acquire(ctx, job)
	if err != nil {
		return err
	}

	report("azure worker", "acquired %q with token %d", job, second.Token())

	loseAWS()
	deadline := second.Deadline()
	report("cluster", "aws is down with its members and its store; Raft has no quorum")
	if err := waitFor(ctx, "the takeover", azure.tookOver); err != nil {
		return err
	}

	report("cluster", "the azure members took over through the other two stores")
	if err := waitFor(ctx, "a renewal", func() bool { return second.Deadline() > deadline }); err != nil {
		return err
	}

	report("azure worker", "renewed the lease and still has token %d", second.Token())

	if err := write(second); err != nil {
		return err
	}

	report("data store", "accepted a write with token %d", second.Token())
	if err := write(first); !errors.Is(err, leases.ErrLost) {
		return fmt.Errorf("delayed write returned %v, want %v", err, leases.ErrLost)
	}

	report("data store", "rejected the delayed write: token %d is stale", first.Token())
	return second.Release(ctx)
}

func waitFor(ctx context.Context, event string, done func() bool) error {
	for !done() {
		select {
		case <-time.After(10 * time.Millisecond):
		case <-ctx.Done():
			return fmt.Errorf("timed out waiting for %s", event)
		}
	}
	return nil
}
