// Package cpu estimates how much CPU other programs leave to this process.
package cpu

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/coordd/coordd/internal/logqueue"
)

const (
	// A process is starved if, on average, one of its threads waits for a CPU, and they wait starvedRatio times as
	// long as they run. A few busy programs of equal priority cause less.
	starvedRatio = 8
	// With saturatedThreads waiting, a starved process uses all that it can get. With fewer, it uses that much less.
	// The number is measured, and includes threads of the runtime.
	saturatedThreads = 3
	// starvedValue discounts the CPU of a starved process, because each step of a failover also waits for its turn.
	starvedValue = 0.5
	// minCPUs is the lowest estimate. An idle member needs about half of it.
	minCPUs = 0.05
	// A shortage is sustained if all but maxOutliers of the last window samples show it.
	window, maxOutliers = 10, 2
	sampleInterval      = time.Second
)

// Used returns the CPU time that the process has used.
func Used() time.Duration {
	var usage syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &usage) // it fails only for invalid arguments
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

// waited returns how long the current threads have waited for a CPU. It is 0 on systems other than Linux.
func waited() (sum time.Duration) {
	files, _ := filepath.Glob("/proc/self/task/*/schedstat")
	for _, file := range files {
		var running, waiting time.Duration
		text, _ := os.ReadFile(file) // the thread may have ended
		_, _ = fmt.Sscan(string(text), &running, &waiting)
		sum += waiting
	}
	return sum
}

// Monitor estimates the CPUs that the process can get. Unless it is starved, that is its limit.
// It is safe for concurrent use.
type Monitor struct {
	limit        float64
	log          *slog.Logger
	used, waited func() time.Duration

	mu        sync.Mutex      // guards the fields below
	samples   [window]float64 // newest first
	available float64
	relaxed   int // samples for which half the wait still counts as starvation
}

// NewMonitor returns a Monitor for a process that may use limit CPUs, such as 0.5.
func NewMonitor(limit float64, log *slog.Logger) *Monitor {
	m := &Monitor{limit: limit, available: limit, log: log, used: Used, waited: waited}
	for i := range m.samples {
		m.samples[i] = limit
	}
	return m
}

// Available returns the estimate. It ignores shortages of less than 8 s.
func (m *Monitor) Available() float64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.available
}

// Short reports whether the estimate is below the limit.
func (m *Monitor) Short() bool { return m.Available() < m.limit }

// Run updates the estimate until ctx ends, and warns of a sustained shortage once a minute.
func (m *Monitor) Run(ctx context.Context) {
	log := logqueue.Throttle(m.log, 1, time.Minute, nil)
	lastAt, lastUsed, lastWaited := time.Now(), m.used(), m.waited()
	for {
		select {
		case <-time.After(sampleInterval):
		case <-ctx.Done():
			return
		}
		at, used, waited := time.Now(), m.used(), m.waited()
		m.record(at.Sub(lastAt), used-lastUsed, waited-lastWaited)
		lastAt, lastUsed, lastWaited = at, used, waited
		if cpus := m.Available(); cpus < m.limit {
			log.Warn("short of CPU; give the member a higher CPU request or priority, or let another member lead",
				"cpus", fmt.Sprintf("%.2f", cpus), "cpu_limit", m.limit)
		}
	}
}

func (m *Monitor) record(elapsed, used, waited time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	cpus, threshold := m.limit, max(elapsed, starvedRatio*used)
	if waited >= threshold {
		m.relaxed = min(m.relaxed+2, 3*window)
	} else if m.relaxed > 0 { // the member has shed load, which must not look like the end of the shortage
		m.relaxed, threshold = m.relaxed-1, threshold/2
	}
	if waited >= threshold {
		cpus = min(cpus, max(minCPUs, starvedValue*used.Seconds()/min(elapsed, waited/saturatedThreads).Seconds()))
	}
	copy(m.samples[1:], m.samples[:])
	m.samples[0] = cpus
	sorted := m.samples
	slices.Sort(sorted[:])
	m.available = sorted[window-1-maxOutliers]
}
