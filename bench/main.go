// Command bench measures coordd's latency, throughput and CPU cost, embedded and remote, in memory
// and on disk. It compares them with baselines of plain TCP, gRPC and Raft on the same machine.
// README.md explains the output.
//
// The program re-executes itself for each server and load generator, to account for CPU separately.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"regexp"
	"syscall"
	"time"

	"github.com/coordd/coordd/bench/internal/harness"
)

func main() {
	if serveRole() {
		return
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	context.AfterFunc(ctx, stop) // a second signal exits immediately
	switch err := run(ctx, os.Args[1:], os.Stdout, os.Stderr); {
	case errors.Is(err, flag.ErrHelp):
	case err != nil:
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
}

type settings struct {
	time   time.Duration
	warm   time.Duration
	rounds int
	conns  int
	leases int
	quick  bool
	only   *regexp.Regexp
	list   bool
	json   string
	pprof  string
	dir    string
}

func parse(args []string, stderr io.Writer) (settings, error) {
	var s settings
	f := flag.NewFlagSet("bench", flag.ContinueOnError)
	f.SetOutput(stderr)
	f.DurationVar(&s.time, "time", 3*time.Second, "how long to measure each scenario in each round")
	f.IntVar(&s.rounds, "rounds", 3, "number of times to measure each scenario")
	f.IntVar(&s.conns, "conns", 4, "maximum number of connections that the workers of a remote scenario share")
	f.IntVar(&s.leases, "leases", 100_000, "largest number of leases for the memory and snapshot measurements")
	f.BoolVar(&s.quick, "quick", false, "smoke test: one round of 0.3s with 1 and 512 workers")
	only := f.String("only", "", "measure only the scenarios whose name matches this regular expression")
	f.BoolVar(&s.list, "list", false, "list the scenarios and exit")
	f.StringVar(&s.json, "json", "", "write all measurements to this file")
	f.StringVar(&s.pprof, "pprof", "", "write CPU and allocation profiles for each process and scenario to this directory")
	f.StringVar(&s.dir, "dir", "", "parent of the temporary data directory (default: the system's temporary directory)")
	if err := f.Parse(args); err != nil {
		return s, err
	}
	if f.NArg() > 0 {
		return s, fmt.Errorf("unexpected argument %q", f.Arg(0))
	}
	if s.quick {
		s.time, s.rounds, s.leases = 300*time.Millisecond, 1, min(s.leases, 1000)
	}
	s.warm = min(s.time/4, 500*time.Millisecond)
	for _, b := range []struct {
		flag       string
		value, max int
	}{{"rounds", s.rounds, 1000}, {"conns", s.conns, 512}, {"leases", s.leases, 10_000_000}} {
		if b.value < 1 || b.value > b.max {
			return s, fmt.Errorf("-%s %d: want 1 to %d", b.flag, b.value, b.max)
		}
	}
	if s.time < 50*time.Millisecond || s.time > time.Hour {
		return s, fmt.Errorf("-time %v: want 50ms to 1h", s.time)
	}
	var err error
	if s.only, err = regexp.Compile(*only); err != nil {
		return s, fmt.Errorf("-only: %w", err)
	}
	if s.pprof != "" {
		s.pprof, err = filepath.Abs(s.pprof)
	}
	return s, err
}

// scenarios returns the selected scenarios, grouped by worker count so that each is close to its
// baselines.
func (s settings) scenarios() (chosen []scenario) {
	take := func(c scenario) {
		if s.only.MatchString(c.String()) {
			chosen = append(chosen, c)
		}
	}
	workers := workerCounts
	if s.quick {
		workers = []int{workerCounts[0], workerCounts[len(workerCounts)-1]}
	}
	for _, n := range workers {
		for _, r := range rows {
			take(scenario{row: r, workers: n})
		}
	}
	for _, c := range fixedScenarios {
		if c.held() < 10_000 || !s.quick {
			take(c)
		}
	}
	return chosen
}

// sizes returns the lease counts for the memory and snapshot measurements.
func (s settings) sizes() (chosen []int) {
	for n := 1000; n <= s.leases; n *= 10 {
		if s.only.MatchString(sizeName(n)) {
			chosen = append(chosen, n)
		}
	}
	return chosen
}

func sizeName(n int) string { return fmt.Sprintf("leases/%d", n) }

// timeout returns a generous limit for the whole run.
func (s settings) timeout(scenarios, sizes int) time.Duration {
	return time.Duration(scenarios*s.rounds)*(s.time+s.warm+5*time.Second) + time.Duration(sizes)*5*time.Minute + 2*time.Minute
}

func run(ctx context.Context, args []string, stdout, stderr io.Writer) (err error) {
	s, err := parse(args, stderr)
	if err != nil {
		return err
	}
	scenarios, sizes := s.scenarios(), s.sizes()
	if s.list {
		for _, c := range scenarios {
			fmt.Fprintf(stdout, "%s: %s\n", c, c.description)
		}
		for _, n := range sizes {
			fmt.Fprintf(stdout, "%s: memory and snapshots\n", sizeName(n))
		}
		return nil
	}
	if len(scenarios)+len(sizes) == 0 {
		return fmt.Errorf("-only %q matches no scenario; run with -list to see the names", s.only)
	}
	timeout := s.timeout(len(scenarios), len(sizes))
	ctx, cancel := context.WithTimeoutCause(ctx, timeout, fmt.Errorf("benchmark timed out after %v", timeout))
	defer cancel()
	dir, err := os.MkdirTemp(s.dir, "coordd-bench-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	fleet := newFleet(dir, stderr)
	defer func() { err = errors.Join(err, fleet.stop()) }() // also runs on panic
	r := &Report{Machine: harness.ThisMachine(), At: time.Now(), Time: s.time, Warm: s.warm, Rounds: s.rounds, Conns: s.conns, Disk: filepath.Dir(dir)}
	if err := r.measureAll(ctx, fleet, s, scenarios, sizes, stderr); err != nil {
		return err
	}
	r.evaluate()
	r.write(stdout)
	if s.json != "" {
		if err := r.save(s.json); err != nil {
			return err
		}
	}
	if n := r.failed(); n > 0 {
		return fmt.Errorf("%d measurements failed", n)
	}
	return nil
}

func (r *Report) measureAll(ctx context.Context, f *fleet, s settings, scenarios []scenario, sizes []int, progress io.Writer) error {
	for _, c := range scenarios {
		r.Scenarios = append(r.Scenarios, &Scenario{Name: c.String(), Description: c.description, Workers: c.workers, scenario: c})
	}
	for round := range s.rounds {
		for i, c := range scenarios {
			result, err := f.measure(ctx, c, s.warm, s.time, s.conns, s.pprof)
			if ctx.Err() != nil {
				return context.Cause(ctx)
			}
			prefix := fmt.Sprintf("round %d of %d, %3d of %d: %-26s", round+1, s.rounds, i+1, len(scenarios), c)
			if err != nil {
				r.Scenarios[i].Failed = append(r.Scenarios[i].Failed, fmt.Sprintf("round %d: %v", round+1, err))
				fmt.Fprintf(progress, "%s FAILED: %v\n", prefix, err)
				continue
			}
			r.Scenarios[i].add(round, result)
			fmt.Fprintf(progress, "%s %7.0f/s, p50 %6.0f µs, background CPU %2.0f%%\n", prefix, result.Rate, result.P50, result.BackgroundCPU)
		}
	}
	if err := f.stop(); err != nil { // the size measurements need an idle machine
		return err
	}
	for _, n := range sizes {
		size, err := f.size(ctx, n)
		if err != nil {
			return fmt.Errorf("%s: %w", sizeName(n), err)
		}
		r.Sizes = append(r.Sizes, size)
		fmt.Fprintf(progress, "%s: %.0f B each in the table, %.0f B in a leader\n", sizeName(n), size.TableEach, size.NodeEach)
	}
	return nil
}

// size measures n leases in a fresh process.
func (f *fleet) size(ctx context.Context, n int) (size Size, err error) {
	dir := filepath.Join(f.dir, fmt.Sprintf("leases-%d", n))
	if err := os.Mkdir(dir, 0o700); err != nil {
		return size, err
	}
	p, err := launch("measurer", f.stderr)
	if err != nil {
		return size, err
	}
	f.all = append(f.all, p)
	err = p.call(ctx, "Measure", SizeRequest{Leases: n, Dir: dir}, &size)
	return size, errors.Join(err, f.stop())
}
