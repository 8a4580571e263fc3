package lessor

import (
	"errors"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/metrics"
)

// Metrics holds the lease metrics, which all of a node's lessors share. Only the node that serves a
// request counts it, so sums across members are correct.
type Metrics struct {
	// Lessors take turns over the stripes, so that busy domains do not write to the same cache line.
	stripes [64]leaseCounts
	lessors atomic.Uint32

	failures *prometheus.CounterVec // by reason
	renewals *prometheus.CounterVec // by outcome
	reclaims *prometheus.CounterVec // by outcome
	stale    prometheus.Counter
	breaks   prometheus.Counter
	lag      prometheus.Histogram
}

// leaseCounts is one stripe of the counters that change with every lease.
type leaseCounts struct {
	_      [128]byte
	grants atomic.Uint64
	ended  [leases.ReasonTransferred + 1]atomic.Uint64 // by reason
}

// NewMetrics creates the lease metrics in set.
func NewMetrics(set *metrics.Set) *Metrics {
	m := &Metrics{}
	set.CounterFunc("grants_total", "Leases granted.", nil, m.sum(func(c *leaseCounts) uint64 {
		return c.grants.Load()
	}))

	for reason := leases.ReasonReleased; reason <= leases.ReasonTransferred; reason++ {
		set.CounterFunc("leases_ended_total", "Leases that ended, by reason.",
			prometheus.Labels{"reason": reason.String()},
			m.sum(func(c *leaseCounts) uint64 { return c.ended[reason].Load() }))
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

func (m *Metrics) nextStripe() *leaseCounts {
	return &m.stripes[m.lessors.Add(1)%uint32(len(m.stripes))]
}

// sum returns a function that adds up one counter over all stripes.
func (m *Metrics) sum(counter func(*leaseCounts) uint64) func() float64 {
	return func() (total float64) {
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

// failureReason returns the metric label for an error.
func failureReason(err error) string {
	for _, row := range []struct {
		sentinel error
		reason   string
	}{
		{leases.ErrUnknownOutcome, "unknown_outcome"},
		{leases.ErrHeld, "held"},
		{leases.ErrNotHeld, "withdrawn"},
		{leases.ErrInvalid, "invalid"},
		{leases.ErrExhausted, "exhausted"},
		{leases.ErrNoQuorum, "no_quorum"},
		{leases.ErrClosed, "closed"},
		{leases.ErrGrace, "grace"},
	} {
		if errors.Is(err, row.sentinel) {
			return row.reason
		}
	}
	return "unavailable"
}

// countOutcomes counts the results of renewing or reclaiming n leases.
func countOutcomes(by *prometheus.CounterVec, success string, n int, results []error, err error) {
	if err != nil {
		by.WithLabelValues("unknown").Add(float64(n))
		return
	}

	for _, result := range results {
		switch {
		case result == nil:
			continue
		case errors.Is(result, leases.ErrNotHeld):
			by.WithLabelValues("rejected").Inc()
		case errors.Is(result, leases.ErrGrace):
			by.WithLabelValues("grace").Inc()
		default:
			by.WithLabelValues("unknown").Inc()
		}
		n--
	}

	by.WithLabelValues(success).Add(float64(n))
}
