// Command bench runs one closed loop against coordd, etcd and Redis, and writes the results as a
// Markdown table, JSON and an SVG chart. It also measures how long faults pause the grants of coordd
// and etcd. It needs Linux. See README.md for the method.
package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"math"
	"os"
	"os/signal"
	"regexp"
	"runtime"
	"runtime/debug"
	"slices"
	"syscall"
	"time"

	"github.com/coordd/coordd/bench/internal/harness"
)

type settings struct {
	Time       time.Duration `json:"time_ns"`
	MemoryTime time.Duration `json:"memory_time_ns"`
	Rounds     int           `json:"rounds"`

	rows                []*row
	failovers           []failoverRow
	out                 string
	coordd, etcd, redis string // programs
}

func main() {
	if len(os.Args) == 3 && os.Args[1] == echoCommand {
		log.Fatal(harness.ServeEcho(os.Args[2]))
	}

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	context.AfterFunc(ctx, stop) // a second signal exits immediately
	s, err := parse(os.Args[1:])
	if err == nil {
		err = run(ctx, s)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
}

func parse(args []string) (s settings, err error) {
	f := flag.NewFlagSet("bench", flag.ExitOnError)
	f.DurationVar(&s.Time, "time", time.Second, "how long to measure each row in each round")
	f.DurationVar(&s.MemoryTime, "memory-time", time.Minute, "how long to sample the leader's memory")
	f.IntVar(&s.Rounds, "rounds", 3, "number of times to measure each row")
	quick := f.Bool("quick", false, "smoke test: defaults to one round of 0.3s and -memory-time 1s")
	only := f.String("only", "", "measure only the rows whose name matches this regular expression")
	f.StringVar(&s.out, "out", "bin/results", "directory for the results and the disk rows' temporary data")
	f.StringVar(&s.coordd, "coordd", "bin/coordd", "coordd program")
	f.StringVar(&s.etcd, "etcd", "etcd", "etcd 3.6 program")
	f.StringVar(&s.redis, "redis", "redis-server", "Redis program")
	_ = f.Parse(args) // exits on error
	if *quick {
		s.Time = 300 * time.Millisecond
		s.MemoryTime = time.Second
		s.Rounds = 1
		_ = f.Parse(args) // explicit flags take precedence
	}
	if f.NArg() > 0 {
		return s, fmt.Errorf("unexpected argument %q", f.Arg(0))
	}
	if s.Rounds < 1 || min(s.Time, s.MemoryTime) < 50*time.Millisecond {
		return s, errors.New("-rounds must be at least 1, and -time and -memory-time at least 50ms")
	}

	pattern, err := regexp.Compile(*only)
	if err != nil {
		return s, fmt.Errorf("-only: %w", err)
	}

	var names []string
	for _, r := range allRows() {
		names = append(names, r.Name)
		if pattern.MatchString(r.Name) {
			s.rows = append(s.rows, r)
		}
	}

	for _, r := range failoverRows {
		names = append(names, r.name)
		if pattern.MatchString(r.name) {
			s.failovers = append(s.failovers, r)
		}
	}
	if len(s.rows) == 0 && len(s.failovers) == 0 {
		return s, fmt.Errorf("-only %q matches none of %v", *only, names)
	}
	return s, nil
}

func run(ctx context.Context, s settings) error {
	if err := os.MkdirAll(s.out, 0o777); err != nil {
		return err
	}
	// The in-memory arbiter accepts any credentials. Members inherit these.
	os.Setenv("AWS_ACCESS_KEY_ID", "local")
	os.Setenv("AWS_SECRET_ACCESS_KEY", "local")

	loadErr := runLoads(ctx, s)
	failoverErr := runFailovers(ctx, s)
	return cmp.Or(loadErr, failoverErr)
}

// runLoads measures latency and throughput. It writes the results even if rows fail or the run is interrupted.
func runLoads(ctx context.Context, s settings) error {
	if len(s.rows) == 0 {
		return nil
	}

	r := &report{Machine: harness.ThisMachine(), At: time.Now(), Settings: s, Rows: s.rows}
	r.Versions = versions(s.etcd, s.redis)
	timed := slices.DeleteFunc(slices.Clone(s.rows), func(r *row) bool { return r.Name == memoryRow })
	for round := 1; round <= s.Rounds; round++ {
		for rest := timed; len(rest) > 0; {
			n := 1
			for n < len(rest) && rest[n].system.servers == rest[0].system.servers {
				n++
			}
			runGroup(ctx, s, round, rest[:n])
			rest = rest[n:]
		}
		timed = slices.DeleteFunc(timed, (*row).once)
	}
	if m := r.row(memoryRow); m != nil {
		runGroup(ctx, s, 1, []*row{m})
	}

	r.evaluate()
	fmt.Print(r.markdown())
	if err := r.save(s.out); err != nil {
		return err
	}

	fmt.Fprintf(os.Stderr, "wrote results.md, results.json and chart.svg to %s after %v\n",
		s.out, time.Since(r.At).Round(time.Second))
	if slices.ContainsFunc(s.rows, func(r *row) bool { return len(r.Failed) > 0 }) {
		return errors.New("some rows failed")
	}
	return context.Cause(ctx)
}

// runGroup starts the servers that rows share, measures each row once and stops the servers.
func runGroup(ctx context.Context, s settings, round int, rows []*row) {
	if ctx.Err() != nil {
		return
	}

	debug.FreeOSMemory() // or the heap of the previous servers would be returned during a measurement
	b := &testbed{settings: s}
	defer b.close()
	startErr := b.start(ctx, rows[0].system.servers)
	for _, r := range rows {
		res := result{}
		err := startErr
		if err == nil {
			res, err = b.measure(ctx, r)
		}
		if ctx.Err() != nil {
			return
		}
		prefix := fmt.Sprintf("round %d: %-27s", round, r.Name)
		if err != nil {
			r.Failed = append(r.Failed, fmt.Sprintf("round %d: %v", round, err))
			fmt.Fprintf(os.Stderr, "%s FAILED: %v\n", prefix, err)
			continue
		}
		res.Round = round
		r.Rounds = append(r.Rounds, res)
		fmt.Fprintf(os.Stderr, "%s p50 %7s µs, %9s pairs/s\n", prefix, number(res.P50), number(res.Rate))
	}
}

func (b *testbed) measure(ctx context.Context, r *row) (res result, err error) {
	runtime.GC() // the previous row's heap must not set this row's collection rate
	t, err := b.open(r)
	if err != nil {
		return res, err
	}

	load, err := harness.StartLoad(r.Workers, t)
	if err != nil {
		return res, errors.Join(err, b.exited())
	}
	defer func() { err = errors.Join(err, load.Stop(), b.exited()) }()
	if err := harness.Pause(ctx, min(b.Time/3, time.Second)); err != nil {
		return res, err
	}

	allocated := allocations()
	busy := harness.Busy()
	own := b.cpu()
	began := time.Now()
	load.Begin()
	switch {
	case r.Name == memoryRow:
		res.RSS, res.PeakRSS, err = sampleMemory(ctx, b.leader, b.MemoryTime)
	case r.system.workload == keep: // renewals come in bursts
		err = harness.Pause(ctx, max(b.Time, keepTTL))
	case r.Kind == scale: // a large heap is collected only every few seconds
		err = harness.Pause(ctx, 4*b.Time)
	default:
		err = harness.Pause(ctx, b.Time)
	}
	if err != nil {
		return res, err
	}

	sample, err := load.End()
	if err != nil {
		return res, err
	}

	took := time.Since(began).Seconds()
	percent := func(cpu time.Duration) float64 { return max(0, 100*cpu.Seconds()/took/float64(runtime.NumCPU())) }
	busy, own = harness.Busy()-busy, b.cpu()-own
	res.P50, res.P99 = float64(sample.P50)/1e3, float64(sample.P99)/1e3
	res.Rate = float64(sample.Steps) * float64(r.system.workload.units()) / took
	res.Allocs = math.Round(10*float64(allocations()-allocated)/(res.Rate*took)) / 10
	res.CPU, res.Background = percent(own), percent(busy-own)
	return res, b.verify(ctx)
}

// allocations returns the number of heap objects that this process has allocated.
func allocations() uint64 {
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return stats.Mallocs
}

const memorySamples = 60

// sampleMemory returns a process's resident set size at even intervals over d, and the peak since
// the process started, in MB.
func sampleMemory(ctx context.Context, pid int, d time.Duration) (samples []float64, peak float64, err error) {
	read := func(field string) (float64, error) {
		var kib float64
		if _, err := fmt.Sscan(harness.Field(fmt.Sprintf("/proc/%d/status", pid), field), &kib); err != nil {
			return 0, fmt.Errorf("cannot read the leader's %s: %w", field, err)
		}
		return kib * 1024 / 1e6, nil
	}

	for i := 1; i <= memorySamples; i++ {
		if err := harness.Pause(ctx, d/memorySamples); err != nil {
			return nil, 0, err
		}
		rss, err := read("VmRSS")
		if err != nil {
			return nil, 0, err
		}
		samples = append(samples, rss)
		if i%10 == 0 {
			fmt.Fprintf(os.Stderr, "%s: %.0f MB after %v of %v\n",
				memoryRow, rss, (d * time.Duration(i) / memorySamples).Round(time.Millisecond), d)
		}
	}

	peak, err = read("VmHWM")
	return samples, max(peak, slices.Max(samples)), err
}
