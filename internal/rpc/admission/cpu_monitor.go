//go:build unix

package admission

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

// CPUUsed returns the CPU time that the process has used.
func CPUUsed() time.Duration {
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

// CPUMonitor estimates the CPUs that the process can get. Unless it is starved, that is its limit.
// It is safe for concurrent use.
type CPUMonitor struct {
	limit        float64
	log          *slog.Logger
	used, waited func() time.Duration

	mu        sync.Mutex          // guards the fields below
	samples   [cpuSamples]float64 // newest first
	available float64
	relaxed   int // samples for which half the wait still counts as starvation
}

// NewCPUMonitor returns a CPUMonitor for a process that may use limit CPUs, such as 0.5.
func NewCPUMonitor(limit float64, log *slog.Logger) *CPUMonitor {
	m := &CPUMonitor{limit: limit, available: limit, log: log, used: CPUUsed, waited: waited}
	for i := range m.samples {
		m.samples[i] = limit
	}
	return m
}

// Available returns the estimate. It ignores shortages of less than 8 s.
func (m *CPUMonitor) Available() float64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.available
}

// Short reports whether the estimate is below the limit.
func (m *CPUMonitor) Short() bool { return m.Available() < m.limit }

// Run updates the estimate until ctx ends, and warns of a sustained shortage once a minute.
func (m *CPUMonitor) Run(ctx context.Context) {
	log := logqueue.Throttle(m.log, 1, time.Minute, nil)
	lastAt := time.Now()
	lastUsed := m.used()
	lastWaited := m.waited()
	for {
		select {
		case <-time.After(sampleInterval):
		case <-ctx.Done():
			return
		}
		at := time.Now()
		used := m.used()
		waited := m.waited()
		m.record(at.Sub(lastAt), used-lastUsed, waited-lastWaited)
		lastAt = at
		lastUsed = used
		lastWaited = waited
		if cpus := m.Available(); cpus < m.limit {
			log.Warn("short of CPU; give the member a higher CPU request or priority, or let another member lead",
				"cpus", fmt.Sprintf("%.2f", cpus), "cpu_limit", m.limit)
		}
	}
}

func (m *CPUMonitor) record(elapsed, used, waited time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	cpus := m.limit
	threshold := max(elapsed, starvedRatio*used)
	if waited >= threshold {
		m.relaxed = min(m.relaxed+relaxedPerSample, maxRelaxed)
	} else if m.relaxed > 0 { // the member has shed load, which must not look like the end of the shortage
		m.relaxed = m.relaxed - 1
		threshold = threshold / 2
	}
	if waited >= threshold {
		estimate := starvedValue * used.Seconds() / min(elapsed, waited/saturatedThreads).Seconds()
		cpus = min(cpus, max(minCPUEstimate, estimate))
	}

	copy(m.samples[1:], m.samples[:])
	m.samples[0] = cpus
	sorted := m.samples
	slices.Sort(sorted[:])
	m.available = sorted[cpuSamples-1-maxOutliers]
}
