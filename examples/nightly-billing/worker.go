package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/tokens/guard"
)

// worker bills the customers that have no invoice yet.
type worker struct {
	*ledger
	name  string
	in    io.Reader
	out   io.Writer
	pause int
}

// work acquires the lease, bills the customers and releases the lease.
func work(ctx context.Context, o *options) error {
	l, err := open(o)
	if err != nil {
		return err
	}
	defer l.close()
	c, err := client.Dial(strings.Split(o.addr, ","))
	if err != nil {
		return fmt.Errorf("--addr: %w", err)
	}
	defer c.Close(context.Background())
	w := &worker{l, o.name, os.Stdin, os.Stdout, o.pause}
	w.printf("is waiting for lease %q", o.lease)
	return c.Run(ctx, o.lease, w.bill, client.WithTTL(o.ttl), client.WithLabel(o.name))
}

// bill runs with the lease's context, which carries the fencing token and ends if the lease is
// lost.
func (w *worker) bill(ctx context.Context) error {
	lease, _ := client.FromContext(ctx)
	w.printf("acquired the lease with token %v", lease.Token())
	if err := w.prepare(ctx); err != nil {
		return err
	}

	next, err := w.next(ctx)
	if err != nil {
		return w.reportStale(err)
	}

	for customer := next; customer <= customers; customer++ {
		if err := ctx.Err(); err != nil { // last check of the lease before the write
			return context.Cause(ctx)
		}
		write := ctx
		if customer == w.pause {
			write = w.waitForInput(ctx, customer)
		}
		if err := w.ledger.bill(write, customer, w.name); err != nil {
			return w.reportStale(err)
		}
		w.printf("billed customer %d", customer)
		sleep(ctx, time.Second/5) // keeps the output readable
	}

	w.printf("billed all customers")
	return nil
}

// waitForInput blocks so that the demo can suspend the process. The returned context outlives the
// lease, which simulates a write that was already in flight.
func (w *worker) waitForInput(ctx context.Context, customer int) context.Context {
	w.printf("is about to bill customer %d", customer)
	_, _ = bufio.NewReader(w.in).ReadString('\n')
	return context.WithoutCancel(ctx) // keeps the token
}

// reportStale prints a message if err is a fencing rejection, and returns err.
func (w *worker) reportStale(err error) error {
	if stale, ok := errors.AsType[*guard.StaleError](err); ok {
		w.printf("was REJECTED by %v: token %v is stale (fence is at %v)", w.database.name, stale.Offered, stale.Seen)
	}
	return err
}

func (w *worker) printf(format string, args ...any) {
	fmt.Fprintf(w.out, "worker %s %s\n", w.name, fmt.Sprintf(format, args...))
}

func sleep(ctx context.Context, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
}
