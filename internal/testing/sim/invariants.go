package sim

import (
	"errors"
	"fmt"
	"slices"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// Violation describes a broken invariant.
type Violation struct {
	Invariant string // I1 to I5, "live" (liveness), or "raft" or "script" for a simulator bug
	At        Time
	Message   string
}

func (v *Violation) Error() string { return fmt.Sprintf("%s at %v: %s", v.Invariant, v.At, v.Message) }

// violate records a violation if it is the first.
func (s *Sim) violate(invariant, format string, args ...any) {
	if s.violation == nil && (s.asserted == "" || s.asserted == invariant || invariant == "script") {
		s.violation = &Violation{invariant, s.now, fmt.Sprintf(format, args...)}
		if s.tracing {
			s.trace("%v", s.violation)
			s.traceState()
		}
	}
}

// checkWindow checks that n has no open window in fallback mode (I1). It runs after each step of a
// machine and each change of the root register, so it misses no violation.
func (s *Sim) checkWindow(n *node) {
	if s.root.Mode != authority.Fallback {
		return
	}
	if left, by := n.window(); left > 0 {
		s.violate("I1", "%s has a window of %v by %s in term %d during fallback epoch %d",
			n.name, left, by, n.server.term, s.root.Epoch)
	}
}

// checkHold checks mutual exclusion and token order when a lease starts or is extended (I2, I3).
func (s *Sim) checkHold(a *attempt) {
	token := a.holder.Token()
	name := a.name
	s.counts.Holds++
	if s.tracing {
		s.trace("%s holds %s %s for %v", a.c.name, leaseNames[name], show(token), a.holder.Deadline().Sub(a.c.clock()))
	}

	f := &s.fences[name]
	for i := 0; i < len(f.holders); {
		b := f.holders[i]
		switch {
		case b == a:
		case !b.valid():
			f.holders = append(f.holders[:i], f.holders[i+1:]...)
			continue
		case b.c != a.c:
			s.violate("I2", "%s holds %s with token %s while %s holds it with %s",
				a.c.name, leaseNames[name], show(token), b.c.name, show(b.holder.Token()))
		}
		i++
	}
	if !slices.Contains(f.holders, a) {
		f.holders = append(f.holders, a)
	}

	s.checkTokenUnique(a)
	if s.root.Mode == authority.Raft && token.Epoch() < s.root.RaftEpoch && s.root.RaftEpoch-token.Epoch() > 1 {
		s.counts.Kept++
	}

	switch {
	case token < f.newest || token == f.newest && f.by != a:
		s.violate("I3", "%s holds %s with token %s after %s held it with %s", a.c.name, leaseNames[name], show(token),
			f.by.c.name, show(f.newest))
	case token > f.newest:
		f.newest = token
		f.by = a
	}
}

// checkTokenUnique checks that no token is issued twice, even for different names (I3).
func (s *Sim) checkTokenUnique(a *attempt) {
	if a.issued {
		return
	}
	a.issued = true
	for _, b := range s.issued {
		if b.holder.Token() == a.holder.Token() {
			s.violate("I3", "%s holds %s with token %s, which %s had for %s",
				a.c.name, leaseNames[a.name], show(a.holder.Token()), b.c.name, leaseNames[b.name])
		}
	}
	s.issued = append(s.issued, a)
}

// fence tracks the highest token that has been held for one name.
type fence struct {
	newest  tokens.Token
	by      *attempt
	holders []*attempt // attempts that may still be valid
}

// checkRejection checks that no node reports a valid lease as not held (I4).
func (s *Sim) checkRejection(n *node, r *request, resp response) {
	a := r.a
	if resp.err == nil || r.kind != renew && r.kind != reclaim || a.ended || a.broken || r.token != a.holder.Token() {
		return
	}
	if errors.Is(resp.err, leases.ErrNotHeld) && a.valid() {
		s.violate("I4", "%s rejects the %s of %s with token %s, which %s still holds",
			n.name, kinds[r.kind], leaseNames[r.name], show(r.token), a.c.name)
	}
}

// written checks a register after a write.
func (s *Sim) written(key int, old []byte, reg arbiter.Register) {
	if key >= s.heartbeatKey(0) {
		return
	}
	if key == rootKey {
		if string(old) != string(reg.Data) {
			s.rootWritten(reg)
		}
		return
	}

	sh, err := table.DecodeShard(reg.Data)
	if err != nil {
		s.violate("I5", "shard %d: %v", key-1, err)
		return
	}
	if s.tracing {
		s.trace("shard %d: %s", key-1, showShard(sh))
	}

	for _, l := range sh.Leases {
		s.checkNotStale(l, "shard")
	}
}

// checkNotStale checks that a superseded lease has not reappeared (I5).
func (s *Sim) checkNotStale(l *leases.Lease, where string) {
	if f := &s.fences[nameIndex(l.Name)]; l.Token < f.newest {
		s.violate("I5", "%s is in the %s with token %s, which %s superseded",
			l.Name, where, show(l.Token), show(f.newest))
	}
}

// committed counts and checks an op the first time that any server applies it.
func (s *Sim) committed(v *server, e *entry, res table.Result) {
	switch res.Outcome {
	case table.Granted:
		s.counts.Grants++
	case table.Broken:
		s.counts.Breaks++
	case table.Imported:
		s.counts.Imports++
		if s.root.Mode == authority.Importing && s.root.Epoch == v.table.Epoch() {
			for l := range v.table.All() {
				s.checkNotStale(l, "table")
			}
		}
	}
	if s.tracing {
		s.trace("%s applies %s", v.n.name, showOp(e.op, res))
	}
}

// rootWritten records and checks a change of the root register.
func (s *Sim) rootWritten(reg arbiter.Register) {
	root, err := authority.DecodeRoot(reg.Data)
	if err != nil {
		s.violate("I1", "the root register: %v", err)
		return
	}

	before := s.root
	s.root = root
	for _, name := range root.Candidates {
		s.listed |= 1 << slices.Index(nodeNames[:], name)
	}

	s.counts.addRootChange(&before, &root)
	if s.tracing {
		s.trace("root: %s, epoch %d, raft epoch %d, group %.2v, owner %v, candidates %v, voters %v, ceiling %v, "+
			"grace done %v",
			root.Mode, root.Epoch, root.RaftEpoch, root.Group, root.Owner, root.Candidates, root.Voters,
			root.Ceiling(), root.GraceDone)
	}
	if root.Mode == authority.Fallback {
		for _, n := range s.nodes {
			s.checkWindow(n)
		}
	}
}

func (c *Counts) addRootChange(before, root *authority.Root) {
	if n := len(root.History); n > 0 && (root.Epoch != before.Epoch || root.Mode != before.Mode) {
		switch h := root.History[n-1]; h.Reason {
		case authority.Takeover:
			c.Takeovers++
			if !root.GraceDone {
				c.Graces++
			}
		case authority.Forced:
			c.Takeovers++
			c.Forced++
		case authority.Abandoned:
			c.Abandoned++
		case authority.Handover:
			c.Handovers++
		case authority.Bump, authority.Raised:
			c.Bumps++
		case authority.Failback:
			c.Failbacks++
			if root.Group != before.Group {
				c.Rebootstraps++
			}
		}
	}
	if root.Mode == authority.Fallback && root.GraceDone && !before.GraceDone && root.Epoch == before.Epoch {
		c.GracesEnded++
	}
	if root.CeilingMs != before.CeilingMs {
		c.Ceilings++
	}
}

// Counts holds event totals for one or more runs.
type Counts struct {
	Events                                       int // steps, messages, timers and writes
	Elections, LeaderTransfers                   int
	Grants, Holds, Expired, Kept                 int
	Takeovers, Forced, Graces, GracesEnded       int
	Handovers, Failbacks, Imports, Rebootstraps  int
	Reclaimed, ReclaimsRejected, Abandoned       int
	Bumps, Ceilings, Unanimous, InheritedWindows int
	Surveys, Surveyed, Unacknowledged, Breaks    int
	LateWrites, BootstrapConflicts               int
	Delegations, DelegatedGrants, Inherited      int
}

func (c *Counts) reclaimed(res table.Result, err error) {
	switch {
	case err == nil && res.Outcome == table.Reclaimed:
		c.Reclaimed++
	case err == nil || res.Outcome != table.Ignored:
		c.ReclaimsRejected++
	}
}

func (c *Counts) add(d Counts) {
	c.Events += d.Events
	c.Elections += d.Elections
	c.LeaderTransfers += d.LeaderTransfers
	c.Grants += d.Grants
	c.Holds += d.Holds
	c.Expired += d.Expired
	c.Kept += d.Kept
	c.Takeovers += d.Takeovers
	c.Forced += d.Forced
	c.Graces += d.Graces
	c.GracesEnded += d.GracesEnded
	c.Handovers += d.Handovers
	c.Failbacks += d.Failbacks
	c.Imports += d.Imports
	c.Abandoned += d.Abandoned
	c.Rebootstraps += d.Rebootstraps
	c.Reclaimed += d.Reclaimed
	c.ReclaimsRejected += d.ReclaimsRejected
	c.Surveys += d.Surveys
	c.Surveyed += d.Surveyed
	c.Unacknowledged += d.Unacknowledged
	c.Breaks += d.Breaks
	c.Bumps += d.Bumps
	c.Ceilings += d.Ceilings
	c.Unanimous += d.Unanimous
	c.InheritedWindows += d.InheritedWindows
	c.Delegations += d.Delegations
	c.DelegatedGrants += d.DelegatedGrants
	c.Inherited += d.Inherited
	c.LateWrites += d.LateWrites
	c.BootstrapConflicts += d.BootstrapConflicts
}
