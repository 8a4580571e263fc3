package sim

import (
	"fmt"
	"strings"
	"time"

	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/tokens"
)

// trace appends a line to the trace. Callers check s.tracing first to avoid the formatting cost.
func (s *Sim) trace(format string, args ...any) {
	s.lines = append(s.lines, fmt.Sprintf("%9.3f  ", s.now.Seconds())+fmt.Sprintf(format, args...))
}

// show formats a token as epoch.counter.
func show(t tokens.Token) string {
	if t == 0 {
		return "-"
	}
	return fmt.Sprintf("%d.%d", t.Epoch(), t.Counter())
}

func showShard(sh table.Shard) string {
	var b strings.Builder
	fmt.Fprintf(&b, "epoch %d, closed %v:", sh.Epoch, sh.Closed)
	for _, l := range sh.Leases {
		fmt.Fprintf(&b, " %s %s (%.2v)", l.Name, show(l.Token), l.Session)
	}
	return b.String()
}

func showOp(op *table.Op, res table.Result) string {
	s := op.Kind.String()
	if op.Name != "" {
		s += " of " + op.Name
	}
	if op.Token != 0 {
		s += " " + show(op.Token)
	}
	s += fmt.Sprintf(" in epoch %d: %v", op.Epoch, res.Outcome)
	if res.Lease != nil {
		s += " " + show(res.Lease.Token)
	}
	return s
}

func seconds(d time.Duration) string { return fmt.Sprintf("%.3fs", d.Seconds()) }

// traceState appends the state of the root register and every node to the trace.
func (s *Sim) traceState() {
	s.trace("root: %s epoch %d, group %.2v, owner %v, candidates %v, pinned %v, grace done %v",
		s.root.Mode, s.root.Epoch, s.root.Group, s.root.Owner, s.root.Candidates, s.root.Pinned, s.root.GraceDone)
	for _, n := range s.nodes {
		if n.machine == nil {
			s.trace("%s: down", n.name)
			continue
		}
		f := n.state()
		s.trace("%s: has leader %v, alive %v, err %v", n.name, f.HasLeader, f.Alive, n.machine.Err())
		if v := n.server; v == nil {
			s.trace("%s: up %v, in no group", n.name, n.up)
		} else {
			s.trace("%s: up %v, in group %.2v as server %d, term %d, leads %v, leader %d, table of epoch %d; "+
				"voters %v, members %v, log %d, committed %d, applied %d",
				n.name, n.up, v.g.id, v.id, v.term, v.isLeader, v.leader, v.table.Epoch(), v.last().config.voters,
				v.last().config.members, len(v.log), v.commit, v.applied)
		}
	}
}
