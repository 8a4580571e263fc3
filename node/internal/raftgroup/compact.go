package raftgroup

import (
	"sync/atomic"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/node/internal/await"
)

// Raft limits its log by entry count, but one entry can hold thousands of ops. The group therefore
// also takes a snapshot after each segment of the log, and keeps the latest segments so that a slow
// follower can catch up without a snapshot.
const (
	// minSegmentBytes is the size of a segment unless the snapshot is larger. Then the segment has
	// that size, so that writing snapshots never costs more than writing the log.
	minSegmentBytes  = 8 << 20
	retainedSegments = 2
	entryOverhead    = 128 // approximate bytes per stored entry, besides its data
)

// segmenter detects the ends of segments. It is safe for concurrent use.
type segmenter struct {
	size, written atomic.Int64  // of the current segment, in bytes
	end           atomic.Uint64 // index of the entry that ended the latest segment
	full          chan struct{} // capacity 1
}

func newSegmenter() *segmenter {
	s := &segmenter{full: make(chan struct{}, 1)}
	s.size.Store(minSegmentBytes)
	return s
}

func (s *segmenter) add(entry *raft.Log) {
	if s.written.Add(int64(len(entry.Data))+entryOverhead) < s.size.Load() {
		return
	}
	s.written.Store(0)
	s.end.Store(entry.Index)
	await.Signal(s.full)
}

// compactLoop takes a snapshot at the end of each segment. If that fails, Raft logs the error and
// the log stays longer until the next one. Close waits for the loop, so it must not call the stores.
func (g *Group) compactLoop() {
	var ends [retainedSegments]uint64 // last indexes of the previous segments, oldest first
	normal := g.Raft.ReloadableConfig()
	for {
		select {
		case <-g.segments.full:
		case <-g.ctx.Done():
			return
		}
		// Raft counts an entry only after the store has it.
		last := max(g.Raft.LastIndex(), g.segments.end.Load())
		shorter := normal
		shorter.TrailingLogs = min(normal.TrailingLogs, last-min(ends[0], last))
		copy(ends[:], ends[1:])
		ends[retainedSegments-1] = last
		// ReloadConfig only validates the timeouts, which are unchanged.
		_ = g.Raft.ReloadConfig(shorter)
		_ = await.Future(g.ctx, g.Raft.Snapshot())
		_ = g.Raft.ReloadConfig(normal)
	}
}
