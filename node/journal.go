package node

import (
	"encoding/json"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/topics"
)

// Event is a journal entry. Its JSON encoding is stable.
type Event struct {
	Kind   string        `json:"kind"` // EventAuthority, EventStale or EventGrant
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
}

// Event kinds.
const (
	EventAuthority = "authority" // the epoch or mode changed
	EventStale     = "stale"     // a checkpoint was rejected for a stale token
	EventGrant     = "granted"   // a grant in fallback mode, which keeps no other history
)

// Events that clients can trigger are rate limited, so that they cannot push authority changes out
// of the journal's 10,000 messages. Each kind gets a burst and then one event per refillInterval.
// That is fewer than 400 events per node within journalAge.
const (
	noteEvery  = 2 * time.Hour
	maxRefused = 48 // also limited to one per lease per refillInterval
	maxGrants  = 64
	journalAge = 7 * 24 * time.Hour
)

// journal records this node's events for operators, on a best-effort basis.
type journal struct {
	node *Node

	mu       sync.Mutex // guards what follows
	refused  map[string]clock.Instant
	refusals allowance
	granted  grantNotes
	seen     *authority.Transition // the last transition recorded, or present at startup
}

// rateLimiter is a token bucket that gains one token per refillInterval.
type allowance struct {
	spent int
	since clock.Instant // time of the last refill
}

func (a *allowance) spend(now clock.Instant, most int) bool {
	back := now.Sub(a.since) / noteEvery
	a.since = a.since.Add(back * noteEvery)
	a.spent = max(a.spent-int(back), 0)
	if a.spent == most {
		return false
	}
	a.spent++
	return true
}

// grantEvents buffers the grants of fallback mode.
type grantNotes struct {
	next  []Event
	told  allowance
	more  int
	since clock.Instant // time of the first suppressed grant
}

// journalLimits extends the retention to at least journalAge.
func journalBounds(b topics.Limits) topics.Limits {
	b.Age = max(b.Age, journalAge)
	return b
}

func (n *Node) note(e Event) {
	e.Node = n.cfg.Name
	payload, err := json.Marshal(e)
	if err != nil {
		n.log.Error("failed to encode event", "err", err)
		return
	}
	n.shared.links.with(func() {
		_, err = n.shared.topics.PublishReserved(topics.Journal, payload, time.Now().UnixMilli())
	})
	if err != nil {
		n.log.Warn("failed to record event in the journal", "kind", e.Kind, "err", err)
	}
}

// RecordRejected implements statesync.Journal.
func (n *Node) refused(p checkpoints.Put, err error) {
	stale, ok := errors.AsType[*checkpoints.StaleError](err)
	if !ok {
		return
	}
	n.metrics.stalePuts.Inc()
	if n.journal.first(p.Key.Lease, n.clock.Now()) {
		n.note(Event{Kind: EventStale, Lease: p.Key.Lease, Key: p.Key.Name, Token: uint64(p.Token), Known: uint64(stale.Known)})
	}
}

// allowStale reports whether the rate limits allow a stale-token event for the lease.
func (j *journal) first(lease string, now clock.Instant) bool {
	j.mu.Lock()
	defer j.mu.Unlock()
	for name, at := range j.refused {
		if now.Sub(at) >= noteEvery {
			delete(j.refused, name)
		}
	}
	if _, lately := j.refused[lease]; lately || !j.refusals.spend(now, maxRefused) {
		return false
	}
	j.refused[lease] = now
	return true
}

// recordGrant buffers a grant until the next Flush, because its caller holds the lessor's mutex.
func (j *journal) grant(l *leases.Lease) { j.granting(l, j.node.clock.Now()) }

func (j *journal) granting(l *leases.Lease, now clock.Instant) {
	j.mu.Lock()
	defer j.mu.Unlock()
	g := &j.granted
	if !g.told.spend(now, maxGrants) {
		if g.more++; g.more == 1 {
			g.since = now
		}
		return
	}
	owner := l.Owner
	g.next = append(g.next, Event{Kind: EventGrant, Lease: l.Name, Token: uint64(l.Token), Epoch: l.Token.Epoch(), Owner: &owner})
}

// take returns and clears the buffered events. The caller must hold journal.mu.
func (g *grantNotes) take(now clock.Instant) []Event {
	next := g.next
	g.next = nil
	if g.more > 0 && now.Sub(g.since) >= noteEvery {
		next = append(next, Event{Kind: EventGrant, More: g.more})
		g.more = 0
	}
	return next
}

// Flush publishes buffered grants and new authority changes. It reads the changes from the root
// register's history, so it also sees those that happened between two calls.
func (j *journal) look() {
	root, _ := j.node.authorityRoot()
	j.mu.Lock()
	notes := append(j.changes(root.History), j.granted.take(j.node.clock.Now())...)
	j.mu.Unlock()
	for _, e := range notes {
		j.node.note(e)
	}
}

// changes returns the transitions since the last call. It skips those from before startup, which
// other nodes have recorded. The caller must hold mu.
func (j *journal) changes(history []authority.Transition) (notes []Event) {
	if len(history) == 0 {
		return nil
	}
	if j.seen != nil {
		last := slices.IndexFunc(history, func(c authority.Transition) bool { return c.Epoch == j.seen.Epoch && c.Mode == j.seen.Mode })
		for _, c := range history[last+1:] {
			notes = append(notes, Event{Kind: EventAuthority, Epoch: c.Epoch, Mode: string(c.Mode), By: c.Node, Reason: string(c.Reason)})
		}
	}
	newest := history[len(history)-1]
	j.seen = &newest
	return notes
}
