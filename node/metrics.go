package node

import (
	"errors"
	"io"
	"time"

	"github.com/hashicorp/raft"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// nodeMetrics is the node's Prometheus collector. No label depends on lease names.
type metrics struct {
	clock clock.Clock

	grants    prometheus.Counter
	endings   [leases.ReasonTransferred + 1]prometheus.Counter // by why
	refusals  *prometheus.CounterVec                           // of claims, by reason
	renewals  *prometheus.CounterVec                           // by outcome
	reclaims  *prometheus.CounterVec                           // by outcome
	stale     prometheus.Counter
	breaks    prometheus.Counter
	rounds    *prometheus.CounterVec // by outcome
	round     prometheus.Histogram
	batch     prometheus.Histogram
	commit    prometheus.Histogram
	apply     prometheus.Histogram
	lag       prometheus.Histogram
	snapshots prometheus.Counter
	snapshot  prometheus.Histogram
	watchers  prometheus.Gauge
	dropped   prometheus.Counter

	arbiterErrors *prometheus.CounterVec // by call
	arbiterCall   prometheus.Histogram
	changes       *prometheus.CounterVec // by reason

	stalePuts prometheus.Counter

	all    []prometheus.Collector
	gauges []gauge
	status func() Status
}

// Buckets of seconds: a hop on loopback to a disk that stalls.
var (
	seconds = prometheus.ExponentialBuckets(50e-6, 2.5, 13)
	sizes   = prometheus.ExponentialBuckets(1, 4, 7)
)

func newMetrics(c clock.Clock, status func() Status) *metrics {
	m := &metrics{clock: c}
	counter := func(name, help string) prometheus.Counter {
		c := prometheus.NewCounter(prometheus.CounterOpts{Namespace: "coordd", Name: name, Help: help})
		m.all = append(m.all, c)
		return c
	}
	counters := func(name, label, help string) *prometheus.CounterVec {
		c := prometheus.NewCounterVec(prometheus.CounterOpts{Namespace: "coordd", Name: name, Help: help}, []string{label})
		m.all = append(m.all, c)
		return c
	}
	histogram := func(name, help string, buckets []float64) prometheus.Histogram {
		h := prometheus.NewHistogram(prometheus.HistogramOpts{Namespace: "coordd", Name: name, Help: help, Buckets: buckets})
		m.all = append(m.all, h)
		return h
	}
	m.grants = counter("grants_total", "Leases granted.")
	ended := counters("leases_ended_total", "reason", "Leases that ended, by reason.")
	for why := leases.ReasonReleased; why <= leases.ReasonTransferred; why++ {
		m.endings[why] = ended.WithLabelValues(why.String())
	}
	m.refusals = counters("acquire_failures_total", "reason", "Acquire requests that failed or had an unknown outcome, by reason.")
	m.renewals = counters("renewals_total", "outcome", "Lease renewals, by outcome.")
	m.reclaims = counters("reclaims_total", "outcome", "Lease reclaims after a takeover, by outcome.")
	m.stale = counter("stale_ops_total", "Ops rejected because the epoch changed.")
	m.breaks = counter("breaks_total", "Leases broken by an operator.")
	m.rounds = counters("quorum_checks_total", "outcome", "Quorum checks by the leader, by outcome.")
	m.round = histogram("quorum_check_duration_seconds", "Duration of quorum checks.", seconds)
	m.batch = histogram("batch_ops", "Ops per applied log entry.", sizes)
	m.commit = histogram("commit_seconds", "Time from proposing a log entry to applying it on the leader.", seconds)
	m.apply = histogram("apply_seconds", "Time to apply a log entry to the lease table.", seconds)
	m.lag = histogram("expiry_lag_seconds", "Time from a lease's deadline to its expiry.", seconds)
	m.snapshots = counter("snapshots_total", "Snapshots of the lease table written.")
	m.snapshot = histogram("snapshot_seconds", "Time to write a snapshot.", prometheus.ExponentialBuckets(1e-3, 4, 9))
	m.arbiterErrors = counters("arbiter_errors_total", "call", "Failed root register calls, by type.")
	m.arbiterCall = histogram("arbiter_seconds", "Duration of root register calls.", seconds)
	m.changes = counters("authority_changes_total", "reason", "Authority changes seen by this node, by reason.")
	m.stalePuts = counter("checkpoints_stale_total", "Checkpoints rejected for a stale fencing token.")
	m.watchers = prometheus.NewGauge(prometheus.GaugeOpts{Namespace: "coordd", Name: "watchers", Help: "Active watches on this node."})
	m.dropped = counter("watchers_dropped_total", "Watches ended because the changes they needed were no longer retained.")
	m.all = append(m.all, m.watchers)
	m.status = status
	for name, g := range map[string]gauge{
		"leases":         {help: "Held leases known to this node.", of: func(s Status) float64 { return float64(s.Leases) }},
		"waiters":        {help: "Queued acquire requests.", of: func(s Status) float64 { return float64(s.Waiters) }},
		"serving":        {help: "1 if this node can grant leases.", of: func(s Status) float64 { return one(s.Serving) }},
		"term":           {help: "Current Raft term.", of: func(s Status) float64 { return float64(s.Term) }},
		"epoch":          {help: "Epoch of the fencing tokens.", of: func(s Status) float64 { return float64(s.Epoch) }},
		"revision":       {help: "Ops applied since bootstrap.", of: func(s Status) float64 { return float64(s.Revision) }},
		"voters":         {help: "Voters known to this node.", of: func(s Status) float64 { return float64(s.voters()) }},
		"authority_mode": {help: "Authority mode: 0 unknown or no arbiter, 1 raft, 2 fallback, 3 importing.", of: func(s Status) float64 { return s.Authority.mode() }},
		"window_remaining_seconds": {help: "Time left in the leader's authority window.", of: func(s Status) float64 {
			return s.Authority.seconds(func(a *AuthorityStatus) time.Duration { return a.WindowRemaining })
		}},
		"grace_remaining_seconds": {help: "Time left in the grace period.", of: func(s Status) float64 {
			return s.Authority.seconds(func(a *AuthorityStatus) time.Duration { return a.GraceRemaining })
		}},
		"ttl_ceiling_seconds": {help: "The TTL ceiling, which determines the length of a grace period.", of: func(s Status) float64 {
			return s.Authority.seconds(func(a *AuthorityStatus) time.Duration { return a.Root.Ceiling() })
		}},
		"arbiter_reachable":   {help: "1 if this node can reach the arbiter.", of: func(s Status) float64 { return one(s.Authority != nil && s.Authority.Arbiter.Reachable) }},
		"fullest_shard_ratio": {help: "Utilization of the fullest shard. At 1, new leases in that shard are rejected.", of: func(s Status) float64 { return s.Authority.fullest() }},
	} {
		m.show(name, g)
	}
	for name, g := range shownShared {
		m.show(name, g)
	}
	for name, g := range shownGossip {
		m.show(name, g)
	}
	return m
}

var shownShared = map[string]gauge{
	"checkpoints":                {help: "Stored checkpoints, including tombstones.", of: func(s Status) float64 { return float64(s.StateSync.Checkpoints.Keys) }},
	"checkpoint_bytes":           {help: "Bytes of all checkpoints.", of: func(s Status) float64 { return float64(s.StateSync.Checkpoints.Bytes) }},
	"checkpoints_unconfirmed":    {help: "Checkpoint writes waiting for confirmation.", of: func(s Status) float64 { return float64(s.StateSync.Checkpoints.Unconfirmed) }},
	"checkpoints_droppable":      {help: "Checkpoints waiting for compaction.", of: func(s Status) float64 { return float64(s.StateSync.Checkpoints.Droppable) }},
	"compaction_pending_members": {help: "Members that have not acknowledged a pending compaction.", of: func(s Status) float64 { return float64(len(s.StateSync.Checkpoints.Waiting)) }},
	"synced":                     {help: "1 if this member has caught up with its peers since it started.", of: func(s Status) float64 { return one(s.StateSync.Synced) }},
	"topics":                     {help: "Topics with retained messages, excluding the journal.", of: func(s Status) float64 { return float64(s.StateSync.Topics) }},
	"topic_messages":             {help: "Retained messages, excluding the journal.", of: func(s Status) float64 { return float64(s.StateSync.Messages) }},
	"topic_bytes":                {help: "Bytes of retained messages, excluding the journal.", of: func(s Status) float64 { return float64(s.StateSync.TopicBytes) }},
	"streams_connected":          {help: "Members with an open peer stream.", of: func(s Status) float64 { return float64(s.StateSync.Connected) }},
	"streams_opened_total":       {help: "Peer streams opened.", of: func(s Status) float64 { return float64(s.StateSync.Opened) }, counts: true},
	"streams_rejected_total":     {help: "Incoming peer streams rejected.", of: func(s Status) float64 { return float64(s.StateSync.Rejected) }, counts: true},
	"streams_failed_total":       {help: "Peer streams closed because of an invalid message.", of: func(s Status) float64 { return float64(s.StateSync.Failed) }, counts: true},
}

// statusMetric is a metric derived from Status at collection time.
type gauge struct {
	help   string
	of     func(Status) float64
	counts bool // a gauge otherwise
	desc   *prometheus.Desc
}

func (m *metrics) show(name string, g gauge) {
	g.desc = prometheus.NewDesc("coordd_"+name, g.help, nil, nil)
	m.gauges = append(m.gauges, g)
}

func (g gauge) kind() prometheus.ValueType {
	if g.counts {
		return prometheus.CounterValue
	}
	return prometheus.GaugeValue
}

func one(yes bool) float64 {
	if yes {
		return 1
	}
	return 0
}

func (s Status) voters() (n int) {
	for _, m := range s.Members {
		if m.Voter {
			n++
		}
	}
	return n
}

// Describe implements prometheus.Collector.
func (m *metrics) Describe(to chan<- *prometheus.Desc) {
	for _, c := range m.all {
		c.Describe(to)
	}
	for _, g := range m.gauges {
		to <- g.desc
	}
}

// Collect implements prometheus.Collector.
func (m *metrics) Collect(to chan<- prometheus.Metric) {
	for _, c := range m.all {
		c.Collect(to)
	}
	s := m.status()
	for _, g := range m.gauges {
		to <- prometheus.MustNewConstMetric(g.desc, g.kind(), g.of(s))
	}
}

func (m *metrics) since(then clock.Instant) float64 { return m.clock.Now().Sub(then).Seconds() }

func (m *metrics) claim(err error) {
	if err != nil {
		m.refusals.WithLabelValues(reason(err)).Inc()
	}
}

// failureReason returns the metric label for an error.
func reason(err error) string {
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

func (m *metrics) arbiter(call string, sent clock.Instant, err error) {
	m.arbiterCall.Observe(m.since(sent))
	if err != nil && !errors.Is(err, arbiter.ErrConflict) {
		m.arbiterErrors.WithLabelValues(call).Inc()
	}
}

func (m *metrics) missed(err error) {
	if errors.Is(err, leases.ErrMissed) {
		m.dropped.Inc()
	}
}

// renewed counts the answers to a renewal of n leases.
func (m *metrics) renewed(n int, answers []error, err error) {
	kept(m.renewals, "renewed", n, answers, err)
}

// reclaimed counts the answers to a reclaim of n leases.
func (m *metrics) reclaimed(n int, answers []error, err error) {
	kept(m.reclaims, "reclaimed", n, answers, err)
}

// countOutcomes counts the results of renewing or reclaiming n leases.
func kept(by *prometheus.CounterVec, yes string, n int, answers []error, err error) {
	if err != nil {
		by.WithLabelValues("unknown").Add(float64(n))
		return
	}
	for _, answer := range answers {
		switch {
		case answer == nil:
			continue
		case errors.Is(answer, leases.ErrNotHeld):
			by.WithLabelValues("rejected").Inc()
		case errors.Is(answer, leases.ErrGrace):
			by.WithLabelValues("grace").Inc()
		default:
			by.WithLabelValues("unknown").Inc()
		}
		n--
	}
	by.WithLabelValues(yes).Add(float64(n))
}

// measuredFSM records apply and snapshot metrics.
type measuredFSM struct {
	*fsm.FSM
	m *metrics
}

// Apply implements raft.FSM.
func (f measuredFSM) Apply(l *raft.Log) any {
	began := f.m.clock.Now()
	applied := f.FSM.Apply(l)
	f.m.apply.Observe(f.m.since(began))
	if a, ok := applied.(fsm.Applied); ok {
		f.m.batch.Observe(float64(len(a.Results)))
	}
	return applied
}

// Snapshot implements raft.FSM.
func (f measuredFSM) Snapshot() (raft.FSMSnapshot, error) {
	s, err := f.FSM.Snapshot()
	if err != nil {
		return nil, err
	}
	return measuredSnapshot{s, f.m}, nil
}

// Restore implements raft.FSM.
func (f measuredFSM) Restore(r io.ReadCloser) error { return f.FSM.Restore(r) }

type measuredSnapshot struct {
	raft.FSMSnapshot
	m *metrics
}

// Persist implements raft.FSMSnapshot.
func (s measuredSnapshot) Persist(sink raft.SnapshotSink) error {
	began := s.m.clock.Now()
	err := s.FSMSnapshot.Persist(sink)
	if err == nil {
		s.m.snapshots.Inc()
		s.m.snapshot.Observe(s.m.since(began))
	}
	return err
}

// measuredLog records commit latency.
type measuredLog struct {
	fsm.Log
	m *metrics
}

// Apply implements fsm.Log.
func (l measuredLog) Apply(entry []byte, timeout time.Duration) raft.ApplyFuture {
	return measuredEntry{l.Log.Apply(entry, timeout), l.m, l.m.clock.Now()}
}

type measuredEntry struct {
	raft.ApplyFuture
	m     *metrics
	began clock.Instant
}

// Error implements raft.Future.
func (e measuredEntry) Error() error {
	err := e.ApplyFuture.Error()
	if err == nil {
		e.m.commit.Observe(e.m.since(e.began))
	}
	return err
}
