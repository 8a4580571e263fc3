package raftgroup

import (
	"errors"
	"io"
	"runtime"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/node/internal/disk/boltfile"
)

// checkedStore stops the node if Raft reads data that was damaged after the storage was opened.
type checkedStore struct {
	raft.LogStore
	raft.SnapshotStore
	fail func(error)
}

func (s checkedStore) GetLog(index uint64, entry *raft.Log) error {
	err := s.LogStore.GetLog(index, entry)
	if errors.Is(err, boltfile.ErrCorrupt) {
		s.fail(err)
		runtime.Goexit() // Raft would panic on the error; see stall.Watchdog
	}
	return err
}

func (s checkedStore) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	meta, content, err := s.SnapshotStore.Open(id)
	if errors.Is(err, boltfile.ErrCorrupt) {
		s.fail(err)
	}
	return meta, content, err
}
