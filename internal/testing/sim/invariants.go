package sim

import (
	"bytes"
	"errors"
	"fmt"
	"slices"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// This file checks the five promises of docs/design/protocol.md:
//
//   - I1, authority: the Raft leader and fallback mode, in which any node serves through the arbiter,
//     never both grant or renew.
//   - I2, exclusion: at most one client at a time considers a lease valid.
//   - I3, tokens: a later grant of a name has a higher fencing token, and no token is issued twice.
//   - I4, continuity: a holder that keeps renewing keeps its lease.
//   - I5, no resurrection: once a name has been granted again, its earlier lease never reappears.
//
// The checks can see what no real process can: every client, node and register at the same instant.
// The rest of the simulator calls each one at the moments at which its promise could break.

// Violation describes a broken invariant.
type Violation struct {
	// Invariant is one of "I1" to "I5", or "live" if the cluster did not recover in time. It is "raft"
	// or "script" for a bug in the simulated Raft or in a test's script.
	Invariant string

	At      Time
	Message string
}

func (v *Violation) Error() string { return fmt.Sprintf("%s at %v: %s", v.Invariant, v.At, v.Message) }

// violate records a violation, which ends the run. Only the first counts.
func (s *Sim) violate(invariant, format string, args ...any) {
	// A test may select one invariant (Config.Only), to show that this one breaks, even if another
	// would break first. A stuck script always counts, because the test has then not run its
	// scenario. A "raft" violation is skipped like any other that was not selected.
	checked := s.only == "" || s.only == invariant || invariant == "script"
	if s.violation != nil || !checked {
		return
	}

	s.violation = &Violation{Invariant: invariant, At: s.now, Message: fmt.Sprintf(format, args...)}
	if s.tracing {
		s.trace("%v", s.violation)
		s.traceState()
	}
}

// nameHistory is what the checks remember about the holders of one lease name.
type nameHistory struct {
	newestToken  tokens.Token // the highest that a client has held, or 0 if none has
	newestHolder *attempt     // the attempt that held it, or nil
	holders      []*attempt   // the attempts whose leases may still be valid
}

// checkWindow checks the promise that no Raft leader may serve during fallback mode (I1). A leader
// may serve while its window, the period in which no other node can take over, is open. Time alone
// only closes windows, so it is enough to check after each step of a node's authority state machine
// and each change of the root register.
func (s *Sim) checkWindow(n *node) {
	if s.root.Mode != authority.Fallback {
		return
	}

	if left, source := n.window(); left > 0 {
		s.violate("I1", "%s has a window of %v by %s in term %d during fallback epoch %d",
			n.name, left, source, n.server.term, s.root.Epoch)
	}
}

// checkHold runs the checks for a client that starts to rely on a lease, or extends it.
func (s *Sim) checkHold(a *attempt) {
	token := a.holder.Token()
	s.counts.addHold(token, &s.root)
	if s.tracing {
		remaining := a.holder.Deadline().Sub(a.client.clock())
		s.trace("%s holds %s %s for %v", a.client.name, leaseNames[a.name], formatToken(token), remaining)
	}

	s.checkExclusion(a)
	s.checkTokenUnique(a)
	s.checkTokenOrder(a)
}

// checkExclusion checks the promise that while a holds a name, no other client considers its own
// lease on that name valid (I2). Each client judges by its own clock. The promise is between clients,
// so two attempts of the same one are not compared.
func (s *Sim) checkExclusion(a *attempt) {
	history := &s.histories[a.name]
	history.holders = slices.DeleteFunc(history.holders, func(other *attempt) bool {
		return other != a && !other.valid()
	})

	for _, other := range history.holders {
		if other.client != a.client {
			s.violate("I2", "%s holds %s with token %s while %s holds it with %s",
				a.client.name, leaseNames[a.name], formatToken(a.holder.Token()),
				other.client.name, formatToken(other.holder.Token()))
		}
	}

	if !slices.Contains(history.holders, a) {
		history.holders = append(history.holders, a)
	}
}

// checkTokenUnique checks the promise that no token is issued twice, even for different names (I3).
func (s *Sim) checkTokenUnique(a *attempt) {
	if a.issued { // a renewal would find its own token
		return
	}

	token := a.holder.Token()
	for _, other := range s.issued {
		if other.holder.Token() == token {
			s.violate("I3", "%s holds %s with token %s, which %s had for %s",
				a.client.name, leaseNames[a.name], formatToken(token), other.client.name, leaseNames[other.name])
		}
	}

	a.issued = true
	s.issued = append(s.issued, a)
}

// checkTokenOrder checks the promise that each holder of a name has a higher token than all earlier
// holders (I3). A resource relies on this when it rejects writes with an older token.
func (s *Sim) checkTokenOrder(a *attempt) {
	history := &s.histories[a.name]
	token := a.holder.Token()
	if token > history.newestToken {
		history.newestToken = token
		history.newestHolder = a
		return
	}

	// newestHolder is not nil here: no grant has token 0, so a name's first hold returns above.
	extendsNewest := token == history.newestToken && history.newestHolder == a
	if !extendsNewest {
		s.violate("I3", "%s holds %s with token %s after %s held it with %s",
			a.client.name, leaseNames[a.name], formatToken(token),
			history.newestHolder.client.name, formatToken(history.newestToken))
	}
}

// checkRejection checks the promise that a holder who keeps renewing keeps its lease (I4): no node may
// tell a client that it does not hold a lease which is still valid. A node may be unavailable, though.
func (s *Sim) checkRejection(n *node, req *request, resp response) {
	isRenewal := req.kind == renew || req.kind == reclaim // a reclaim renews after a takeover
	if !isRenewal || !errors.Is(resp.err, leases.ErrNotHeld) {
		return
	}

	// The promise ends when the client gives up the lease or an operator breaks it.
	a := req.sender
	if a.ended || a.broken || req.token != a.holder.Token() {
		return
	}

	if a.valid() {
		s.violate("I4", "%s rejects the %s of %s with token %s, which %s still holds",
			n.name, requestNames[req.kind], leaseNames[req.name], formatToken(req.token), a.client.name)
	}
}

// checkNotStale checks the promise that a lease never reappears after a client has held its name with
// a higher token (I5). The lease was found in where, which is "shard" or "table".
func (s *Sim) checkNotStale(lease *leases.Lease, where string) {
	newest := s.histories[nameIndex(lease.Name)].newestToken
	if lease.Token < newest {
		s.violate("I5", "%s is in the %s with token %s, which %s superseded",
			lease.Name, where, formatToken(lease.Token), formatToken(newest))
	}
}

// committed observes an op the first time that any Raft server applies it.
func (s *Sim) committed(srv *server, e *entry, res table.Result) {
	s.counts.addOutcome(res.Outcome)

	// An import replaces the table with the leases from the arbiter. One that a later epoch has
	// overtaken may contain stale leases, but is never served.
	importIsCurrent := s.root.Mode == authority.Importing && s.root.Epoch == srv.table.Epoch()
	if res.Outcome == table.Imported && importIsCurrent {
		for lease := range srv.table.All() {
			s.checkNotStale(lease, "table")
		}
	}

	if s.tracing {
		s.trace("%s applies %s", srv.node.name, formatOp(e.op, res))
	}
}

// written observes a write to one of the arbiter's registers, at the moment that it takes effect. The
// keys are the root register, then the shards that hold the leases in fallback mode, and then the
// nodes' heartbeats, which need no check.
func (s *Sim) written(key int, old []byte, reg arbiter.Register) {
	switch {
	case key == rootKey:
		if !bytes.Equal(old, reg.Data) { // a write that only extends a window changes no data
			s.rootWritten(reg)
		}
	case key < s.heartbeatKey(0):
		s.shardWritten(key-firstShardKey, reg)
	}
}

// shardWritten checks the leases that a node has stored in a shard.
func (s *Sim) shardWritten(index int, reg arbiter.Register) {
	shard, err := table.DecodeShard(reg.Data)
	if err != nil {
		s.violate("I5", "shard %d: %v", index, err)
		return
	}

	if s.tracing {
		s.trace("shard %d: %s", index, formatShard(shard))
	}

	for _, lease := range shard.Leases {
		s.checkNotStale(lease, "shard")
	}
}

// rootWritten records a change of the root register, which says who may grant leases, and checks that
// a change to fallback mode leaves no Raft leader serving.
func (s *Sim) rootWritten(reg arbiter.Register) {
	root, err := authority.DecodeRoot(reg.Data)
	if err != nil {
		s.violate("I1", "the root register: %v", err)
		return
	}

	s.counts.addRootChange(&s.root, &root)
	s.root = root

	// This is no check. A leader drops a dead node from the takeover candidates. s.listed remembers
	// every node that has ever been one, and simulated leaders propose them all again, so that a
	// dropped node can return.
	for _, name := range root.Candidates {
		s.listed.add(nodeIndex(name))
	}

	if s.tracing {
		s.trace("root: %s, epoch %d, raft epoch %d, group %.2v, owner %v, candidates %v, voters %v, ceiling %v, "+
			"grace done %v",
			root.Mode, root.Epoch, root.RaftEpoch, root.Group, root.Owner, root.Candidates, root.Voters,
			root.Ceiling(), root.GraceDone)
	}

	for _, n := range s.nodes {
		s.checkWindow(n)
	}
}
