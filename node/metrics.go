package node

import (
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"github.com/hashicorp/raft"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/logqueue"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/lessor"
	"github.com/coordd/coordd/node/internal/metrics"
)

// nodeMetrics is the node's Prometheus collector. Only the labels of jobs depend on lease names.
type nodeMetrics struct {
	clock  clock.Clock
	lessor *lessor.Metrics

	quorumChecks    *prometheus.CounterVec // by outcome
	quorumCheckTime prometheus.Histogram
	batch           prometheus.Histogram
	commit          prometheus.Histogram
	apply           prometheus.Histogram
	snapshots       prometheus.Counter
	snapshot        prometheus.Histogram
	watchers        prometheus.Gauge
	dropped         prometheus.Counter

	arbiterErrors *prometheus.CounterVec // by call
	arbiterCall   prometheus.Histogram
	surveys       *prometheus.CounterVec // by outcome
	changes       *prometheus.CounterVec // by reason

	stalePuts        prometheus.Counter
	delegationsEnded *prometheus.CounterVec // by reason

	all    metrics.Set
	status func() Status
}

func newMetrics(c clock.Clock, log *slog.Logger, status func() Status) *nodeMetrics {
	m := &nodeMetrics{clock: c, status: status}
	m.lessor = lessor.NewMetrics(&m.all)
	m.quorumChecks = m.all.CounterVec("quorum_checks_total", "outcome", "Quorum checks by the leader, by outcome.")
	m.quorumCheckTime = m.all.Histogram("quorum_check_duration_seconds",
		"Duration of quorum checks.", metrics.LatencyBuckets)
	m.batch = m.all.Histogram("batch_ops", "Ops per applied log entry.", prometheus.ExponentialBuckets(1, 4, 7))
	m.commit = m.all.Histogram("commit_duration_seconds",
		"Time from proposing a log entry to applying it on the leader.", metrics.LatencyBuckets)
	m.apply = m.all.Histogram("apply_duration_seconds",
		"Time to apply a log entry to the lease table.", metrics.LatencyBuckets)
	m.snapshots = m.all.Counter("snapshots_total", "Snapshots of the lease table written.")
	m.snapshot = m.all.Histogram("snapshot_duration_seconds",
		"Time to write a snapshot.", prometheus.ExponentialBuckets(1e-3, 4, 9))
	m.arbiterErrors = m.all.CounterVec("arbiter_errors_total",
		"call", "Failed root register calls, by type.", "load", "swap")
	m.arbiterCall = m.all.Histogram("arbiter_duration_seconds",
		"Duration of root register calls.", metrics.LatencyBuckets)
	m.changes = m.all.CounterVec("authority_changes_total",
		"reason", "Authority changes seen by this node, by reason.", "takeover", "unstable", "forced")
	m.surveys = m.all.CounterVec("surveys_total",
		"outcome", "Surveys that this node ran to end a grace period early, by outcome.")
	m.delegationsEnded = m.all.CounterVec("delegations_ended_total",
		"reason", "Domains that this member stopped serving, by reason.")
	m.stalePuts = m.all.Counter("checkpoints_stale_total", "Checkpoints rejected for a stale fencing token.")
	m.watchers = prometheus.NewGauge(prometheus.GaugeOpts{
		Namespace: "coordd", Name: "watchers", Help: "Active watches on this node.",
	})

	m.dropped = m.all.Counter("watchers_dropped_total",
		"Watches ended because the changes they needed were no longer retained.")
	m.all = append(m.all, m.watchers)
	m.all = append(m.all, prometheus.NewCounterFunc(
		prometheus.CounterOpts{
			Namespace: "coordd", Name: "log_lines_dropped_total",
			Help: "Log lines lost because the output was blocked or failing.",
		},
		func() float64 { return float64(logqueue.Dropped(log)) }))
	return m
}

