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
	// The store's type, location and table (or bucket or container), and the night to bill.
	store, at, table, night string
	// The worker's name, and the customer before which it waits for a line on standard input.
	name  string
	pause int
	// The service's listen address.
	listen string
}

var commands = map[string]func(context.Context, *options) error{"demo": demo, "worker": work, "serve": serve}

func main() { os.Exit(run(os.Args[1:])) }

func run(args []string) int {
	command := "demo"
	if len(args) > 0 && commands[args[0]] != nil {
		command, args = args[0], args[1:]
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
		fmt.Fprintln(f.Output(), "usage: nightly-billing [demo|worker|serve] [flags]")
		f.PrintDefaults()
	}
	f.StringVar(&o.addr, "addr", "", "comma-separated cluster `addresses` (demo default: start a cluster)")
	f.StringVar(&o.coordd, "coordd", "coordd", "demo: `path` of the coordd binary")
	f.StringVar(&o.lease, "lease", "nightly-billing", "lease name")
	f.DurationVar(&o.ttl, "ttl", 5*time.Second, "lease TTL")
	f.StringVar(&o.store, "store", "sqlite", "sqlite, postgres, mariadb, dynamodb, cosmos, s3, blob, or http (a service started by serve)")
	f.StringVar(&o.at, "at", "", "data source name or `URL` of the store (default: a temporary file for the sqlite demo, AWS for dynamodb and s3)")
	f.StringVar(&o.table, "table", "nightly-billing", "table (dynamodb), bucket (s3) or container (blob, cosmos)")
	f.StringVar(&o.night, "night", time.Now().Format(time.DateOnly), "the night to bill")
	f.StringVar(&o.name, "name", "A", "worker: name to record on invoices")
	f.IntVar(&o.pause, "pause", 0, "worker: wait for a line on standard input before billing this customer")
	f.StringVar(&o.listen, "listen", "127.0.0.1:8480", "serve: listen address")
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
