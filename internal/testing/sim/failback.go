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

// rewrite runs m to completion.
func (n *node) rewrite(index int, m *fallback.Rewrite, done func([]*leases.Lease, error)) {
	if m.Done() {
		done(m.Result())
		return
	}

	again := func() { n.rewrite(index, m, done) }
	act, at := m.Next(n.clock())
	switch act := act.(type) {
	case fallback.Load:
		n.s.arbiter.load(n, 1+index, func(reg arbiter.Register, err error) {
			m.Loaded(n.clock(), reg, err)
			again()
		})
	case fallback.Swap:
		n.s.arbiter.swap(n, 1+index, act.From, act.Write, func(err error) {
			m.Swapped(n.clock(), err)
			again()
		})
	default:
		if m.Done() {
			done(m.Result())
			return
		}
		n.s.at(n.skew.when(at), &n.process, driver, again)
	}
}

// verify rewrites every shard, and fails at the first error or at the time limit (F0).
func (n *node) verify(a authority.Verify) {
	left := int(n.s.params.Shards.Count)
	end := func(err error) {
		if left >= 0 {
			left = -1
			n.done(a, err)
		}
	}

	n.after(a.Limit, func() { end(errTimeout) })
	for k := range left {
		n.rewrite(k, fallback.NewVerify(uint32(k), func() arbiter.Nonce { return nonce(n.rng) }, a.Epoch),
			func(_ []*leases.Lease, err error) {
				left--
				if left == 0 || err != nil {
					end(err)
				}
			})
	}
}

// importLeases seals every shard and appends the current leases to the log in parts (F2).
func (n *node) importLeases(a authority.Import) {
	shards := n.s.params.Shards
	var all []*leases.Lease
	left := int(shards.Count)
	var failed error
	for k := range left {
		m := fallback.NewSeal(uint32(k), shards, n.s.rules, func() arbiter.Nonce { return nonce(n.rng) }, a.Epoch,
			a.RaftEpoch)
		n.rewrite(k, m, func(found []*leases.Lease, err error) {
			all = append(all, found...)
			left--
			failed = errors.Join(failed, err)
			switch {
			case left > 0:
			case failed != nil:
				n.after(n.s.lease/20, func() { n.done(a, failed) })
			default:
				n.importParts(a, all)
			}
		})
	}
}

// leasesPerPart is small so that imports have several parts.
const leasesPerPart = 2

func (n *node) importParts(a authority.Import, all []*leases.Lease) {
	end := func(res table.Result, err error) {
		if err == nil && res.Outcome != table.Staged && res.Outcome != table.Imported {
			err = errNoWindow
		}
		if err != nil || res.Outcome == table.Imported {
			n.done(a, err)
		}
	}

	var next func(rest []*leases.Lease)
	next = func(rest []*leases.Lease) {
		if len(rest) == 0 {
			n.proposeInternal(&table.Op{Kind: table.KindImport, Epoch: a.Epoch, Count: uint32(len(all))}, end)
			return
		}
		some := rest[:min(leasesPerPart, len(rest))]
		n.proposeInternal(&table.Op{Kind: table.KindImportPart, Epoch: a.Epoch, Leases: some},
			func(res table.Result, err error) {
				if err != nil || res.Outcome != table.Staged {
					n.done(a, errNoWindow)
					return
				}
				next(rest[len(some):])
			})
	}

	next(all)
}

// install copies the table's leases to the shards for a handover (section 8).
func (n *node) install(a authority.Install) {
	v := n.server
	if v == nil {
		n.after(0, func() { n.done(a, errNotLeading) })
		return
	}
	n.installAll(a, a.Epoch, a.RaftEpoch, slices.Collect(v.table.All()))
}

// installAll installs the leases in all shards and then reports the result of a.
func (n *node) installAll(a authority.Action, epoch, raftEpoch uint32, all []*leases.Lease) {
	shards := n.s.params.Shards
	byShard := make([][]*leases.Lease, shards.Count)
	for _, l := range all {
		k := n.s.shardOf(l.Name)
		byShard[k] = append(byShard[k], l)
	}

	left := len(byShard)
	var failed error
	end := func(_ []*leases.Lease, err error) {
		failed = errors.Join(failed, err)
		left--
		if left == 0 {
			n.after(0, func() { n.done(a, failed) })
		}
	}

	for k, held := range byShard {
		n.rewrite(k, fallback.NewInstall(uint32(k), shards, n.s.rules, func() arbiter.Nonce { return nonce(n.rng) },
			epoch, raftEpoch, held), end)
	}
}
