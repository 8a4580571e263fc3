package main

import (
	"fmt"
	"slices"

	"github.com/coordd/coordd/bench/internal/harness"
)

// Kinds of system, by where a grant is recorded.
const (
	delegated    = "delegated"
	replicated   = "replicated"
	unreplicated = "unreplicated"

	// These grant nothing while they are measured, and are not in the chart.
	baseline = "baseline"
	renewal  = "renewal"
	topic    = "topic"
)

// workload is what a worker does in each step. Only coordd supports those after contended.
type workload int

const (
	pairs      workload = iota // acquire and release its own name
	contended                  // the same, with one name for all workers
	publish                    // publish a message
	keep                       // wait until the client has renewed its lease
	renewOne                   // renew one lease
	renewBatch                 // renew many leases in one request
)

// units returns the number of pairs, messages or renewals in a step.
func (w workload) units() int {
	if w == renewBatch {
		return 1000
	}
	return 1
}

// servers describes a set of server processes.
type servers struct {
	program                  string // coordd, etcd, redis or echo
	disk, tls, wan, embedded bool
}

// system is a workload on a set of servers. It has a row for each worker count.
type system struct {
	name, label, kind string
	servers           servers
	workers           []int
	workload          workload
}

const (
	many      = 512
	memoryRow = "leader-memory/512"
)

var oneAndMany = []int{1, many}

// systems are in measurement order. Neighbors with equal servers share them.
var systems = []system{
	{"redis", "Redis, one node", unreplicated, servers{program: "redis"}, oneAndMany, pairs},
	{
		"delegated/embedded", "coordd, embedded", delegated,
		servers{program: "coordd", embedded: true},
		oneAndMany, pairs,
	},
	{"echo/wan", "gRPC stream echo between the sites", baseline, servers{program: "echo", wan: true}, []int{1}, pairs},
	{
		"replicated/wan", "coordd, memory, sites 20 ms apart", replicated,
		servers{program: "coordd", wan: true},
		[]int{1, 16, many},
		pairs,
	},
	{
		"delegated/wan", "coordd, remote, sites 20 ms apart", delegated,
		servers{program: "coordd", wan: true},
		oneAndMany, pairs,
	},
	{"echo", "gRPC stream echo", baseline, servers{program: "echo"}, []int{1}, pairs},
	{"delegated/remote", "coordd, remote", delegated, servers{program: "coordd"}, oneAndMany, pairs},
	{"replicated/memory", "coordd, memory", replicated, servers{program: "coordd"}, oneAndMany, pairs},
	{"replicated/contended", "coordd, memory, one name", replicated, servers{program: "coordd"}, []int{16}, contended},
	{"etcd/tmpfs", "etcd, tmpfs, no fsync", replicated, servers{program: "etcd"}, oneAndMany, pairs},
	{"etcd/contended", "etcd, tmpfs, no fsync, one name", replicated, servers{program: "etcd"}, []int{16}, contended},
	{"replicated/mtls", "coordd, memory, mTLS", replicated, servers{program: "coordd", tls: true}, oneAndMany, pairs},
	{"replicated/disk", "coordd, disk", replicated, servers{program: "coordd", disk: true}, oneAndMany, pairs},
	{"etcd/disk", "etcd, disk", replicated, servers{program: "etcd", disk: true}, oneAndMany, pairs},
	{"publish/disk", "coordd, disk", topic, servers{program: "coordd", disk: true}, oneAndMany, publish},
	{"publish/memory", "coordd, memory", topic, servers{program: "coordd"}, oneAndMany, publish},
	{"keep", "coordd, held leases", renewal, servers{program: "coordd"}, []int{1000, 10_000}, keep},
	{"renew/batch", "coordd, 1,000 leases per request", renewal, servers{program: "coordd"}, []int{1}, renewBatch},
	{"renew/one", "coordd, one lease per request", renewal, servers{program: "coordd"}, []int{many}, renewOne},
	{"leader-memory", "coordd, memory, sustained", replicated, servers{program: "coordd"}, []int{many}, pairs},
}

// row is a system with a worker count, and its measurements.
type row struct {
	Name    string   `json:"name"`
	Label   string   `json:"label"`
	Kind    string   `json:"kind"`
	Workers int      `json:"workers"`
	Rounds  []result `json:"rounds"`
	Failed  []string `json:"failed,omitempty"`

	system system
}

