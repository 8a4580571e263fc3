package boltstore

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/node/internal/disk/boltfile"
)

// retain is the number of snapshots kept on disk.
const retain = 2

var snapshotsKey = []byte("Snapshots")

// snapshotStore implements raft.SnapshotStore with one file per snapshot. The metadata is in the log
// file, so a missing snapshot is an error. Raft's own store would silently use an older one.
type snapshotStore struct {
	dir string
	log *logStore

	mu   sync.Mutex // guards kept and the files in dir
	kept []snapshot // newest first
}

type snapshot struct {
	raft.SnapshotMeta
	CRC uint32
}

// openSnapshots verifies the snapshots that the log lists.
func openSnapshots(dir string, log *logStore) (*snapshotStore, error) {
	s := &snapshotStore{dir: dir, log: log}
	list, err := log.Get(snapshotsKey)
	if errors.Is(err, raftboltdb.ErrKeyNotFound) {
		return s, errors.Join(os.MkdirAll(dir, 0o700), identity.SyncDir(filepath.Dir(dir)))
	} else if err == nil {
		err = json.Unmarshal(list, &s.kept)
	}
	for i := 0; i < len(s.kept) && err == nil; i++ {
		_, _, err = s.Open(s.kept[i].ID)
	}
	return s, err
}

func (s *snapshotStore) List() (list []*raft.SnapshotMeta, _ error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, k := range s.kept {
		list = append(list, &k.SnapshotMeta)
	}
	return list, nil
}

func (s *snapshotStore) index(id string) int {
	return slices.IndexFunc(s.kept, func(k snapshot) bool { return k.ID == id })
}

func (s *snapshotStore) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	i := s.index(id)
	path := filepath.Join(s.dir, id)
	if i < 0 {
		return nil, nil, fmt.Errorf("snapshot %s was replaced by a newer one", id)
	}

	content, err := os.ReadFile(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, nil, boltfile.Corrupt(path, errors.New("the file is missing"))
	case err != nil:
		return nil, nil, err
	case int64(len(content)) != s.kept[i].Size || crc32.ChecksumIEEE(content) != s.kept[i].CRC:
		return nil, nil, boltfile.Corrupt(path, errors.New("checksum mismatch"))
	}
	return new(s.kept[i].SnapshotMeta), io.NopCloser(bytes.NewReader(content)), nil
}

func (s *snapshotStore) Create(
	version raft.SnapshotVersion, index, term uint64, members raft.Configuration, membersIndex uint64, _ raft.Transport,
) (raft.SnapshotSink, error) {
	return &snapshotSink{store: s, meta: raft.SnapshotMeta{
		Version: version, ID: fmt.Sprintf("%d-%d-%.8s", term, index, rand.Text()), Index: index, Term: term,
		Configuration: members, ConfigurationIndex: membersIndex,
	}}, nil
}

// add writes a snapshot, lists it, and then removes all unlisted files, including those of a crash.
func (s *snapshotStore) add(meta raft.SnapshotMeta, content []byte) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	meta.Size = int64(len(content))
	kept := append([]snapshot{{meta, crc32.ChecksumIEEE(content)}}, s.kept[:min(len(s.kept), retain-1)]...)
	slices.SortStableFunc(kept, func(a, b snapshot) int { return cmp.Compare(b.Index, a.Index) })
	list, err := json.Marshal(kept)
	if err := errors.Join(err, identity.WriteFile(s.dir, meta.ID, content)); err != nil {
		return err
	}
	if err := s.log.Set(snapshotsKey, list); err != nil {
		return err
	}

	s.kept = kept
	files, _ := os.ReadDir(s.dir) // the next snapshot retries a failed cleanup
	for _, f := range files {
		if s.index(f.Name()) < 0 {
			_ = os.Remove(filepath.Join(s.dir, f.Name()))
		}
	}
	return nil
}

// snapshotSink buffers a snapshot, which is smaller than the lease table in memory.
type snapshotSink struct {
	bytes.Buffer
	store *snapshotStore
	meta  raft.SnapshotMeta
	done  bool
}

func (s *snapshotSink) ID() string    { return s.meta.ID }
func (s *snapshotSink) Cancel() error { s.done = true; return nil }

func (s *snapshotSink) Close() error {
	if s.done { // both the FSM and Raft close the sink
		return nil
	}
	s.done = true
	return s.store.add(s.meta, s.Bytes())
}
