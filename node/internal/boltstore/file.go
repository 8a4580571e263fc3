package boltstore

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"runtime/debug"
	"time"

	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"go.etcd.io/bbolt"
	bolterrors "go.etcd.io/bbolt/errors"
)

var (
	// ErrLocked means that another process has the log open.
	ErrLocked = errors.New("log is in use")
	// ErrCorrupt means that the log file is damaged.
	ErrCorrupt = errors.New("log is corrupt")
)

const lockTimeout = time.Second

// openFile opens or creates a log file.
func openFile(path string) (*raftboltdb.BoltStore, error) {
	err := check(path)
	var store *raftboltdb.BoltStore
	if err == nil {
		store, err = raftboltdb.New(raftboltdb.Options{
			Path: path,
			BoltOptions: &bbolt.Options{
				Timeout:        lockTimeout,
				NoFreelistSync: true, // otherwise each commit rewrites a list that never shrinks
				FreelistType:   bbolt.FreelistMapType,
			},
			MsgpackUseNewTimeFormat: true,
		})
	}
	switch {
	case err == nil:
		return store, nil
	case errors.Is(err, bolterrors.ErrTimeout):
		return nil, fmt.Errorf("%w: %s: stop the other process first", ErrLocked, path)
	case errors.As(err, new(*fs.PathError)):
		return nil, fmt.Errorf("open the log: %w", err)
	default:
		return nil, fmt.Errorf("%w: %s: %w; if files were moved, put them back (never restore an older copy); otherwise move the data directory away and restart to join as a new member", ErrCorrupt, path, err)
	}
}

// check reads the whole file before it is opened for writing. bbolt would otherwise find a corrupt
// page in its own goroutine, where the panic cannot be recovered.
func check(path string) (err error) {
	info, err := os.Stat(path)
	if errors.Is(err, fs.ErrNotExist) || err == nil && info.Size() == 0 {
		return nil
	}
	if err != nil {
		return err
	}
	// Reading the memory map of a truncated file faults.
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("%v", p)
		}
	}()
	db, err := bbolt.Open(path, 0o600, &bbolt.Options{ReadOnly: true, Timeout: lockTimeout})
	if err != nil {
		return err
	}
	defer db.Close()
	return db.View(func(tx *bbolt.Tx) error {
		if tx.Size() > info.Size() {
			return fmt.Errorf("truncated to %d of %d bytes", info.Size(), tx.Size())
		}
		return tx.ForEach(func(_ []byte, b *bbolt.Bucket) error {
			return b.ForEach(func(_, _ []byte) error { return nil })
		})
	})
}
