// Package metrics creates Prometheus collectors in the coordd namespace.
package metrics

import "github.com/prometheus/client_golang/prometheus"

// LatencyBuckets range from a loopback round trip to a stalled disk, in seconds.
var LatencyBuckets = prometheus.ExponentialBuckets(50e-6, 2.5, 13)

// Set accumulates collectors, so that a node can register and unregister them together.
type Set []prometheus.Collector

// Counter adds a counter.
func (s *Set) Counter(name, help string) prometheus.Counter {
	return add(s, prometheus.NewCounter(prometheus.CounterOpts{Namespace: "coordd", Name: name, Help: help}))
}

// CounterFunc adds one series of a counter, which calls value when it is collected.
func (s *Set) CounterFunc(name, help string, labels prometheus.Labels, value func() float64) {
	opts := prometheus.CounterOpts{Namespace: "coordd", Name: name, Help: help, ConstLabels: labels}
	add(s, prometheus.NewCounterFunc(opts, value))
}

// CounterVec adds a counter with one label. The series for the initial values start at zero. List
// those that alerts use, because Prometheus sees no increase in a series that first appears at 1.
func (s *Set) CounterVec(name, label, help string, initial ...string) *prometheus.CounterVec {
	c := prometheus.NewCounterVec(prometheus.CounterOpts{Namespace: "coordd", Name: name, Help: help}, []string{label})
	for _, value := range initial {
		c.WithLabelValues(value)
	}
	return add(s, c)
}

// Histogram adds a histogram.
func (s *Set) Histogram(name, help string, buckets []float64) prometheus.Histogram {
	return add(s, prometheus.NewHistogram(prometheus.HistogramOpts{
		Namespace: "coordd", Name: name, Help: help, Buckets: buckets,
	}))
}

func add[C prometheus.Collector](s *Set, c C) C {
	*s = append(*s, c)
	return c
}
