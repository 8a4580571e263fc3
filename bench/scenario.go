package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"runtime"
	"strings"
	"time"

	"github.com/coordd/coordd/bench/internal/harness"
)

// row is one workload.
type row struct {
	name        string
	description string
	testbed     string
	kind        string // Load.Kind
	embedded    bool   // the load runs in the leader's process
	conns       int    // overrides -conns if not 0
}

// scenario is a row with a given number of workers.
type scenario struct {
	row
	workers int
	leases  int // leases that each worker renews, or that the client holds in the background
}

// rows are in measurement order, which keeps rows that are compared close together in time.
var rows = []row{
	{name: "baseline/tcp", description: "64-byte TCP echo between two processes", testbed: "echo", kind: "ping"},
	{name: "baseline/raft", description: "plain raft.Apply in the leader's process, in memory, one op per entry", testbed: "raft", kind: "apply", embedded: true},
	{name: "embedded/memory", description: "client.New on the leader", testbed: "memory", kind: "client", embedded: true},
	{name: "embedded/memory/session", description: "the same without package client", testbed: "memory", kind: "session", embedded: true},
	{name: "embedded/disk", description: "client.New on the leader, logs on disk", testbed: "disk", kind: "client", embedded: true},
	{name: "remote/disk", description: "client.Dial, logs on disk", testbed: "disk", kind: "client"},
	{name: "baseline/replication", description: "64 bytes over TCP to a leader, which forwards them to 2 followers and responds after one ack", testbed: "replication", kind: "ping"},
	{name: "remote/memory", description: "client.Dial", testbed: "memory", kind: "client"},
	{name: "baseline/stream", description: "echo over gRPC streams, one message per request", testbed: "stream", kind: "stream"},
	{name: "baseline/coalesced", description: "the same, with pending requests batched into one message", testbed: "stream", kind: "coalesced"},
	{name: "remote/memory/session", description: "a transport.Dial session, without package client", testbed: "memory", kind: "session"},
	{name: "publish/memory", description: "client.Publisher, 100-byte messages confirmed by a second member", testbed: "memory", kind: "publish"},
	{name: "publish/disk", description: "the same with data directories", testbed: "disk", kind: "publish"},
}

// workerCounts are applied to every row. A quick run uses only the first and the last.
var workerCounts = []int{1, 16, 128, 512}

// fixedScenarios have a fixed number of workers.
var fixedScenarios = []scenario{
	{row: row{name: "remote/memory/holding", description: "client.Dial, while the client holds 10,000 other leases", testbed: "memory", kind: "holding", conns: 1}, workers: 1, leases: 10000},
	{row: row{name: "renew/1x1000", description: "one session renews 1,000 leases at a time", testbed: "memory", kind: "renew", conns: 1}, workers: 1, leases: 1000},
	{row: row{name: "renew/1x10000", description: "one session renews 10,000 leases at a time", testbed: "memory", kind: "renew", conns: 1}, workers: 1, leases: 10000},
	{row: row{name: "renew/64x100", description: "64 connections renew 100 leases at a time each", testbed: "memory", kind: "renew", conns: 64}, workers: 64, leases: 100},
	{row: row{name: "renew/512x1", description: "512 connections renew one lease at a time each", testbed: "memory", kind: "renew", conns: 512}, workers: 512, leases: 1},
	{row: row{name: "keep/1000", description: fmt.Sprintf("a client.Client holds and renews 1,000 leases with a TTL of %v", keepTTL), testbed: "memory", kind: "keep", conns: 1}, workers: 1000},
	{row: row{name: "keep/10000", description: fmt.Sprintf("a client.Client holds and renews 10,000 leases with a TTL of %v", keepTTL), testbed: "memory", kind: "keep", conns: 1}, workers: 10000},
}

func (c scenario) renews() bool { return c.kind == "renew" || c.kind == "keep" }

// isBaseline reports whether the scenario measures the machine and the libraries without coordd.
func (c scenario) isBaseline() bool { return strings.HasPrefix(c.name, "baseline/") }

// String returns the name that -only matches.
func (c scenario) String() string {
	if c.renews() {
		return c.name
	}
	return fmt.Sprintf("%s/%d", c.name, c.workers)
}

// duration extends d for keep scenarios, whose leases are renewed only about once per second.
func (c scenario) duration(d time.Duration) time.Duration {
	if c.kind == "keep" {
		return max(d, keepTTL/2)
	}
	return d
}

// held returns the number of leases that exist at once.
func (c scenario) held() int { return c.workers * max(c.leases, 1) }

