package nodetest

import (
	"slices"
	"sync"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// logArchive keeps the latest entry written at each index of a node's log, despite compaction.
type logArchive struct {
	mu      sync.Mutex // guards the map; the entries are immutable
	entries map[uint64]*raft.Log
}

func (a *logArchive) add(entries []*raft.Log) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, e := range entries {
		a.entries[e.Index] = new(*e)
	}
}

func (a *logArchive) at(index uint64) *raft.Log {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.entries[index]
}

// log reconstructs node i's full log. Entries that it received as a snapshot come from other nodes,
// using Raft's log matching property.
func (c *Cluster) log(i int) (log []*raft.Log) {
	last, err := c.members[i].disk.store.LastIndex()
	if err != nil {
		c.t.Error(err)
	}

	entry := c.members[i].disk.archive.at(last)
	for at := last; at > 0 && entry != nil; at-- {
		log = append(log, entry)
		var before *raft.Log
		for _, m := range c.members {
			if e := m.disk.archive.at(at); e != nil && e.Term == entry.Term && before == nil {
				before = m.disk.archive.at(at - 1)
			}
		}
		entry = before
	}

	slices.Reverse(log)
	return log
}

// Applied replays node i's log up to revision. It returns the resulting table and all changes.
func (c *Cluster) Applied(i int, revision uint64) (*table.Table, []leases.Change) {
	tbl := table.New(rules.Set{})
	var changes []leases.Change
	for _, l := range c.log(i) {
		if l.Type != raft.LogCommand {
			continue
		}
		entry, err := fsm.DecodeEntry(l.Data)
		if err != nil {
			c.Violationf("entry %d of the log: %w", l.Index, err)
			break
		}
		for _, op := range entry.Ops {
			if entry.Term != l.Term || tbl.Revision() == revision {
				break
			}
			if change, ok := table.ChangeOf(tbl.Apply(op), tbl.Revision()); ok {
				changes = append(changes, change)
			}
		}
	}
	return tbl, changes
}
