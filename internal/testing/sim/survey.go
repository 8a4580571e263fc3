package sim

import (
	"bytes"
	"errors"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/survey"
	"github.com/coordd/coordd/internal/protocol/table"
)

// A node that takes over from a Raft leader does not know which leases are held, so it grants none
// during a grace period. A survey ends that period early. The node asks the voters for the leases in
// their Raft logs, until it has heard from so many that one of them must have every committed entry.
// It then installs the leases of the most recent log in the arbiter (docs/design/protocol.md, section
// 5a). The arbiter is the external store that holds the leases after a takeover.
//
// Package survey makes the decisions. This file carries its messages, and gives it logs to read.

// survey asks every node for its log until enough voters have responded, and installs the result.
func (n *node) survey(action authority.Survey) {
	s := n.sim
	tally := survey.NewTally(s.rules, action.Voters)

	receive := func(serverID string, resp survey.Response) {
		if tally.Done() {
			return
		}

		if s.tracing {
			s.trace("%s surveys %s: %d leases at %+v", n.name, serverID, len(resp.Leases), resp.Last)
		}
		tally.Add(serverID, resp)
		if !tally.Done() {
			return
		}

		found := tally.Latest().Leases
		s.counts.Surveys++
		s.counts.Surveyed += len(found)
		n.installAll(action, action.Epoch, action.RaftEpoch, found)
	}

	var askAll func()
	askAll = func() {
		for _, peer := range s.nodes {
			n.requestLog(peer, receive)
		}

		n.after(s.lease/3, func() {
			inGracePeriod := n.root.Epoch == action.Epoch && !n.root.GraceDone
			if inGracePeriod && !tally.Done() {
				askAll()
			}
		})
	}

	askAll()
}

// requestLog sends a survey request to peer, which may be n itself. If anything fails, there is no
// response.
func (n *node) requestLog(peer *node, receive func(serverID string, resp survey.Response)) {
	s := n.sim
	generation := n.generation

	peer.after(n.latency(), func() {
		srv := peer.server
		if !peer.up || srv == nil || !s.linked(n, peer) {
			return
		}
		if peer.chance(s.profile.LoseSurvey) {
			return
		}

		// The read starts now and finishes later, while Raft keeps running.
		log := &changingLog{server: srv, atStart: srv.log, snapshotIndex: peer.rng.IntN(srv.commit + 1)}
		finish := func() {
			resp, err := survey.Read(s.rules, log)
			if err != nil {
				return
			}

			// The response is lost if the peer has replaced its server, or n has crashed, since the
			// request.
			sameParties := peer.server == srv && n.generation == generation
			if sameParties && s.linked(peer, n) {
				n.after(peer.latency(), func() { receive(srv.serverID, resp) })
			}
		}

		if s.delayLogRead != nil && s.delayLogRead(peer, finish) {
			return
		}
		peer.after(peer.workDelay(), finish)
	})
}

// changingLog is a survey.Log that may change while it is read, as when a new leader overwrites its
// tail. Its last entry comes from the server's current log, and the rest from the log as it was when
// the read started. A reader that does not notice would describe a log that never existed (A5).
type changingLog struct {
	server  *server
	atStart []entry

	// The simulated Raft takes no snapshots, so each read pretends that there is one at this committed
	// index. The entries up to it are available only through Base.
	snapshotIndex int

	deletions uint64 // incremented when Entry returns an entry that has replaced another
}

// Deletions returns a counter by which the reader notices that the log has changed.
func (l *changingLog) Deletions() uint64 { return l.deletions }

// LastIndex returns the length of the log when the read started.
func (l *changingLog) LastIndex() (uint64, error) { return uint64(len(l.atStart)), nil }

// Base returns the lease table of the snapshot, and the position of its last entry.
func (l *changingLog) Base() (*table.Table, survey.Position, error) {
	set := l.server.sim.rules

	base := table.New(set)
	var last survey.Position
	for _, e := range l.atStart[:l.snapshotIndex] {
		for _, op := range e.ops(set) {
			base.Apply(op)
		}
		last = survey.Position{Term: e.term, Index: last.Index + 1}
	}

	// A real snapshot has been encoded and decoded. That is too slow to do every time.
	if !l.server.node.chance(0.1) {
		return base, last, nil
	}

	var encoded bytes.Buffer
	_, _ = base.Snapshot().WriteTo(&encoded) // a Buffer does not fail
	decoded, err := table.Read(set, &encoded)
	return decoded, last, err
}

// Entry returns the term and the ops of the entry at index, which starts at 1.
func (l *changingLog) Entry(index uint64) (uint64, []table.Op, error) {
	i := int(index)

	log := l.atStart
	if i == len(l.atStart) {
		log = l.server.log
	}
	if i <= l.snapshotIndex || i > len(log) {
		return 0, nil, errors.New("no such entry")
	}

	e := log[i-1]
	if e.term != l.atStart[i-1].term {
		l.deletions++
	}
	return e.term, e.ops(l.server.sim.rules), nil
}

// ops returns the ops that applying the entry executes: one or none.
func (e *entry) ops(set rules.Set) []table.Op {
	if e.op == nil || e.skipped(set) {
		return nil
	}
	return []table.Op{*e.op}
}