// units returns the number of acquire/release pairs or renewals per step.
func (c scenario) units() float64 {
	if c.kind == "renew" {
		return float64(c.leases)
	}
	return 1
}

// Result is one measurement of a scenario. For embedded rows, the server figures include the client.
type Result struct {
	P50           float64 `json:"p50_us"`
	P99           float64 `json:"p99_us"`
	P999          float64 `json:"p999_us"`
	Rate          float64 `json:"per_second"`       // pairs or renewals per second
	ServerCPU     float64 `json:"server_cpu_s_10k"` // CPU seconds per 10,000, summed over all servers
	ClientCPU     float64 `json:"client_cpu_s_10k"`
	ServerAllocs  float64 `json:"server_allocs_each"` // heap objects, summed over all servers
	ClientAllocs  float64 `json:"client_allocs_each"`
	BackgroundCPU float64 `json:"background_cpu_percent"` // share of the machine used by unrelated processes
}

// measure runs c's load, warms up for warm and measures for d. If profiles is not empty, each
// process writes its profiles to that directory.
func (f *fleet) measure(ctx context.Context, c scenario, warm, d time.Duration, conns int, profiles string) (r Result, err error) {
	testbed, err := f.testbed(ctx, c.testbed)
	if err != nil {
		return r, err
	}
	driver, err := f.driverFor(ctx, testbed, c.embedded)
	if err != nil {
		return r, err
	}
	if c.conns > 0 {
		conns = c.conns
	}
	if err := driver.call(ctx, "Load", Load{Kind: c.kind, Addrs: testbed.addrs, Workers: c.workers, Conns: conns, Leases: c.leases}, nil); err != nil {
		return r, err
	}
	defer func() {
		end, cancel := context.WithTimeout(context.WithoutCancel(ctx), harness.StartTimeout)
		defer cancel()
		err = errors.Join(err, driver.call(end, "Unload", None{}, nil))
	}()
	if err := harness.Pause(ctx, warm); err != nil {
		return r, err
	}
	samples, others, err := f.sample(ctx, c.duration(d), func(p *process) any {
		if profiles == "" {
			return ""
		}
		return filepath.Join(profiles, strings.ReplaceAll(c.String(), "/", "-"), fmt.Sprintf("%s-%d", p.role, p.PID))
	})
	if err != nil {
		return r, err
	}
	if failure := samples[driver].Failure; failure != "" {
		return r, errors.New(failure)
	}
	return c.result(samples, testbed.servers, driver, others), nil
}

// sample measures all processes for d. It also returns the CPU percentage used by other processes.
func (f *fleet) sample(ctx context.Context, d time.Duration, path func(*process) any) (map[*process]*Sample, float64, error) {
	samples := map[*process]*Sample{}
	for _, p := range f.all {
		samples[p] = new(Sample)
	}
	own := usage()
	before, began := harness.Busy(), time.Now()
	if err := f.callAll(ctx, "Begin", path, func(*process) any { return new(None) }); err != nil {
		return nil, 0, err
	}
	if err := harness.Pause(ctx, d); err != nil {
		return nil, 0, err
	}
	if err := f.callAll(ctx, "End", path, func(p *process) any { return samples[p] }); err != nil {
		return nil, 0, err
	}
	used, took := harness.Busy()-before, time.Since(began)
	used -= usage().CPU - own.CPU
	for _, s := range samples {
		used -= s.CPU
	}
	return samples, 100 * used.Seconds() / (took.Seconds() * float64(runtime.NumCPU())), nil
}

// result converts samples to rates. It uses each process's own sample duration, because the samples
// do not start and end at the same instant.
func (c scenario) result(samples map[*process]*Sample, servers []*process, driver *process, others float64) Result {
	micros := func(d time.Duration) float64 { return float64(d) / float64(time.Microsecond) }
	s := samples[driver]
	r := Result{P50: micros(s.P50), P99: micros(s.P99), P999: micros(s.P999), BackgroundCPU: others}
	r.Rate = float64(s.Steps) * c.units() / s.Took.Seconds()
	each := func(p *process) (cpu, allocs float64) {
		s := samples[p]
		return s.CPU.Seconds() / s.Took.Seconds() / r.Rate * 10_000, float64(s.Mallocs) / s.Took.Seconds() / r.Rate
	}
	for _, p := range servers {
		cpu, allocs := each(p)
		r.ServerCPU += cpu
		r.ServerAllocs += allocs
	}
	if !c.embedded {
		r.ClientCPU, r.ClientAllocs = each(driver)
	}
	return r
}
