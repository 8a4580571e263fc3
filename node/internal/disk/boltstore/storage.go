// Package boltstore stores Raft's log, term, vote and snapshots on disk or in memory. It is the
// only importer of raft-boltdb, to which it adds checksums.
package boltstore

import (
	"errors"
	"os"
	"path/filepath"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/state/memsnapshot"
)

// Storage holds Raft's stores. Wrap Logs and Stable in the stall watchdog before adding a
// raft.LogCache, which hides the optional interfaces below it.
type Storage struct {
	Logs      raft.LogStore
	Stable    raft.StableStore
	Snapshots raft.SnapshotStore
	// InMemory means that the stores do no I/O, so they need neither the watchdog nor a cache.
	InMemory bool
	// Close releases the stores after Raft has shut down. It blocks while a write is in progress.
	Close func() error
}

// Open verifies and opens the stores in an existing directory, or durably creates them. It returns
// the errors of boltfile.Open.
func Open(dir string) (Storage, error) {
	log, err := openLog(filepath.Join(dir, identity.LogFile))
	if err != nil {
		return Storage{}, err
	}
	snapshots, err := openSnapshots(filepath.Join(dir, identity.SnapshotsDir), log)
	if err != nil {
		return Storage{}, errors.Join(err, log.store.Close())
	}
	return Storage{Logs: log, Stable: log, Snapshots: snapshots, Close: log.store.Close}, nil
}

// Memory returns in-memory storage. It loses the term and vote on exit, so the node must not
// restart with the same server ID.
func Memory() Storage {
	store := raft.NewInmemStore()
	return Storage{
		Logs: store, Stable: store, Snapshots: new(memsnapshot.Store), InMemory: true,
		Close: func() error { return nil },
	}
}

// Reset durably replaces the closed storage in dir with an empty one. After an error or a crash,
// old data may remain and Reset must be called again. It returns the same errors as Open.
func Reset(dir string) error {
	err := errors.Join(os.RemoveAll(filepath.Join(dir, identity.SnapshotsDir)),
		os.RemoveAll(filepath.Join(dir, identity.LogFile)))
	if err != nil {
		return err
	}
	empty, err := Open(dir)
	if err != nil {
		return err
	}
	return empty.Close()
}
