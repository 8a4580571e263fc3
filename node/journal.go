package node

import (
	"encoding/json"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/node/internal/statesync"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/topics"
)

// Event is a journal entry. Its JSON encoding is stable.
type Event struct {
	Kind   string        `json:"kind"` // EventAuthority, EventStale, EventGrant, EventJob or EventFailing
	Node   string        `json:"node"` // the node that recorded it
	Epoch  uint32        `json:"epoch,omitempty"`
	Mode   string        `json:"mode,omitempty"`
	By     string        `json:"by,omitempty"` // the node that changed the authority
	Reason string        `json:"reason,omitempty"`
	Lease  string        `json:"lease,omitempty"`
	Key    string        `json:"key,omitempty"`
	Token  uint64        `json:"token,omitempty,string"`
	Known  uint64        `json:"known,omitempty,string"`
	Owner  *leases.Owner `json:"owner,omitempty"`
	More   int           `json:"more,omitempty"` // number of similar events that were suppressed

	Control runs.JobControl `json:"control,omitzero"`
}

// Event kinds.
const (
	EventAuthority = "authority" // the epoch or mode changed
	EventStale     = "stale"     // a checkpoint was rejected for a stale token
	EventGrant     = "granted"   // a grant in fallback mode, which keeps no other history
	EventJob       = "job"       // an operator controlled a job
	EventFailing   = "failing"   // a link, disk or store keeps failing or is slow; Reason names it
)

// Events that clients can trigger are rate limited, so that they cannot push authority changes out
// of the journal's 10,000 messages. Each kind gets a burst and then one event per refillInterval.
// That is fewer than 500 events per node within journalAge.
const (
	refillInterval = 2 * time.Hour
	staleBurst     = 48 // also limited to one per lease per refillInterval
	grantBurst     = 64
	failedBurst    = 16 // job controls with an unknown outcome
	failingBurst   = 16
	journalAge     = 7 * 24 * time.Hour
)

// journal records this node's events for operators, on a best-effort basis.
type journal struct {
	*env
	driver *authorityDriver
	syncer *statesync.Syncer

	mu            sync.Mutex // guards the fields below
	lastStale     map[string]clock.Instant
	staleLimiter  rateLimiter
	failedLimiter rateLimiter
	partLimiter   rateLimiter
	granted       grantEvents
	seen          *authority.Transition // the last transition recorded, or present at startup
}

// rateLimiter is a token bucket that gains one token per refillInterval.
type rateLimiter struct {
	spent int
	since clock.Instant // time of the last refill
}

func (l *rateLimiter) allow(now clock.Instant, burst int) bool {
	refilled := now.Sub(l.since) / refillInterval
	l.since = l.since.Add(refilled * refillInterval)
	l.spent = max(l.spent-int(refilled), 0)
	if l.spent == burst {
		return false
	}
	l.spent++
	return true
}

// grantEvents buffers the grants of fallback mode.
type grantEvents struct {
	next       []Event
	limiter    rateLimiter
	suppressed int
	since      clock.Instant // time of the first suppressed grant
}

// journalLimits extends the retention to at least journalAge.
func journalLimits(b topics.Limits) topics.Limits {
	b.Age = max(b.Age, journalAge)
	return b
}

func (j *journal) record(e Event) {
	e.Node = j.cfg.Name
	payload, err := json.Marshal(e)
	if err != nil {
		j.log.Error("failed to encode event", "err", err)
		return
	}
	if err := j.syncer.PublishJournal(payload); err != nil {
		j.log.Warn("failed to record event in the journal", "kind", e.Kind, "err", err)
	}
}

// recordControl limits only failures, which clients retry. An admin may pause a thousand jobs at once.
func (j *journal) recordControl(c runs.JobControl) {
	j.mu.Lock()
	allowed := !c.Failed || j.failedLimiter.allow(j.clock.Now(), failedBurst)
	j.mu.Unlock()
	if allowed {
		j.record(Event{Kind: EventJob, Control: c})
	}
}

// recordFailing records that a part has begun to fail.
func (j *journal) recordFailing(part FailingPart) {
	j.mu.Lock()
	allowed := j.partLimiter.allow(j.clock.Now(), failingBurst)
	j.mu.Unlock()

	if allowed {
		j.record(Event{Kind: EventFailing, Reason: part.Cause})
	}
}

// RecordRejected implements statesync.Journal.
func (j *journal) RecordRejected(p checkpoints.Put, err error) {
	stale, ok := errors.AsType[*checkpoints.StaleError](err)
	if !ok {
		return
	}
	j.metrics.stalePuts.Inc()
	if j.allowStale(p.Key.Lease, j.clock.Now()) {
		j.record(Event{
			Kind: EventStale, Lease: p.Key.Lease, Key: p.Key.Name, Token: uint64(p.Token), Known: uint64(stale.Known),
		})
	}
}

// allowStale reports whether the rate limits allow a stale-token event for the lease.
func (j *journal) allowStale(lease string, now clock.Instant) bool {
	j.mu.Lock()
	defer j.mu.Unlock()
	maps.DeleteFunc(j.lastStale, func(_ string, at clock.Instant) bool { return now.Sub(at) >= refillInterval })
	if _, recent := j.lastStale[lease]; recent || !j.staleLimiter.allow(now, staleBurst) {
		return false
	}
	j.lastStale[lease] = now
	return true
}

// recordGrant buffers a grant until the next Flush, because its caller holds the lessor's mutex.
func (j *journal) recordGrant(l *leases.Lease) { j.recordGrantAt(l, j.clock.Now()) }

func (j *journal) recordGrantAt(l *leases.Lease, now clock.Instant) {
	j.mu.Lock()
	defer j.mu.Unlock()
	g := &j.granted
	if !g.limiter.allow(now, grantBurst) {
		g.suppressed++
		if g.suppressed == 1 {
			g.since = now
		}
		return
	}

	owner := l.Owner
	g.next = append(g.next, Event{
		Kind: EventGrant, Lease: l.Name, Token: uint64(l.Token), Epoch: l.Token.Epoch(), Owner: &owner,
	})
}

// take returns and clears the buffered events. The caller must hold journal.mu.
func (g *grantEvents) take(now clock.Instant) []Event {
	next := g.next
	g.next = nil
	if g.suppressed > 0 && now.Sub(g.since) >= refillInterval {
		next = append(next, Event{Kind: EventGrant, More: g.suppressed})
		g.suppressed = 0
	}
	return next
}

// Flush publishes buffered grants and new authority changes. It reads the changes from the root
// register's history, so it also sees those that happened between two calls.
func (j *journal) Flush() {
	root, _ := j.driver.root()
	j.mu.Lock()
	events := append(j.changes(root.History), j.granted.take(j.clock.Now())...)
	j.mu.Unlock()
	for _, e := range events {
		j.record(e)
	}
}

// changes returns the transitions since the last call. It skips those from before startup, which
// other nodes have recorded. The caller must hold mu.
func (j *journal) changes(history []authority.Transition) (events []Event) {
	if len(history) == 0 {
		return nil
	}
	if j.seen != nil {
		last := slices.IndexFunc(history, func(c authority.Transition) bool {
			return c.Epoch == j.seen.Epoch && c.Mode == j.seen.Mode
		})
		for _, c := range history[last+1:] {
			events = append(events,
				Event{Kind: EventAuthority, Epoch: c.Epoch, Mode: string(c.Mode), By: c.Node, Reason: string(c.Reason)})
		}
	}

	newest := history[len(history)-1]
	j.seen = &newest
	return events
}
