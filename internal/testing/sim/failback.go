package sim

import (
	"errors"
	"slices"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/fallback"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// In Raft mode the leases are in the Raft log. In fallback mode they are in shards, which are registers
// of the arbiter. This file moves them when the mode changes, on behalf of the authority state machine:
//
//   - A failback returns to Raft mode. It verifies that the shards can be written, seals them against
//     further changes, and imports their leases into the log.
//   - A handover, which is a planned change to fallback mode, goes the other way, and installs leases
//     from Raft in the shards. So does a survey, which collects them from the logs after a takeover.
//
// Each operation on a shard is a fallback.Rewrite, a production state machine that reads the register
// and replaces it by compare-and-swap. All shards are rewritten concurrently. The end of the whole
// action is reported with node.done. Labels such as F0 are rules of docs/design/protocol.md.

// rewrite performs the I/O of machine on one shard until it has finished, and then calls done.
func (n *node) rewrite(shard int, machine *fallback.Rewrite, done func([]*leases.Lease, error)) {
	if machine.Done() {
		done(machine.Result())
		return
	}

	resume := func() { n.rewrite(shard, machine, done) }

	action, wake := machine.Next(n.clock())
	switch action := action.(type) {
	case fallback.Load:
		n.sim.arbiter.load(n, shardKey(shard), func(reg arbiter.Register, err error) {
			machine.Loaded(n.clock(), reg, err)
			resume()
		})
	case fallback.Swap:
		n.sim.arbiter.swap(n, shardKey(shard), action.From, action.Write, func(err error) {
			machine.Swapped(n.clock(), err)
			resume()
		})
	default: // no I/O: Next has ended the rewrite, or wants to wait
		if machine.Done() {
			done(machine.Result())
			return
		}
		n.at(n.skew.when(wake), resume)
	}
}

// verify tests that every shard can be read and written in time. No lease can be renewed during a
// failback, so one that would stall should not start (F0). It fails at the first error.
func (n *node) verify(action authority.Verify) {
	end := n.doneOnce(action)
	n.after(action.Limit, func() { end(errTimeout) })

	count := int(n.sim.params.Shards.Count)
	remaining := count
	verified := func(_ []*leases.Lease, err error) {
		if err != nil {
			end(err)
			return
		}

		remaining--
		if remaining == 0 {
			end(nil)
		}
	}

	for shard := range count {
		n.rewrite(shard, fallback.NewVerify(uint32(shard), n.writeNonce, action.Epoch), verified)
	}
}

// importLeases seals every shard, so that later writes in fallback mode fail, and then appends the
// leases that it found to the Raft log (F2).
func (n *node) importLeases(action authority.Import) {
	s := n.sim
	count := int(s.params.Shards.Count)

	remaining := count
	var all []*leases.Lease
	var failure error
	sealed := func(found []*leases.Lease, err error) {
		all = append(all, found...)
		failure = errors.Join(failure, err)
		remaining--
		if remaining > 0 {
			return
		}

		if failure != nil {
			n.after(s.lease/20, func() { n.done(action, failure) })
			return
		}

		const noneStaged = 0
		n.importParts(action, all, noneStaged)
	}

	for shard := range count {
		seal := fallback.NewSeal(uint32(shard), s.params.Shards, s.rules, n.writeNonce, action.Epoch, action.RaftEpoch)
		n.rewrite(shard, seal, sealed)
	}
}

// leasesPerPart is small so that imports have several parts.
const leasesPerPart = 2

// importParts stages all[staged:] in the log, one part after another, and then finishes the import.
func (n *node) importParts(action authority.Import, all []*leases.Lease, staged int) {
	if staged == len(all) {
		n.finishImport(action, len(all))
		return
	}

	end := min(staged+leasesPerPart, len(all))
	op := &table.Op{Kind: table.KindImportPart, Epoch: action.Epoch, Leases: all[staged:end]}
	n.proposeInternal(op, func(res table.Result, err error) {
		if err != nil || res.Outcome != table.Staged {
			n.done(action, errNoWindow)
			return
		}
		n.importParts(action, all, end)
	})
}

// finishImport proposes the op that replaces the lease table with the count staged leases.
func (n *node) finishImport(action authority.Import, count int) {
	op := &table.Op{Kind: table.KindImport, Epoch: action.Epoch, Count: uint32(count)}
	n.proposeInternal(op, func(res table.Result, err error) {
		if err != nil {
			n.done(action, err)
			return
		}

		if res.Outcome != table.Imported {
			n.done(action, errNoWindow)
			return
		}
		n.done(action, nil)
	})
}

// install copies the leader's leases to the shards for a handover (docs/design/protocol.md, section
// 8).
func (n *node) install(action authority.Install) {
	if n.server == nil {
		n.after(0, func() { n.done(action, errNotLeading) })
		return
	}

	n.installAll(action, action.Epoch, action.RaftEpoch, slices.Collect(n.server.table.All()))
}

// installAll installs the leases in their shards and then reports the result of action. It writes
// even the shards that get no lease, because an install also closes a shard to reclaims, the requests
// by which holders restore leases that it does not know (A9).
func (n *node) installAll(action authority.Action, epoch, raftEpoch uint32, all []*leases.Lease) {
	s := n.sim

	byShard := make([][]*leases.Lease, s.params.Shards.Count)
	for _, lease := range all {
		shard := s.shardOf(lease.Name)
		byShard[shard] = append(byShard[shard], lease)
	}

	remaining := len(byShard)
	var failure error
	installed := func(_ []*leases.Lease, err error) {
		failure = errors.Join(failure, err)
		remaining--
		if remaining == 0 {
			n.after(0, func() { n.done(action, failure) })
		}
	}

	for shard, held := range byShard {
		install := fallback.NewInstall(uint32(shard), s.params.Shards, s.rules, n.writeNonce, epoch, raftEpoch, held)
		n.rewrite(shard, install, installed)
	}
}
