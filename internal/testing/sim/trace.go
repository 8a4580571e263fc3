package sim

import (
	"fmt"
	"strings"
	"time"

	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/tokens"
)

// The trace is a run's log, for a person who investigates a violation. Most runs need none, because
// a failing seed can be run again with Config.Tracing. Tracing must therefore never change a run:
// the code here draws no random numbers and schedules no events.
//
// The verb %.2v shortens a random ID to its first two characters.

// trace appends a line, with the true time in seconds. Callers check s.tracing first, so that a run
// without a trace does not pay for building the arguments.
func (s *Sim) trace(format string, args ...any) {
	timestamp := fmt.Sprintf("%9.3f  ", s.now.Seconds())
	s.lines = append(s.lines, timestamp+fmt.Sprintf(format, args...))
}

// traceStep appends a step of the schedule. An asterisk replaces the padding of its timestamp, so
// that steps stand out from their effects.
func (s *Sim) traceStep(step Step) {
	const marker = "* "
	s.lines = append(s.lines, marker+step.String()[len(marker):])
}

// traceState appends the state of the arbiter's root register and of every node.
func (s *Sim) traceState() {
	s.trace("root: %s epoch %d, group %.2v, owner %v, candidates %v, pinned %v, grace done %v",
		s.root.Mode, s.root.Epoch, s.root.Group, s.root.Owner, s.root.Candidates, s.root.Pinned, s.root.GraceDone)

	for _, n := range s.nodes {
		s.traceNode(n)
	}
}

func (s *Sim) traceNode(n *node) {
	if n.machine == nil { // it has never started
		s.trace("%s: down", n.name)
		return
	}

	state := n.state()
	s.trace("%s: has leader %v, alive %v, err %v", n.name, state.HasLeader, state.Alive, n.machine.Err())

	srv := n.server
	if srv == nil {
		s.trace("%s: up %v, in no group", n.name, n.up)
		return
	}

	s.trace("%s: up %v, in group %.2v as server %d, term %d, leads %v, leader %d, table of epoch %d; "+
		"voters %v, members %v, log %d, committed %d, applied %d",
		n.name, n.up, srv.group.id, srv.id, srv.term, srv.isLeader, srv.leader, srv.table.Epoch(),
		srv.config().voters, srv.config().members, len(srv.log), srv.commit, srv.applied)
}

// formatToken formats a fencing token as epoch.counter, and the absence of one as a dash.
func formatToken(token tokens.Token) string {
	if token == 0 {
		return "-"
	}
	return fmt.Sprintf("%d.%d", token.Epoch(), token.Counter())
}

// formatShard formats the contents of a register that stores leases in fallback mode.
func formatShard(shard table.Shard) string {
	var b strings.Builder
	fmt.Fprintf(&b, "epoch %d, closed %v:", shard.Epoch, shard.Closed)
	for _, lease := range shard.Leases {
		fmt.Fprintf(&b, " %s %s (%.2v)", lease.Name, formatToken(lease.Token), lease.Session)
	}
	return b.String()
}

// formatOp formats an operation on the lease table, with its result.
func formatOp(op *table.Op, res table.Result) string {
	text := op.Kind.String()
	if op.Name != "" {
		text += " of " + op.Name
	}
	if op.Token != 0 {
		text += " " + formatToken(op.Token)
	}

	text += fmt.Sprintf(" in epoch %d: %v", op.Epoch, res.Outcome)
	if res.Lease != nil {
		text += " " + formatToken(res.Lease.Token)
	}
	return text
}

func formatSeconds(d time.Duration) string { return fmt.Sprintf("%.3fs", d.Seconds()) }
