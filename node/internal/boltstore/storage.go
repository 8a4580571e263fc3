// Package boltstore is where a node keeps Raft's log, term, vote and snapshots:
// in its data folder or in memory. It is the only importer of raft-boltdb.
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

// Storage is all that Raft stores. The guard against stalled writes belongs
// over Logs and Stable, and a raft.LogCache over the guarded log: the cache
// hides every optional interface under it.
type Storage struct {
	Logs      raft.LogStore
	Stable    raft.StableStore
	Snapshots raft.SnapshotStore
	// Close gives everything back, after Raft has shut down. It hangs as long as
	// a write to the log does.
	Close func() error
}

// retain is how many snapshots are kept in a data folder.
const retain = 2

// Open opens the storage in a data folder, which must exist, and makes what is
// missing, durably. Messages about snapshots go to log. Errors: ErrLocked, ErrCorrupt,
// those of the file system.
func Open(dir string, log hclog.Logger) (Storage, error) {
	store, err := openFile(filepath.Join(dir, identity.LogFile))
	if err != nil {
		return Storage{}, err
	}
	snapshots, err := raft.NewFileSnapshotStoreWithLogger(dir, retain, log)
	if err != nil {
		return Storage{}, errors.Join(fmt.Errorf("snapshots in %s: %w", dir, err), store.Close())
	}
	if err := identity.SyncDir(dir); err != nil { // the log may be new, and a vote in it is to last
		return Storage{}, errors.Join(fmt.Errorf("open the log: %w", err), store.Close())
	}
	return Storage{Logs: store, Stable: store, Snapshots: snapshots, Close: store.Close}, nil
}

// Memory returns a storage that forgets everything with the process, term and
// vote too: its node must not come back under the same server id.
func Memory() Storage {
	store := raft.NewInmemStore()
	return Storage{
		Logs: store, Stable: store, Snapshots: raft.NewInmemSnapshotStore(),
		Close: func() error { return nil },
	}
}

// Renew replaces the storage in a data folder, which must not be open, by an empty one,
// and returns once that is on the disk. After an error or a crash anything of the old one
// may be left, and it is called again. Messages and errors are as of Open.
func Renew(dir string, log hclog.Logger) error {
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
