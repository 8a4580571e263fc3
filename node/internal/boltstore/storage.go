// Package boltstore stores Raft's log, term, vote and snapshots on disk or in memory. It is the
// only importer of raft-boltdb.
package boltstore

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/identity"
)

// Storage holds Raft's stores. Wrap Logs and Stable in the stall watchdog before adding a
// raft.LogCache, which hides the optional interfaces below it.
type Storage struct {
	Logs      raft.LogStore
	Stable    raft.StableStore
	Snapshots raft.SnapshotStore
	// Close releases the stores after Raft has shut down. It blocks while a write is in progress.
	Close func() error
}

// retain is the number of snapshots kept on disk.
const retain = 2

// Open opens or durably creates the stores in an existing directory. log receives snapshot
// messages. It returns ErrLocked, ErrCorrupt or a file system error.
func Open(dir string, log hclog.Logger) (Storage, error) {
	store, err := openFile(filepath.Join(dir, identity.LogFile))
	if err != nil {
		return Storage{}, err
	}
	snapshots, err := raft.NewFileSnapshotStoreWithLogger(dir, retain, log)
	if err != nil {
		return Storage{}, errors.Join(fmt.Errorf("snapshots in %s: %w", dir, err), store.Close())
	}
	if err := identity.SyncDir(dir); err != nil { // the file may be new, and votes must be durable
		return Storage{}, errors.Join(fmt.Errorf("open the log: %w", err), store.Close())
	}
	return Storage{Logs: store, Stable: store, Snapshots: snapshots, Close: store.Close}, nil
}

// Memory returns in-memory storage. It loses the term and vote on exit, so the node must not
// restart with the same server ID.
func Memory() Storage {
	store := raft.NewInmemStore()
	return Storage{
		Logs: store, Stable: store, Snapshots: raft.NewInmemSnapshotStore(),
		Close: func() error { return nil },
	}
}

// Reset durably replaces the closed storage in dir with an empty one. After an error or a crash,
// old data may remain and Reset must be called again. It returns the same errors as Open.
func Reset(dir string, log hclog.Logger) error {
	err := errors.Join(os.RemoveAll(filepath.Join(dir, identity.SnapshotsDir)), removeFile(filepath.Join(dir, identity.LogFile)))
	if err != nil {
		return err
	}
	empty, err := Open(dir, log)
	if err != nil {
		return err
	}
	return empty.Close()
}

func removeFile(path string) error {
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}
