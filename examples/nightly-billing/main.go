// Nightly-billing is an example job that bills customers while it holds a lease. Its demo suspends
// a worker until the lease expires and shows the store rejecting its late write. See README.md.
package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"syscall"
	"time"
)

// options are the flags of all commands.
type options struct {
	// The cluster's addresses, the coordd binary for the demo, and the lease name.
	addr, coordd, lease string
	ttl                 time.Duration
	// The database's type and data source name, and the night to bill.
	store, at, night string
	// The worker's name, and the customer before which it waits for a line on standard input.
	name  string
	pause int
}

var commands = map[string]func(context.Context, *options) error{"demo": demo, "worker": work}

func main() { os.Exit(run(os.Args[1:])) }

func run(args []string) int {
	command := "demo"
	if len(args) > 0 && commands[args[0]] != nil {
		command = args[0]
		args = args[1:]
	}

	o, err := parse(args)
	if err != nil {
		return 2 // parse has printed the error
	}

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := commands[command](ctx, o); err != nil {
		fmt.Fprintf(os.Stderr, "%s: %v\n", command, err)
		return 1
	}
	return 0
}

func parse(args []string) (*options, error) {
	o := new(options)
	f := flag.NewFlagSet("nightly-billing", flag.ContinueOnError)
	f.Usage = func() {
		fmt.Fprintln(f.Output(), "usage: nightly-billing [demo|worker] [flags]")
		f.PrintDefaults()
	}

	f.StringVar(&o.addr, "addr", "", "comma-separated cluster `addresses` (demo default: start a cluster)")
	f.StringVar(&o.coordd, "coordd", "coordd", "demo: `path` of the coordd binary")
	f.StringVar(&o.lease, "lease", "nightly-billing", "lease name")
	f.DurationVar(&o.ttl, "ttl", 5*time.Second, "lease TTL")
	f.StringVar(&o.store, "store", "sqlite", "sqlite or postgres")
	f.StringVar(&o.at, "at", "", "data source `name` of the database (default: a temporary file for the sqlite demo)")
	f.StringVar(&o.night, "night", time.Now().Format(time.DateOnly), "the night to bill")
	f.StringVar(&o.name, "name", "A", "worker: name to record on invoices")
	f.IntVar(&o.pause, "pause", 0, "worker: wait for a line on standard input before billing this customer")
	if err := f.Parse(args); err != nil {
		return nil, err
	}
	if f.NArg() > 0 {
		fmt.Fprintf(f.Output(), "unknown argument %q\n", f.Arg(0))
		f.Usage()
		return nil, flag.ErrHelp
	}
	return o, nil
}