var statusMetrics = []statusMetric{
	gauge("leases", "Held leases known to this node.", func(s Status) float64 { return float64(s.Leases) }),
	gauge("waiters", "Queued acquire requests.", func(s Status) float64 { return float64(s.Waiters) }),
	gauge("domains", "Domains that this member serves.",
		func(s Status) float64 { return s.sumOwnDomains(func(Domain) int { return 1 }) }),
	gauge("delegated_leases", "Held leases in this member's domains.",
		func(s Status) float64 { return s.sumOwnDomains(func(d Domain) int { return d.Leases }) }),
	gauge("delegated_waiters", "Queued acquire requests in this member's domains.",
		func(s Status) float64 { return s.sumOwnDomains(func(d Domain) int { return d.Waiters }) }),
	gauge("serving", "1 if this node handles lease requests itself.",
		func(s Status) float64 { return boolValue(s.Serving) }),
	gauge("feature_level", "The feature level that this member uses.",
		func(s Status) float64 { return float64(s.FeatureLevel) }),
	gauge("releases", "Different releases among the members. Above 1 during an upgrade.", Status.releases),
	gauge("can_grant", "1 if new leases can be acquired through this member.",
		func(s Status) float64 { return boolValue(s.GrantErr == nil) }),
	gauge("can_renew", "1 if holders can keep their leases through this member.",
		func(s Status) float64 { return boolValue(s.RenewErr == nil) }),
	gauge("short_of_cpu", "1 if other programs starve this member of CPU.",
		func(s Status) float64 { return boolValue(s.ShortOfCPU) }),
	gauge("data_dir_usable", "0 if this member cannot open or change the files in its data directory.",
		func(s Status) float64 { return boolValue(s.DataDirError == "") }),
	gauge("certificate_expiry_timestamp_seconds",
		"When the member's certificate or one of its CAs expires, in Unix time. 0 without TLS.",
		func(s Status) float64 { return float64(max(s.CertificateExpiry.Unix(), 0)) }),
	gauge("policy_healthy",
		"0 if the policy file was invalid at the last reload, or an issuer's keys cannot be fetched.",
		func(s Status) float64 { return boolValue(s.PolicyHealthy) }),
	counter("auth_rejected_total", "Requests that failed authentication or were denied.",
		func(s Status) float64 { return float64(s.RejectedRequests) }),
	gauge("unauthenticated_connections", "Open connections that have not authenticated.",
		func(s Status) float64 { return float64(s.PendingConns) }),
	counter("connections_evicted_total", "Unauthenticated connections that were closed to make room for new ones.",
		func(s Status) float64 { return float64(s.EvictedConns) }),
	gauge("term", "Current Raft term.", func(s Status) float64 { return float64(s.Term) }),
	gauge("epoch", "Epoch of the fencing tokens.", func(s Status) float64 { return float64(s.Epoch) }),
	gauge("revision", "Ops applied since bootstrap.", func(s Status) float64 { return float64(s.Revision) }),
	gauge("voters", "Voters known to this node.", func(s Status) float64 { return float64(s.voters()) }),
	gauge("ephemeral", "1 if the cluster's members are ephemeral.", func(s Status) float64 {
		return boolValue(s.Authority != nil && s.Authority.root.Ephemeral)
	}),
	gauge("authority_mode", "Authority mode: 0 unknown or no arbiter, 1 raft, 2 fallback, 3 importing.",
		func(s Status) float64 { return s.Authority.mode() }),
	gauge("window_remaining_seconds", "Time left in the leader's authority window.", func(s Status) float64 {
		return s.Authority.seconds(func(a *AuthorityStatus) time.Duration { return a.WindowRemaining })
	}),
	gauge("grace_remaining_seconds", "Time left in the grace period.", func(s Status) float64 {
		return s.Authority.seconds(func(a *AuthorityStatus) time.Duration { return a.GraceRemaining })
	}),
	gauge("ttl_ceiling_seconds", "The TTL ceiling, which determines the length of a grace period.",
		func(s Status) float64 {
			return s.Authority.seconds(func(a *AuthorityStatus) time.Duration { return a.root.Ceiling() })
		}),
	gauge("arbiter_reachable", "1 if this node can reach the arbiter.",
		func(s Status) float64 { return boolValue(s.Authority != nil && s.Authority.Arbiter.Reachable) }),
	gauge("runs_paused", "1 if a recovery of the arbiter has paused all runs and restores.",
		func(s Status) float64 { return boolValue(s.Authority != nil && s.Authority.RunsPaused) }),
	gauge("fullest_quota_ratio",
		"Use of the fullest quota or domain, or of the client, checkpoint or topic total. At 1, new work is rejected.",
		func(s Status) float64 { return s.FullestQuota.Ratio() }),
	gauge("fullest_shard_ratio", "Utilization of the fullest shard. At 1, new leases in that shard are rejected.",
		func(s Status) float64 { return s.Authority.fullest() }),

	gauge("checkpoints", "Stored checkpoints, including tombstones.",
		func(s Status) float64 { return float64(s.JobState.Checkpoints.Keys) }),
	gauge("checkpoint_bytes", "Bytes of all checkpoints.",
		func(s Status) float64 { return float64(s.JobState.Checkpoints.Bytes) }),
	gauge("checkpoints_unconfirmed", "Checkpoint writes waiting for confirmation.",
		func(s Status) float64 { return float64(s.JobState.Checkpoints.Unconfirmed) }),
	gauge("checkpoints_compactable", "Checkpoints waiting for compaction.",
		func(s Status) float64 { return float64(s.JobState.Checkpoints.Compactable) }),
	gauge("compaction_pending_members", "Members that have not acknowledged a pending compaction.",
		func(s Status) float64 { return float64(len(s.JobState.Checkpoints.CompactionPendingMembers)) }),
	gauge("synced", "1 if this member has caught up with its peers since it started.",
		func(s Status) float64 { return boolValue(s.JobState.Synced) }),
	gauge("topics", "Topics with retained messages, excluding the journal.",
		func(s Status) float64 { return float64(s.JobState.Topics) }),
	gauge("topic_messages", "Retained messages, excluding the journal.",
		func(s Status) float64 { return float64(s.JobState.Messages) }),
	gauge("topic_bytes", "Bytes of retained messages, excluding the journal.",
		func(s Status) float64 { return float64(s.JobState.TopicBytes) }),
	gauge("streams_connected", "Members with an open peer stream.",
		func(s Status) float64 { return float64(s.JobState.Connected) }),
	counter("streams_opened_total", "Peer streams opened.",
		func(s Status) float64 { return float64(s.JobState.Opened) }),
	counter("streams_rejected_total", "Incoming peer streams rejected.",
		func(s Status) float64 { return float64(s.JobState.Rejected) }),
	counter("streams_failed_total", "Peer streams closed because of an invalid message.",
		func(s Status) float64 { return float64(s.JobState.Failed) }),

	gauge("gossip_members", "Live members according to gossip, including this one. 0 if gossip is disabled.",
		func(s Status) float64 { return float64(s.JobState.Gossip.Members) }),
	counter("gossip_rejoins_total", "Attempts to contact members missing from gossip, counted per address.",
		func(s Status) float64 { return float64(s.JobState.Gossip.Rejoins) }),
	counter("gossip_conflicts_total", "Announcements that used a live member's name with a different address.",
		func(s Status) float64 { return float64(s.JobState.Gossip.Conflicts) }),
}

