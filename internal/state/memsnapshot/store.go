// Package memsnapshot stores Raft snapshots in memory. Unlike raft.InmemSnapshotStore, it publishes
// a snapshot only when it is complete. A survey needs this, because it reads snapshots while Raft
// runs, and just after the loss of a leader that may have been sending one.
package memsnapshot

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"sync"

	"github.com/hashicorp/raft"
)

// retained is 2 because a local snapshot can finish while Raft installs another one.
const retained = 2

// Store implements raft.SnapshotStore. The zero value is empty. It is safe for concurrent use.
type Store struct {
	mu       sync.Mutex  // guards complete
	complete []*snapshot // highest index first
}

type snapshot struct {
	raft.SnapshotSink
	store   *Store
	content *raft.InmemSnapshotStore // holds only this snapshot
	meta    *raft.SnapshotMeta
	ended   sync.Once
}

// Create starts a snapshot, which becomes visible when it is closed.
func (s *Store) Create(
	v raft.SnapshotVersion, index, term uint64, config raft.Configuration, configIndex uint64, t raft.Transport,
) (raft.SnapshotSink, error) {
	content := raft.NewInmemSnapshotStore()
	sink, err := content.Create(v, index, term, config, configIndex, t)
	if err != nil {
		return nil, err
	}
	meta, _, err := content.Open(sink.ID())
	return &snapshot{SnapshotSink: sink, store: s, content: content, meta: meta}, err
}

// List returns the complete snapshots, highest index first.
func (s *Store) List() (metas []*raft.SnapshotMeta, _ error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.complete {
		metas = append(metas, c.meta)
	}
	return metas, nil
}

// Open returns a complete snapshot.
func (s *Store) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.complete {
		if c.ID() == id {
			return c.content.Open(id)
		}
	}
	return nil, nil, fmt.Errorf("snapshot %s does not exist", id)
}

func (c *snapshot) Cancel() error {
	c.ended.Do(func() {})
	return nil
}

func (c *snapshot) Close() error {
	c.ended.Do(func() {
		s := c.store
		s.mu.Lock()
		defer s.mu.Unlock()
		s.complete = append([]*snapshot{c}, s.complete[:min(len(s.complete), retained-1)]...)
		slices.SortStableFunc(s.complete, func(a, b *snapshot) int { return cmp.Compare(b.meta.Index, a.meta.Index) })
	})
	return nil
}
