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

// worker bills all customers that have no invoice yet, while it holds the lease.
type worker struct {
	ledger
	name  string
	in    io.Reader
	out   io.Writer
	pause int
}

// work waits for the lease, bills, and gives the lease back.
func work(ctx context.Context, o *options) error {
	l, err := open(ctx, o)
	if err != nil {
		return err
	}
	defer l.close()
	c, err := client.Dial(strings.Split(o.addr, ","))
	if err != nil {
		return fmt.Errorf("--addr: %w", err)
	}
	defer closing(c)
	w := &worker{l, o.name, os.Stdin, os.Stdout, o.pause}
	w.say("waits for the lease %q", o.lease)
	return c.Run(ctx, o.lease, w.bill, client.WithTTL(o.ttl), client.WithLabel(o.name))
}

// bill is called with the lease's context, which has its token too.
func (w *worker) bill(ctx context.Context) error {
	lease, _ := client.FromContext(ctx)
	w.say("holds the lease, under token %v", lease.Token())
	if err := w.prepare(ctx); err != nil {
		return err
	}
	next, err := w.next(ctx)
	if err != nil {
		return w.refused(err)
	}
	for customer := next; customer <= customers; customer++ {
		if err := ctx.Err(); err != nil { // its last look at the lease before it writes
			return context.Cause(ctx)
		}
		write := ctx
		if customer == w.pause {
			write = w.waits(ctx, customer)
		}
		if err := w.ledger.bill(write, customer, w.name); err != nil {
			return w.refused(err)
		}
		w.say("has billed customer %d", customer)
		passes(ctx, time.Second/5) // that the others can be read
	}
	w.say("has billed all customers")
	return nil
}

// waits is where the demo stops the process. The context that it returns does not end with
// the lease: what is sent under it is like what was on its way already when the process
// was stopped.
func (w *worker) waits(ctx context.Context, customer int) context.Context {
	w.say("is about to bill customer %d", customer)
	_, _ = bufio.NewReader(w.in).ReadString('\n')
	return context.WithoutCancel(ctx) // the token stays
}

// refused says by whom, if that is what the error is about.
func (w *worker) refused(err error) error {
	if stale, ok := errors.AsType[*guard.StaleError](err); ok {
		w.say("is REFUSED by %v: it came with token %v, and %v has been there", w.ledger, stale.Offered, stale.Seen)
	}
	return err
}

func (w *worker) say(format string, args ...any) {
	fmt.Fprintf(w.out, "worker %s %s\n", w.name, fmt.Sprintf(format, args...))
}

func passes(ctx context.Context, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
}

func closing(c *client.Client) {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	_ = c.Close(ctx) // what is left of its leases lapses
}
