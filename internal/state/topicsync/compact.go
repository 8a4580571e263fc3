package topicsync

import (
	"bytes"
	"cmp"
	"slices"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/topics"
)

// These limits keep a position well below topics.MaxContext. It holds the actors of the retained
// messages, and about as many for each of three rounds.
const (
	maxRetainedActors = 256
	minRoundIntervals = 32
	maxRoundIntervals = 512
)

// The stages of compaction. Each round moves a set of dots to the next one.
const (
	stageMarked      = iota // still in the floor
	stageNoFloor            // removed from logs; positions keep them for members that are a round behind
	stageNoPositions        // removed from positions
	stageLast               // still recognized in saved positions
	numStages
)

// compaction is the replicated state that removes exited actors from a topic. The greatest value wins.
type compaction struct {
	round  uint64
	seen   vclock.Context // the messages that existed when the round began
	stages [numStages]vclock.Context
}

// compare orders by round, and breaks ties between members that began the same one.
func (c *compaction) compare(o *compaction) int {
	if c.round != o.round {
		return cmp.Compare(c.round, o.round)
	}
	return bytes.Compare(c.append(nil), o.append(nil))
}

// from returns the dots that have reached a stage.
func (c *compaction) from(stage int) (dots vclock.Context) {
	for _, s := range c.stages[stage:] {
		dots = dots.Union(s)
	}
	return dots
}

// compact begins the next round if it is due.
func (r *Replica) compact(l *log) {
	current := &l.compaction
	marked := current.stages[stageMarked]
	if !r.cfg.Compact || !r.member || l.floor.Minus(marked).Len() < minRoundIntervals {
		return
	}

	// A reader that lacks a marked message also lacks every later one. With one of those in the floor,
	// it still learns that it missed something.
	discarded := r.discardedByAll(l)
	if r.rules.On(rules.TopicCompactLater) && current.seen.Covers(discarded) {
		return
	}

	seen := l.has
	active := map[vclock.Actor]bool{r.cfg.Actor: true}
	for _, p := range r.sortedPeers {
		v := p.views[l.topic]
		if v == nil || current.round > 0 && !v.sameCompaction {
			return
		}
		seen = seen.Union(v.has)
		active[p.actor] = true
	}

	for i := range seen.Minus(discarded).All() {
		active[i.Actor] = true
	}

	garbage := discarded.Minus(marked).Only(func(a vclock.Actor) bool { return !active[a] })
	if garbage.Len() < minRoundIntervals {
		return
	}

	next := compaction{round: current.round + 1, seen: truncateContext(seen)}
	next.stages[stageMarked] = firstIntervals(garbage, maxRoundIntervals)
	copy(next.stages[stageNoFloor:], current.stages[:])
	r.setCompaction(l, next)
}

// handleCompaction handles the state that a peer reported.
func (r *Replica) handleCompaction(p *peer, l *log, c *compaction) {
	order := c.compare(&l.compaction)
	if order > 0 {
		r.setCompaction(l, *c)
	}
	p.view(l.topic).sameCompaction = order >= 0
}

// setCompaction applies a greater state and announces it.
func (r *Replica) setCompaction(l *log, c compaction) {
	before := l.bytes
	l.setCompaction(c)
	r.updateBytes(l, before)

	for _, p := range r.sortedPeers {
		if v := p.views[l.topic]; v != nil {
			v.has = v.has.Minus(l.compacted)
			v.floor = v.floor.Minus(l.compacted)
			v.sameCompaction = false
		}
		if p.connected {
			p.queueDigest(l.topic).compaction = c
		}
	}

	r.changed(l)
}

func (l *log) setCompaction(c compaction) {
	l.compaction = c
	l.compacted = c.from(stageNoFloor)

	// A member that has just joined may retain what all others have discarded.
	for i, r := range slices.Backward(l.records) {
		if l.compacted.Has(r.Dot) {
			end := l.base + uint64(i) + 1
			l.discardWhile(func(record) bool { return l.base < end })
			break
		}
	}

	for i, r := range l.records {
		m := l.withoutCompacted(r.Message)
		l.bytes += size(m) - size(r.Message)
		l.records[i].Message = m
	}

	l.has = l.has.Minus(l.compacted)
	l.floor = l.floor.Minus(l.compacted)
	l.backfill.keep(l.has)
	l.version++
}

// withoutCompacted returns m, or a copy that does not depend on compacted messages.
func (l *log) withoutCompacted(m *topics.Message) *topics.Message {
	after := m.After.Minus(l.compacted)
	if after.Equal(m.After) {
		return m
	}

	stripped := *m
	stripped.After = after
	return &stripped
}

// unknown returns the dots in position that this member has not seen.
func (l *log) unknown(position vclock.Context) vclock.Context {
	return position.Minus(l.has).Minus(l.compacted)
}

// compact removes the dots that no member needs from the reader's position.
func (rd *Reader) compact(l *log) {
	if rd.round == l.compaction.round {
		return
	}

	stage := stageNoPositions
	if !rd.replica.rules.On(rules.TopicCompactStages) {
		stage = stageNoFloor
	}
	rd.round = l.compaction.round
	rd.position = rd.position.Minus(l.compaction.from(stage))
	rd.held = slices.DeleteFunc(rd.held, func(m *topics.Message) bool { return !l.has.Has(m.Dot) })
}
