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

// Event is what a node has seen and tells of in the journal. Its JSON form is stable.
type Event struct {
	Kind   string        `json:"kind"` // see the Noted constants
	Node   string        `json:"node"` // that tells of it
	Epoch  uint32        `json:"epoch,omitempty"`
	Mode   string        `json:"mode,omitempty"`
	By     string        `json:"by,omitempty"` // the node that changed the authority
	Reason string        `json:"reason,omitempty"`
	Lease  string        `json:"lease,omitempty"`
	Key    string        `json:"key,omitempty"`
	Token  uint64        `json:"token,omitempty,string"`
	Known  uint64        `json:"known,omitempty,string"`
	Owner  *leases.Owner `json:"owner,omitempty"`
	More   int           `json:"more,omitempty"` // how many of the kind are not told of one by one
}

// The kinds of what a node notes.
const (
	EventAuthority = "authority" // another epoch or mode has begun
	EventStale     = "stale"     // a checkpoint was refused: its token is not the newest
	EventGrant     = "granted"   // by the registers, which keep no history
)

// What clients can cause without end must not push changes of authority out of the journal,
// which keeps 10,000 messages: so of each such kind a node tells of some at once, and then of
// one each noteEvery. In journalAge that is less than 400, with what is said of further
// grants; nine members leave most of the room.
const (
	noteEvery  = 2 * time.Hour
	maxRefused = 48 // leases of which a refusal is told, of each once in noteEvery
	maxGrants  = 64
	journalAge = 7 * 24 * time.Hour
)

// journal is what this node notes. What does not go into its topic is lost: it is for
// people.
type journal struct {
	node *Node

	mu       sync.Mutex // guards what follows
	refused  map[string]clock.Instant
	refusals allowance
	granted  grantNotes
	seen     *authority.Transition // the newest that was noted, or was there at the start
}

// allowance is how much of one kind may be told of.
type allowance struct {
	spent int
	since clock.Instant // up to when what has come back is counted
}

// spend takes one of at most so many, if one is left. One comes back each noteEvery.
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

// grantNotes is the grants of the registers that are to be noted.
type grantNotes struct {
	next  []Event
	told  allowance
	more  int           // that were not told of
	since clock.Instant // when the first of those was
}

// journalBounds lets the journal keep its messages for long enough.
func journalBounds(b topics.Limits) topics.Limits {
	b.Age = max(b.Age, journalAge)
	return b
}

// note publishes one event.
func (n *Node) note(e Event) {
	e.Node = n.cfg.Name
	payload, err := json.Marshal(e)
	if err != nil {
		n.log.Error("an event cannot be written", "err", err)
		return
	}
	n.shared.links.with(func() {
		_, err = n.shared.topics.PublishReserved(topics.Journal, payload, time.Now().UnixMilli())
	})
	if err != nil {
		n.log.Warn("an event could not be noted in the journal", "kind", e.Kind, "err", err)
	}
}

// refused notes a Put that was refused since its token is not the newest, unless enough was
// told of such.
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

// first reports whether a refusal of a lease's is to be told of.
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

// grant lets a grant by the registers be noted at the next look: who calls it holds the
// tenure's lock. It does not block.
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

// take returns the grants that are to be noted now. It is called with mu held.
func (g *grantNotes) take(now clock.Instant) []Event {
	next := g.next
	g.next = nil
	if g.more > 0 && now.Sub(g.since) >= noteEvery {
		next = append(next, Event{Kind: EventGrant, More: g.more})
		g.more = 0
	}
	return next
}

// look notes what this node has seen since the last look: grants, and changes of
// authority. These are told of by the root register, so that none is left out that came
// and went between two looks.
func (j *journal) look() {
	root, _ := j.node.authorityRoot()
	j.mu.Lock()
	notes := append(j.changes(root.History), j.granted.take(j.node.clock.Now())...)
	j.mu.Unlock()
	for _, e := range notes {
		j.node.note(e)
	}
}

// changes is the changes of authority that are new. What was there when this process began
// others have noted. It is called with mu held.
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
