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

	all        metrics.Set
	fromStatus []statusMetric
	status     func() Status
}

func newMetrics(c clock.Clock, log *slog.Logger, status func() Status) *nodeMetrics {
	m := &nodeMetrics{clock: c}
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
		"reason", "Authority changes seen by this node, by reason.", "takeover", "forced")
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
	m.status = status
	for name, g := range map[string]statusMetric{
		"leases": {
			help: "Held leases known to this node.", value: func(s Status) float64 { return float64(s.Leases) },
		},
		"waiters": {
			help: "Queued acquire requests.", value: func(s Status) float64 { return float64(s.Waiters) },
		},
		"domains": {
			help: "Domains that this member serves.", value: func(s Status) float64 {
				return s.sumOwnDomains(func(Domain) int { return 1 })
			},
		},
		"delegated_leases": {
			help: "Held leases in this member's domains.", value: func(s Status) float64 {
				return s.sumOwnDomains(func(d Domain) int { return d.Leases })
			},
		},
		"delegated_waiters": {
			help: "Queued acquire requests in this member's domains.", value: func(s Status) float64 {
				return s.sumOwnDomains(func(d Domain) int { return d.Waiters })
			},
		},
		"serving": {
			help: "1 if this node handles lease requests itself.", value: func(s Status) float64 {
				return boolValue(s.Serving)
			},
		},
		"feature_level": {
			help:  "The feature level that this member uses.",
			value: func(s Status) float64 { return float64(s.FeatureLevel) },
		},
		"releases": {help: "Different releases among the members. Above 1 during an upgrade.", value: Status.releases},
		"can_grant": {
			help: "1 if new leases can be acquired through this member.", value: func(s Status) float64 {
				return boolValue(s.GrantErr == nil)
			},
		},
		"can_renew": {
			help: "1 if holders can keep their leases through this member.", value: func(s Status) float64 {
				return boolValue(s.RenewErr == nil)
			},
		},
		"certificate_expiry_timestamp_seconds": {
			help:  "When the member's certificate or one of its CAs expires, in Unix time. 0 without TLS.",
			value: func(s Status) float64 { return float64(max(s.CertificateExpiry.Unix(), 0)) },
		},
		"policy_healthy": {
			help:  "0 if the policy file was invalid at the last reload, or an issuer's keys cannot be fetched.",
			value: func(s Status) float64 { return boolValue(s.PolicyHealthy) },
		},
		"auth_rejected_total": {
			help: "Requests that failed authentication or were denied.", value: func(s Status) float64 {
				return float64(s.RejectedRequests)
			}, counter: true,
		},
		"unauthenticated_connections": {
			help:  "Open connections that have not authenticated.",
			value: func(s Status) float64 { return float64(s.PendingConns) },
		},
		"connections_evicted_total": {
			help:  "Unauthenticated connections that were closed to make room for new ones.",
			value: func(s Status) float64 { return float64(s.EvictedConns) }, counter: true,
		},
		"term": {help: "Current Raft term.", value: func(s Status) float64 { return float64(s.Term) }},
		"epoch": {
			help: "Epoch of the fencing tokens.", value: func(s Status) float64 { return float64(s.Epoch) },
		},
		"revision": {
			help: "Ops applied since bootstrap.", value: func(s Status) float64 { return float64(s.Revision) },
		},
		"voters": {
			help: "Voters known to this node.", value: func(s Status) float64 { return float64(s.voters()) },
		},
		"authority_mode": {
			help:  "Authority mode: 0 unknown or no arbiter, 1 raft, 2 fallback, 3 importing.",
			value: func(s Status) float64 { return s.Authority.mode() },
		},
		"window_remaining_seconds": {help: "Time left in the leader's authority window.", value: func(
			s Status,
		) float64 {
			return s.Authority.seconds(func(a *AuthorityStatus) time.Duration { return a.WindowRemaining })
		}},
		"grace_remaining_seconds": {help: "Time left in the grace period.", value: func(s Status) float64 {
			return s.Authority.seconds(func(a *AuthorityStatus) time.Duration { return a.GraceRemaining })
		}},
		"ttl_ceiling_seconds": {help: "The TTL ceiling, which determines the length of a grace period.", value: func(
			s Status,
		) float64 {
			return s.Authority.seconds(func(a *AuthorityStatus) time.Duration { return a.root.Ceiling() })
		}},
		"arbiter_reachable": {
			help: "1 if this node can reach the arbiter.", value: func(s Status) float64 {
				return boolValue(s.Authority != nil && s.Authority.Arbiter.Reachable)
			},
		},
		"runs_blocked": {
			help: "1 if run --once starts no key until an operator accepts the loss of run records.",
			value: func(s Status) float64 {
				return boolValue(s.Authority != nil && s.Authority.RunsBlocked)
			},
		},
		"fullest_quota_ratio": {
			help:  "Highest utilization of any policy rule's quota. At 1, that rule's new work is rejected.",
			value: func(s Status) float64 { return s.FullestQuota.Ratio() },
		},
		"fullest_shard_ratio": {
			help:  "Utilization of the fullest shard. At 1, new leases in that shard are rejected.",
			value: func(s Status) float64 { return s.Authority.fullest() },
		},
	} {
		m.addStatusMetric(name, g)
	}
	for name, g := range stateSyncMetrics {
		m.addStatusMetric(name, g)
	}
	for name, g := range gossipMetrics {
		m.addStatusMetric(name, g)
	}
	return m
}

