package lessor

import (
	"errors"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/metrics"
)

// Metrics holds the lease metrics, which all of a node's lessors share. Only the node that serves a
// request counts it, so sums across members are correct. It is safe for concurrent use.
//
// Grants and ends are not ordinary Prometheus counters. A node can have many domains, each with its
// own lessor that grants in microseconds, and their processors would compete for one counter's cache
// line. So each lessor counts in one of several copies, called stripes, and a scrape adds them up.
type Metrics struct {
	stripes [stripeCount]leaseCounts
	lessors atomic.Uint32 // how many lessors have been given a stripe

	failures *prometheus.CounterVec // acquires, by reason
	renewals *prometheus.CounterVec // by outcome
	reclaims *prometheus.CounterVec // by outcome
	stale    prometheus.Counter     // ops rejected because the epoch changed
	breaks   prometheus.Counter     // leases broken by an operator
	lag      prometheus.Histogram   // seconds from a lease's deadline to its expiry
}

const (
	stripeCount   = 64
	stripePadding = 128 // bytes; keeps neighboring stripes out of each other's cache lines
)

// leaseCounts is one stripe of the counters that change with every lease. Lessors may share one.
type leaseCounts struct {
	_      [stripePadding]byte
	grants atomic.Uint64
	ended  [leases.ReasonTransferred + 1]atomic.Uint64 // by leases.EndReason
}

// NewMetrics creates the lease metrics in set.
func NewMetrics(set *metrics.Set) *Metrics {
	m := &Metrics{}

	grants := m.sum(func(stripe *leaseCounts) uint64 { return stripe.grants.Load() })
	set.CounterFunc("grants_total", "Leases granted.", nil, grants)

	for reason := leases.ReasonReleased; reason <= leases.ReasonTransferred; reason++ {
		labels := prometheus.Labels{"reason": reason.String()}
		ended := m.sum(func(stripe *leaseCounts) uint64 { return stripe.ended[reason].Load() })
		set.CounterFunc("leases_ended_total", "Leases that ended, by reason.", labels, ended)
	}

	m.failures = set.CounterVec("acquire_failures_total",
		"reason", "Acquire requests that failed or had an unknown outcome, by reason.", "exhausted")
	m.renewals = set.CounterVec("renewals_total", "outcome", "Lease renewals, by outcome.", "renewed")
	m.reclaims = set.CounterVec("reclaims_total", "outcome", "Lease reclaims after a takeover, by outcome.")
	m.stale = set.Counter("stale_ops_total", "Ops rejected because the epoch changed.")
	m.breaks = set.Counter("breaks_total", "Leases broken by an operator.")
	m.lag = set.Histogram("expiry_lag_seconds", "Time from a lease's deadline to its expiry.", metrics.LatencyBuckets)
	return m
}

// nextStripe returns the stripe for a new lessor, in round-robin order.
func (m *Metrics) nextStripe() *leaseCounts {
	n := m.lessors.Add(1)
	return &m.stripes[n%stripeCount]
}

// sum returns a function that adds up one counter over all stripes.
func (m *Metrics) sum(counter func(*leaseCounts) uint64) func() float64 {
	return func() float64 {
		var total float64
		for i := range m.stripes {
			total += float64(counter(&m.stripes[i]))
		}
		return total
	}
}

// CountAcquire counts a failed acquire, unless err is nil.
func (m *Metrics) CountAcquire(err error) {
	if err != nil {
		m.failures.WithLabelValues(failureReason(err)).Inc()
	}
}

// failureReason returns the metric label for the error of an acquire. An error can match several
// sentinels, and the first one wins.
func failureReason(err error) string {
	switch {
	case errors.Is(err, leases.ErrUnknownOutcome):
		return "unknown_outcome"
	case errors.Is(err, leases.ErrHeld):
		return "held"
	case errors.Is(err, leases.ErrNotHeld):
		return "withdrawn"
	case errors.Is(err, leases.ErrInvalid):
		return "invalid"
	case errors.Is(err, leases.ErrExhausted):
		return "exhausted"
	case errors.Is(err, leases.ErrNoQuorum):
		return "no_quorum"
	case errors.Is(err, leases.ErrClosed):
		return "closed"
	case errors.Is(err, leases.ErrGrace):
		return "grace"
	default:
		return "unavailable"
	}
}

// countOutcomes counts the outcomes of a request to renew or reclaim n leases. Either err is the
// failure of the whole request, or results has one error for each lease.
func countOutcomes(counters *prometheus.CounterVec, successLabel string, n int, results []error, err error) {
	if err != nil {
		counters.WithLabelValues("unknown").Add(float64(n))
		return
	}

	// Successes are the common case, so their counter is looked up only once.
	succeeded := n
	for _, result := range results {
		if result == nil {
			continue
		}

		succeeded--
		switch {
		case errors.Is(result, leases.ErrNotHeld):
			counters.WithLabelValues("rejected").Inc()
		case errors.Is(result, leases.ErrGrace):
			counters.WithLabelValues("grace").Inc()
		default:
			counters.WithLabelValues("unknown").Inc()
		}
	}

	counters.WithLabelValues(successLabel).Add(float64(succeeded))
}
