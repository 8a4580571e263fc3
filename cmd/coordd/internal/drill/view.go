package drill

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node"
)

// sample is one node's status, read at some time between before and after on the real clock.
type sample struct {
	node              string
	before            clock.Instant
	after             clock.Instant
	up                bool
	node.Status       // zero if the node is down
	root              node.AuthorityStatus
	window            bool     // the node is a leader with an open window
	inFallback        bool     // the node serves in root's fallback epoch
	failedStores      []string // stores of the arbiter that the node cannot use
	voters, reachable int      // in the node's own view of its Raft group
}

func newSample(name string, before, after clock.Instant, s node.Status) sample {
	l := sample{node: name, before: before, after: after, up: true, Status: s}
	if a := s.Authority; a != nil {
		l.root = *a
		l.window = a.WindowRemaining > 0
		l.inFallback = s.Serving && a.Sequence > 0 && a.Mode == node.ModeFallback
		for _, store := range a.Arbiter.Stores {
			if !store.Reachable && !store.Unused {
				l.failedStores = append(l.failedStores, store.Store)
			}
		}
	}

	for _, m := range s.Members {
		if m.Voter {
			l.voters++
			if m.Reachable {
				l.reachable++
			}
		}
	}
	return l
}

// kind returns the node's state for the timeline.
func (s sample) kind() SpanKind {
	switch {
	case !s.up:
		return SpanDown
	case s.window:
		return SpanWindow
	case s.inFallback && s.root.GraceDone:
		return SpanRegisters
	case s.inFallback:
		return SpanGrace
	case s.Leader == s.node:
		return SpanLeader
	case s.Leader == "":
		return SpanNoLeader
	default:
		return SpanFollower
	}
}

// view is one sample of every node.
type view []sample

// newest returns the newest root register that any node has read, or the zero value.
func (v view) newest() (root node.AuthorityStatus) {
	for _, l := range v {
		if l.root.Sequence > root.Sequence {
			root = l.root
		}
	}
	return root
}

// leader returns the node with an open window in the highest term, or "".
func (v view) leader() (name string) {
	var term uint64
	for _, l := range v {
		if l.window && l.Term >= term {
			name = l.node
			term = l.Term
		}
	}
	return name
}

// grantsIn reports whether the cluster is in the given mode and some node can grant new leases.
func (v view) grantsIn(mode node.Mode) bool {
	root := v.newest()
	switch {
	case root.Mode != mode:
		return false
	case mode == node.ModeRaft:
		return v.leader() != ""
	}
	return slices.ContainsFunc(v, func(l sample) bool {
		return l.inFallback && l.root.Epoch == root.Epoch && l.root.GraceDone
	})
}

// stabilityWait returns the longest time for which a node will still postpone a failback for a stable leader.
func (v view) stabilityWait() (wait time.Duration) {
	for _, l := range v {
		wait = max(wait, l.root.StabilityWait)
	}

	return wait
}

// healthy reports whether all nodes are up, are voters and agree on a serving leader.
func (v view) healthy() bool {
	leader := v.leader()
	disagrees := func(l sample) bool { return !l.up || l.Leader != leader || l.voters != len(v) }
	return leader != "" && !slices.ContainsFunc(v, disagrees)
}

// String describes the cluster for timeout errors.
func (v view) String() string {
	root := v.newest()
	s := fmt.Sprintf("mode %s, epoch %d, grace done %v", root.Mode, root.Epoch, root.GraceDone)
	for _, l := range v {
		s += fmt.Sprintf("; %s: ", l.node)
		if !l.up {
			s += "down"
			continue
		}
		s += fmt.Sprintf("%s, term %d, leader %s, %d of %d voters reachable, %s",
			l.kind(), l.Term, cmp.Or(l.Leader, "none"), l.reachable, l.voters, l.State)
		if len(l.failedStores) > 0 {
			s += ", cannot use " + joinNames(l.failedStores)
		}
	}
	return s
}
