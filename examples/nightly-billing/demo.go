package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

// pausedAt is the customer that worker A is about to bill when it is suspended.
const pausedAt = 4

// demo runs the zombie scenario with each worker in its own process.
func demo(ctx context.Context, o *options) error {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	if o.store == "sqlite" && o.at == "" {
		dir, err := os.MkdirTemp("", "nightly-billing-")
		if err != nil {
			return err
		}
		defer os.RemoveAll(dir)
		o.at = sqliteFile(filepath.Join(dir, "billing.db"))
	}

	o.night = time.Now().Format("2006-01-02T15:04:05") // unique for each run
	l, err := open(o)
	if err != nil {
		return err
	}
	defer l.close()
	if o.addr == "" {
		cluster, addr, err := startCluster(ctx, o.coordd)
		if err != nil {
			return err
		}
		defer cluster.terminate()
		o.addr = addr
	}
	if err := runWorkers(ctx, os.Stdout, o); err != nil {
		return err
	}
	return show(ctx, os.Stdout, l)
}

// sqliteFile returns a data source name that waits if the database is locked.
func sqliteFile(path string) string { return "file:" + path + "?_pragma=busy_timeout(10000)" }

// startCluster runs coordd dev on random ports. It retries in case a port is in use.
func startCluster(ctx context.Context, coordd string) (cluster *child, addr string, err error) {
	for range 3 {
		port := 10000 + rand.IntN(10000)
		var addrs []string
		for i := range 3 {
			addrs = append(addrs, net.JoinHostPort("127.0.0.1", strconv.Itoa(port+10*i)))
		}
		cluster, err = start(io.Discard, exec.Command(coordd, "dev", "--listen", addrs[0]))
		if err != nil {
			return nil, "", fmt.Errorf(
				"%w; pass --coordd with the path of the binary, or --addr for a running cluster", err,
			)
		}
		if _, err = cluster.waitForLine(ctx, addrs[0]); err == nil { // printed once the cluster is ready
			return cluster, strings.Join(addrs, ","), nil
		}
		cluster.terminate()
		if ctx.Err() != nil {
			break
		}
	}
	return nil, "", err
}

func startWorker(out io.Writer, o options) (*child, error) {
	cmd, err := workerCommand(o)
	if err != nil {
		return nil, err
	}
	return start(out, cmd)
}

func workerCommand(o options) (*exec.Cmd, error) {
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	return exec.Command(self, "worker", "--addr", o.addr, "--lease", o.lease, "--ttl", o.ttl.String(),
		"--store", o.store, "--at", o.at, "--night", o.night, "--name", o.name, "--pause", strconv.Itoa(o.pause)), nil
}

// runWorkers suspends worker A just before a write, lets worker B finish the job, and resumes A.
func runWorkers(ctx context.Context, out io.Writer, o *options) error {
	printf := func(format string, args ...any) { fmt.Fprintf(out, "\n--- "+format+"\n", args...) }
	first := *o
	second := *o
	first.name = "A"
	first.pause = pausedAt
	second.name = "B"
	a, err := startWorker(out, first)
	if err != nil {
		return err
	}
	defer a.kill()
	if _, err := a.waitForLine(ctx, "acquired the lease"); err != nil {
		return err
	}

	b, err := startWorker(out, second)
	if err != nil {
		return err
	}
	defer b.kill()
	if _, err := a.waitForLine(ctx, "is about to bill"); err != nil {
		return err
	}

	printf("Suspending worker A (SIGSTOP) before it bills customer %d. Its %v lease will expire.", pausedAt, o.ttl)
	if err := errors.Join(a.suspend(), a.enter()); err != nil {
		return err
	}
	if _, err := b.waitForLine(ctx, "billed all customers"); err != nil {
		return err
	}

	printf("Resuming worker A (SIGCONT). It sends its write without checking the lease again.")
	if err := a.resume(); err != nil {
		return err
	}
	if _, err := a.waitForLine(ctx, "was REJECTED"); err != nil {
		return err
	}

	_, err = a.wait(ctx)
	return err
}

// show prints the stored invoices and checks them.
func show(ctx context.Context, out io.Writer, l *ledger) error {
	all, err := l.invoices(ctx)
	if err != nil {
		return err
	}

	fmt.Fprintf(out, "\n--- Invoices in the store:\n")
	for _, i := range all {
		fmt.Fprintf(out, "customer %d was billed by %s with token %v\n", i.Customer, i.By, i.Token)
	}
	if err := check(all); err != nil {
		return err
	}

	fmt.Fprintf(out, "Every customer was billed exactly once.\n")
	return nil
}

// check verifies that each customer was billed once: by A before pausedAt, and by B from then on.
func check(all []invoice) error {
	if len(all) != customers {
		return fmt.Errorf("%d invoices for %d customers", len(all), customers)
	}

	for n, i := range all {
		by := "A"
		same := all[0]
		if i.Customer >= pausedAt {
			by = "B"
			same = all[pausedAt-1]
		}
		if i.Customer != n+1 || i.By != by || i.Token != same.Token {
			return fmt.Errorf(
				"invoice %d is for customer %d by %s with token %v, want customer %d by %s with token %v",
				n+1, i.Customer, i.By, i.Token, n+1, by, same.Token,
			)
		}
	}
	if all[0].Token >= all[pausedAt-1].Token {
		return fmt.Errorf("token %v came before %v", all[0].Token, all[pausedAt-1].Token)
	}
	return nil
}