// statusMetric is a metric derived from Status at collection time.
type statusMetric struct {
	desc  *prometheus.Desc
	kind  prometheus.ValueType
	value func(Status) float64
}

func gauge(name, help string, value func(Status) float64) statusMetric {
	return statusMetric{prometheus.NewDesc("coordd_"+name, help, nil, nil), prometheus.GaugeValue, value}
}

func counter(name, help string, value func(Status) float64) statusMetric {
	return statusMetric{prometheus.NewDesc("coordd_"+name, help, nil, nil), prometheus.CounterValue, value}
}

func boolValue(ok bool) float64 {
	if ok {
		return 1
	}
	return 0
}

func (s Status) sumOwnDomains(value func(Domain) int) (sum float64) {
	for _, d := range s.Domains {
		if d.Delegate == s.Node && d.Reported {
			sum += float64(value(d))
		}
	}
	return sum
}

func (s Status) releases() float64 {
	releases := map[string]bool{}
	for _, m := range s.Members {
		releases[m.Release] = true
	}
	delete(releases, "")
	return float64(len(releases))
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
func (m *nodeMetrics) Describe(to chan<- *prometheus.Desc) {
	for _, c := range m.all {
		c.Describe(to)
	}
	for _, g := range statusMetrics {
		to <- g.desc
	}
	to <- storeReachable
	to <- storeRoundTrip
	to <- storeErrors
	to <- expiringCertificate
	to <- failingPart
}

// Collect implements prometheus.Collector.
func (m *nodeMetrics) Collect(to chan<- prometheus.Metric) {
	for _, c := range m.all {
		c.Collect(to)
	}

	s := m.status()
	for _, g := range statusMetrics {
		to <- prometheus.MustNewConstMetric(g.desc, g.kind, g.value(s))
	}

	for _, c := range s.Expiring {
		expires := float64(c.Expires.Unix())
		to <- prometheus.MustNewConstMetric(expiringCertificate, prometheus.GaugeValue, expires, c.Kind, c.Name)
	}
	for _, part := range s.FailingParts {
		to <- prometheus.MustNewConstMetric(failingPart, prometheus.GaugeValue, 1, part.Kind, part.Name)
	}
	if s.Authority != nil {
		collectStores(to, s.Authority.Arbiter.Stores)
	}
}

var expiringCertificate = prometheus.NewDesc("coordd_expiring_certificate_timestamp_seconds",
	"When a certificate in use expires, in Unix time. Only those that expire soon have a series.",
	[]string{"kind", "name"}, nil)

var failingPart = prometheus.NewDesc("coordd_failing_part",
	"1 for each link, disk or store that keeps failing or is slow. Others have no series.",
	[]string{"kind", "name"}, nil)

var (
	storeReachable = storeDesc("reachable", "1 if this node can use the store.")
	storeRoundTrip = storeDesc("round_trip_seconds", "Duration of the last successful call to the store.")
	storeErrors    = storeDesc("errors_total", "Failed calls to the store.")
)

func storeDesc(name, help string) *prometheus.Desc {
	return prometheus.NewDesc("coordd_arbiter_store_"+name, help, []string{"store"}, nil)
}

func collectStores(to chan<- prometheus.Metric, stores []arbiter.Health) {
	seen := map[string]int{}
	for _, s := range stores {
		if s.Unused {
			continue
		}
		name := strings.ToValidUTF8(s.Store, "?")
		seen[name]++
		if seen[name] > 1 { // a repeated label would fail the whole scrape
			name = fmt.Sprintf("%s (%d)", name, seen[name])
		}
		to <- prometheus.MustNewConstMetric(storeReachable, prometheus.GaugeValue, boolValue(s.Reachable), name)
		to <- prometheus.MustNewConstMetric(storeRoundTrip, prometheus.GaugeValue, s.RoundTrip.Seconds(), name)
		to <- prometheus.MustNewConstMetric(storeErrors, prometheus.CounterValue, float64(s.Errors), name)
	}
}

func (m *nodeMetrics) since(then clock.Instant) float64 { return m.clock.Now().Sub(then).Seconds() }

func (m *nodeMetrics) observeArbiterCall(call string, sent clock.Instant, err error) {
	m.arbiterCall.Observe(m.since(sent))
	if err != nil && !errors.Is(err, arbiter.ErrConflict) {
		m.arbiterErrors.WithLabelValues(call).Inc()
	}
}

func (m *nodeMetrics) countDroppedWatch(err error) {
	if errors.Is(err, leases.ErrMissed) {
		m.dropped.Inc()
	}
}

// measuredFSM records apply and snapshot metrics. The metrics of each entry use the runtime's clock,
// because reading the node's clock is a system call.
type measuredFSM struct {
	*fsm.FSM
	m *nodeMetrics
}

// Apply implements raft.FSM.
func (f measuredFSM) Apply(l *raft.Log) any {
	began := time.Now()
	applied := f.FSM.Apply(l)
	f.m.apply.Observe(time.Since(began).Seconds())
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

type measuredSnapshot struct {
	raft.FSMSnapshot
	m *nodeMetrics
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
	m *nodeMetrics
}

// Apply implements fsm.Log.
func (l measuredLog) Apply(entry []byte, timeout time.Duration) raft.ApplyFuture {
	return measuredEntry{l.Log.Apply(entry, timeout), l.m, time.Now()}
}

type measuredEntry struct {
	raft.ApplyFuture
	m     *nodeMetrics
	began time.Time
}

// Error implements raft.Future.
func (e measuredEntry) Error() error {
	err := e.ApplyFuture.Error()
	if err == nil {
		e.m.commit.Observe(time.Since(e.began).Seconds())
	}
	return err
}