func allRows() (rows []*row) {
	for _, s := range systems {
		for _, n := range s.workers {
			rows = append(rows,
				&row{Name: fmt.Sprintf("%s/%d", s.name, n), Label: s.label, Kind: s.kind, Workers: n, system: s})
		}
	}
	return rows
}

// key returns the name that worker i acquires. Rows on the same servers share no name or domain.
func (r *row) key(i int) string {
	prefix := fmt.Sprintf("%s-%d", r.Kind, r.Workers)
	switch {
	case r.system.workload == contended:
		return prefix + "/shared"
	case r.Kind == delegated:
		prefix = "@" + prefix
	}
	return fmt.Sprintf("%s/%d", prefix, i)
}

// result is one measurement of a row.
type result struct {
	Round      int       `json:"round"`
	P50        float64   `json:"p50_us"`
	P99        float64   `json:"p99_us"`
	Rate       float64   `json:"pairs_per_second"`
	CPU        float64   `json:"cpu_percent"`            // share of the machine used by the clients and servers
	Background float64   `json:"background_cpu_percent"` // share of the machine used by unrelated processes
	PeakRSS    float64   `json:"peak_rss_mb,omitempty"`
	RSS        []float64 `json:"rss_mb,omitempty"` // at even intervals
}

type metric func(result) float64

func p50(r result) float64        { return r.P50 }
func p99(r result) float64        { return r.P99 }
func rate(r result) float64       { return r.Rate }
func cpu(r result) float64        { return r.CPU }
func background(r result) float64 { return r.Background }
func peakRSS(r result) float64    { return r.PeakRSS }

// growth is the highest RSS in the last third of the samples over that in the middle third. The
// first third is left out because the heap is still reaching its working size.
func growth(r result) float64 {
	n := len(r.RSS) / 3
	return slices.Max(r.RSS[2*n:]) / slices.Max(r.RSS[n:2*n])
}

// median returns the median over the rounds, or 0 if there are none.
func (r *row) median(m metric) float64 {
	var values []float64
	for _, res := range r.Rounds {
		values = append(values, m(res))
	}
	return harness.Median(values)
}

// goal limits a row's metric, divided by a base row's metric from the same round if base is set.
type goal struct {
	description string
	row         string
	metric      metric
	base        string
	baseMetric  metric
	op          string // ≤ or ≥
	limit       float64
}

var goals = []goal{
	{"embedded delegated p50 ÷ Redis p50", "delegated/embedded/1", p50, "redis/1", p50, "≤", 0.15},
	{"embedded delegated p99 ÷ Redis p50", "delegated/embedded/1", p99, "redis/1", p50, "≤", 1},
	{"embedded delegated pairs/s ÷ Redis, 512 workers", "delegated/embedded/512", rate, "redis/512", rate, "≥", 8},
	{"remote delegated p50 ÷ gRPC stream echo", "delegated/remote/1", p50, "echo/1", p50, "≤", 1.4},
	{"remote delegated p50, sites 20 ms apart ÷ one site", "delegated/wan/1", p50, "delegated/remote/1", p50, "≤", 1.1},
	{
		"replicated in memory, pairs/s ÷ etcd without fsync, 512 workers", "replicated/memory/512", rate,
		"etcd/tmpfs/512", rate, "≥", 10,
	},
	{"replicated in memory, p50 ÷ etcd without fsync", "replicated/memory/1", p50, "etcd/tmpfs/1", p50, "≤", 0.4},
	{"replicated on disk, p50 ÷ etcd on disk", "replicated/disk/1", p50, "etcd/disk/1", p50, "≤", 0.9},
	{
		"replicated p50 ÷ round trip between the sites, 16 workers", "replicated/wan/16", p50, "echo/wan/1",
		p50, "≤", 1.2,
	},
	{
		"handovers/s ÷ etcd's mutex, 16 workers on one name", "replicated/contended/16", rate, "etcd/contended/16",
		rate, "≥", 8,
	},
	{"leader's peak RSS in MB, 512 workers", memoryRow, peakRSS, "", nil, "≤", 150},
	{"leader's RSS, last third of the run ÷ middle third", memoryRow, growth, "", nil, "≤", 1.1},
}
