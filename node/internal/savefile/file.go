// Package savefile keeps checkpoints in one file of a node's data folder.
package savefile

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime/debug"
	"time"

	"go.etcd.io/bbolt"
	bolterrors "go.etcd.io/bbolt/errors"

	"github.com/coordd/coordd/internal/checkpointsync"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// Name is the file's, within a data folder.
const Name = "checkpoints.db"

var (
	// ErrLocked: another process has the file open.
	ErrLocked = errors.New("checkpoints are in use")
	// ErrCorrupt: the file is damaged.
	ErrCorrupt = errors.New("checkpoints are damaged")
	// ErrVersion: a newer release has written the file.
	ErrVersion = errors.New("checkpoints are of a newer release")
)

// patience is how long to wait for a file that another process has open.
const patience = time.Second

// Record is a key with its whole state; the zero State: there is nothing of it.
type Record struct {
	Key   checkpoints.Key
	State checkpoints.State
}

// Content is what a file holds.
type Content struct {
	Owner   string // the server id that has written it last; empty: none yet
	Records []Record
}

// The file has two buckets: the checkpoints by their keys, and what is known of all of them.
var (
	saved    = []byte("checkpoints")
	about    = []byte("about")
	ownerKey = []byte("owner")
)

// File is open for writing. It is safe for concurrent use; writes go one after the other.
type File struct{ db *bbolt.DB }

// Open reads the file of a data folder, which must exist, and makes it if it is missing. The
// content shares nothing with the file. Errors: ErrLocked, ErrCorrupt, ErrVersion, those of
// the file system.
func Open(dir string) (*File, Content, error) {
	path := filepath.Join(dir, Name)
	content, err := read(path)
	var db *bbolt.DB
	if err == nil {
		db, err = bbolt.Open(path, 0o600, &bbolt.Options{
			Timeout:        patience,
			NoFreelistSync: true, // as of the log: else each commit rewrites a list that never shrinks
			FreelistType:   bbolt.FreelistMapType,
		})
	}
	switch {
	case err == nil:
		if err := syncDir(dir); err != nil { // the file may be new
			return nil, Content{}, errors.Join(fmt.Errorf("open the checkpoints: %w", err), db.Close())
		}
		return &File{db}, content, nil
	case errors.Is(err, bolterrors.ErrTimeout):
		return nil, Content{}, fmt.Errorf("%w: %s: another process has it open: stop that one first", ErrLocked, path)
	case errors.Is(err, ErrVersion):
		return nil, Content{}, fmt.Errorf("%s: %w", path, err)
	case errors.As(err, new(*fs.PathError)):
		return nil, Content{}, fmt.Errorf("open the checkpoints: %w", err)
	}
	return nil, Content{}, fmt.Errorf("%w: %s: %w: bring the file back if it was moved (never an older copy of it), or move it away and start the node again: it then takes what the other members have", ErrCorrupt, path, err)
}

// read reads the whole file before bbolt opens it for writing: bbolt then looks at every page
// in a goroutine of its own, and where it finds one damaged it panics there, out of
// anybody's reach.
func read(path string) (content Content, err error) {
	info, err := os.Stat(path)
	if errors.Is(err, fs.ErrNotExist) || err == nil && info.Size() == 0 {
		return Content{}, nil
	}
	if err != nil {
		return Content{}, err
	}
	// Behind the end of a file the memory map faults.
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if p := recover(); p != nil {
			content, err = Content{}, fmt.Errorf("%v", p)
		}
	}()
	db, err := bbolt.Open(path, 0o600, &bbolt.Options{ReadOnly: true, Timeout: patience})
	if err != nil {
		return Content{}, err
	}
	defer db.Close()
	err = db.View(func(tx *bbolt.Tx) error {
		if tx.Size() > info.Size() {
			return fmt.Errorf("it ends after %d of %d bytes", info.Size(), tx.Size())
		}
		return content.read(tx)
	})
	return content, err
}

func (c *Content) read(tx *bbolt.Tx) error {
	if known := tx.Bucket(about); known != nil {
		c.Owner = string(known.Get(ownerKey))
	}
	all := tx.Bucket(saved)
	if all == nil {
		return nil // nothing was written yet
	}
	return all.ForEach(func(key, value []byte) error {
		r, err := decode(key, value)
		c.Records = append(c.Records, r)
		return err
	})
}

// Write writes records, and, unless it is empty, the server id of the node that all records
// are of, so that they are on the disk when it returns. After an error or a crash all of
// it is there, or nothing.
func (f *File) Write(owner string, records []Record) error {
	return f.db.Update(func(tx *bbolt.Tx) error {
		all, err := tx.CreateBucketIfNotExists(saved)
		if err != nil {
			return err
		}
		for _, r := range records {
			key := checkpointsync.AppendKey(nil, r.Key)
			if r.State.IsZero() {
				err = all.Delete(key)
			} else {
				err = all.Put(key, encode(key, r.State))
			}
			if err != nil {
				return fmt.Errorf("checkpoint %q of lease %q: %w", r.Key.Name, r.Key.Lease, err)
			}
		}
		if owner == "" {
			return nil
		}
		known, err := tx.CreateBucketIfNotExists(about)
		if err != nil {
			return err
		}
		return known.Put(ownerKey, []byte(owner))
	})
}

// Close gives the file back. It hangs as long as a write does.
func (f *File) Close() error { return f.db.Close() }

// Remove deletes the file of a data folder, which must not be open.
func Remove(dir string) error {
	if err := os.Remove(filepath.Join(dir, Name)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("remove the checkpoints: %w", err)
	}
	return nil
}

// syncDir makes that a file in dir is there durable.
func syncDir(dir string) error {
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}
