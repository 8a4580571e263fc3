package raftgroup

import (
	"fmt"
	"slices"
	"sync"

	"github.com/hashicorp/raft"
)

// Configuration is a Raft configuration and its position in the log.
type Configuration struct {
	Servers []raft.Server // shared; do not modify
	// Index is the log index of the configuration. It identifies a committed configuration, even
	// if a later one has the same servers.
	Index uint64
	// Committed reports whether this node knows that the configuration is committed. After a
	// restart it can be false until there is a leader.
	Committed bool
	// Stable reports whether a later entry is committed too. Only then does a majority of these
	// voters store the log, because a sole voter commits the addition of a second one alone.
	Stable bool
}

// Configuration returns the latest configuration in this node's log. A change appears here before
// Raft acts on it. The call does no I/O and does not wait for Raft.
func (g *Group) Configuration() Configuration {
	commit := g.Raft.CommitIndex() // first, so that no later configuration can have committed it
	latest, _ := g.configs.get(g.Raft.CommitIndex)
	latest.Stable = latest.Index < commit
	return latest
}

// Committed returns the latest configuration that this node knows to be committed, or nil.
func (g *Group) Committed() []raft.Server {
	_, committed := g.configs.get(g.Raft.CommitIndex)
	return committed.Servers
}

// Stores returns Raft's log and snapshots, for reading only. The log has every entry that this node
// has committed or acknowledged, but lacks those that a leader is still writing (N10).
func (g *Group) Stores() (raft.LogStore, raft.SnapshotStore) {
	return g.cfg.Storage.Logs, g.cfg.Storage.Snapshots
}

// Deletions returns how often Raft has truncated or compacted its log since Start.
func (g *Group) Deletions() uint64 {
	g.configs.mu.Lock()
	defer g.configs.mu.Unlock()
	return g.configs.deletions
}

// configurations tracks the configurations that Raft stores. Raft does not report their indexes:
// GetConfiguration().Index() is always 0 in hashicorp/raft 1.8.0.
type configurations struct {
	mu        sync.Mutex      // guards the fields below; never held during I/O
	snapshot  Configuration   // from the latest snapshot
	logged    []Configuration // log entries after that snapshot, oldest first
	deletions uint64          // completed calls of DeleteRange
}

// get reads the commit index under the lock, so that it is never applied to a truncated entry.
func (c *configurations) get(commitIndex func() uint64) (latest, committed Configuration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	n := len(c.logged)
	if n == 0 {
		return c.snapshot, c.snapshot
	}

	latest = c.logged[n-1]
	latest.Committed = latest.Index <= commitIndex()
	switch {
	case latest.Committed:
		return latest, latest
	case n > 1: // a leader appends a change only after the previous one is committed
		return latest, c.logged[n-2]
	}
	return latest, c.snapshot
}

// load reads the stored configurations. Call it before Raft starts.
func (c *configurations) load(logs raft.LogStore, snapshots raft.SnapshotStore) error {
	metas, err := snapshots.List()
	if err != nil {
		return err
	}

	var covered uint64
	if len(metas) > 0 {
		covered = metas[0].Index
		c.compact(covered, metas[0].Configuration, metas[0].ConfigurationIndex)
	}

	last, err := logs.LastIndex()
	for i := covered + 1; err == nil && i <= last; i++ {
		var entry raft.Log
		if err := logs.GetLog(i, &entry); err != nil {
			return fmt.Errorf("read log entry %d: %w", i, err)
		}
		c.add(&entry)
	}
	return err
}

func (c *configurations) add(entry *raft.Log) {
	if entry.Type != raft.LogConfiguration {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if entry.Index > c.snapshot.Index {
		c.logged = append(c.logged,
			Configuration{Servers: raft.DecodeConfiguration(entry.Data).Servers, Index: entry.Index})
	}
}

// compact records a snapshot that covers the log through index covered.
func (c *configurations) compact(covered uint64, config raft.Configuration, index uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if index >= c.snapshot.Index { // a local snapshot can finish after a newer one was installed
		c.snapshot = Configuration{Servers: config.Servers, Index: index, Committed: true}
	}
	c.deleteLocked(0, covered)
}

func (c *configurations) deleteLocked(first, last uint64) {
	c.logged = slices.DeleteFunc(c.logged, func(e Configuration) bool { return first <= e.Index && e.Index <= last })
}

// trackedLog reports log changes to configs and segments.
type trackedLog struct {
	raft.LogStore
	configs  *configurations
	segments *segmenter
}

func (l trackedLog) IsMonotonic() bool {
	m, ok := l.LogStore.(raft.MonotonicLogStore)
	return ok && m.IsMonotonic()
}

func (l trackedLog) StoreLog(entry *raft.Log) error { return l.StoreLogs([]*raft.Log{entry}) }

// StoreLogs stores copies. On the leader, an entry is a field of its future, so a store or cache
// that kept the pointer would also keep the results of all its ops.
func (l trackedLog) StoreLogs(entries []*raft.Log) error {
	copies := make([]*raft.Log, len(entries))
	for i, e := range entries {
		copies[i] = new(*e)
	}
	if err := l.LogStore.StoreLogs(copies); err != nil {
		return err
	}
	for _, e := range entries {
		l.configs.add(e)
		l.segments.add(e)
	}
	return nil
}

func (l trackedLog) DeleteRange(first, last uint64) error {
	if err := l.LogStore.DeleteRange(first, last); err != nil {
		return err
	}
	l.configs.mu.Lock()
	defer l.configs.mu.Unlock()
	l.configs.deleteLocked(first, last)
	l.configs.deletions++
	return nil
}

// trackedSnapshots reports completed snapshots to configs and segments.
type trackedSnapshots struct {
	raft.SnapshotStore
	configs  *configurations
	segments *segmenter
}

func (s trackedSnapshots) Create(
	v raft.SnapshotVersion, index, term uint64, config raft.Configuration, configIndex uint64, t raft.Transport,
) (raft.SnapshotSink, error) {
	sink, err := s.SnapshotStore.Create(v, index, term, config, configIndex, t)
	if err != nil {
		return nil, err
	}
	return &trackedSink{SnapshotSink: sink, stored: func(size int64) {
		s.configs.compact(index, config, configIndex)
		s.segments.size.Store(max(minSegmentBytes, size))
	}}, nil
}

type trackedSink struct {
	raft.SnapshotSink
	size   int64
	stored func(size int64)
}

func (s *trackedSink) Write(p []byte) (int, error) {
	n, err := s.SnapshotSink.Write(p)
	s.size += int64(n)
	return n, err
}

func (s *trackedSink) Close() error {
	err := s.SnapshotSink.Close()
	if err == nil {
		s.stored(s.size)
	}
	return err
}