var stateSyncMetrics = map[string]statusMetric{
	"checkpoints": {
		help: "Stored checkpoints, including tombstones.", value: func(s Status) float64 {
			return float64(s.JobState.Checkpoints.Keys)
		},
	},
	"checkpoint_bytes": {
		help: "Bytes of all checkpoints.", value: func(s Status) float64 {
			return float64(s.JobState.Checkpoints.Bytes)
		},
	},
	"checkpoints_unconfirmed": {
		help: "Checkpoint writes waiting for confirmation.", value: func(s Status) float64 {
			return float64(s.JobState.Checkpoints.Unconfirmed)
		},
	},
	"checkpoints_compactable": {
		help: "Checkpoints waiting for compaction.", value: func(s Status) float64 {
			return float64(s.JobState.Checkpoints.Compactable)
		},
	},
	"compaction_pending_members": {
		help: "Members that have not acknowledged a pending compaction.", value: func(s Status) float64 {
			return float64(len(s.JobState.Checkpoints.CompactionPendingMembers))
		},
	},
	"synced": {
		help: "1 if this member has caught up with its peers since it started.", value: func(s Status) float64 {
			return boolValue(s.JobState.Synced)
		},
	},
	"topics": {
		help: "Topics with retained messages, excluding the journal.", value: func(s Status) float64 {
			return float64(s.JobState.Topics)
		},
	},
	"topic_messages": {
		help: "Retained messages, excluding the journal.", value: func(s Status) float64 {
			return float64(s.JobState.Messages)
		},
	},
	"topic_bytes": {
		help: "Bytes of retained messages, excluding the journal.", value: func(s Status) float64 {
			return float64(s.JobState.TopicBytes)
		},
	},
	"streams_connected": {
		help: "Members with an open peer stream.", value: func(s Status) float64 {
			return float64(s.JobState.Connected)
		},
	},
	"streams_opened_total": {
		help: "Peer streams opened.", value: func(s Status) float64 {
			return float64(s.JobState.Opened)
		}, counter: true,
	},
	"streams_rejected_total": {
		help: "Incoming peer streams rejected.", value: func(s Status) float64 {
			return float64(s.JobState.Rejected)
		}, counter: true,
	},
	"streams_failed_total": {
		help: "Peer streams closed because of an invalid message.", value: func(s Status) float64 {
			return float64(s.JobState.Failed)
		}, counter: true,
	},
}

var gossipMetrics = map[string]statusMetric{
	"gossip_members": {
		help:  "Live members according to gossip, including this one. 0 if gossip is disabled.",
		value: func(s Status) float64 { return float64(s.JobState.Gossip.Members) },
	},
	"gossip_rejoins_total": {
		help: "Attempts to contact members missing from gossip, counted per address.", value: func(s Status) float64 {
			return float64(s.JobState.Gossip.Rejoins)
		}, counter: true,
	},
	"gossip_conflicts_total": {
		help: "Announcements that used a live member's name with a different address.", value: func(s Status) float64 {
			return float64(s.JobState.Gossip.Conflicts)
		}, counter: true,
	},
}

// statusMetric is a metric derived from Status at collection time.
type statusMetric struct {
	help    string
	value   func(Status) float64
	counter bool // a gauge otherwise
	desc    *prometheus.Desc
}

func (m *nodeMetrics) addStatusMetric(name string, g statusMetric) {
	g.desc = prometheus.NewDesc("coordd_"+name, g.help, nil, nil)
	m.fromStatus = append(m.fromStatus, g)
}

func (m statusMetric) kind() prometheus.ValueType {
	if m.counter {
		return prometheus.CounterValue
	}
	return prometheus.GaugeValue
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
	for _, g := range m.fromStatus {
		to <- g.desc
	}
	to <- storeReachable
	to <- storeRoundTrip
	to <- storeErrors
}

// Collect implements prometheus.Collector.
func (m *nodeMetrics) Collect(to chan<- prometheus.Metric) {
	for _, c := range m.all {
		c.Collect(to)
	}
	s := m.status()
	for _, g := range m.fromStatus {
		to <- prometheus.MustNewConstMetric(g.desc, g.kind(), g.value(s))
	}
	if s.Authority != nil {
		collectStores(to, s.Authority.Arbiter.Stores)
	}
}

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
		if seen[name]++; seen[name] > 1 { // a repeated label would fail the whole scrape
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
