// Package savefile stores checkpoints in a file in the node's data directory.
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
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// Name is the file's name in the data directory.
const Name = "checkpoints.db"

var (
	// ErrLocked means that another process has the file open.
	ErrLocked = errors.New("checkpoint file is in use")
	// ErrCorrupt means that the file is damaged.
	ErrCorrupt = errors.New("checkpoint file is corrupt")
	// ErrVersion means that a newer release wrote the file.
	ErrVersion = errors.New("checkpoint file is from a newer release")
)

const lockTimeout = time.Second

// Record is a key and its full state. The zero State means that the key is absent.
type Record struct {
	Key   checkpoints.Key
	State checkpoints.State
}

// Content is the data in a file.
type Content struct {
	Owner   string // server ID of the last writer, if any
	Records []Record
}

// The file has one bucket for checkpoints and one for metadata.
var (
	checkpointsBucket = []byte("checkpoints")
	metaBucket        = []byte("about")
	ownerKey          = []byte("owner")
)

// File is an open checkpoint file. It is safe for concurrent use; writes are serialized.
type File struct{ db *bbolt.DB }

// Open opens or creates the file in an existing directory and returns a copy of its content. It
// returns ErrLocked, ErrCorrupt, ErrVersion or a file system error.
func Open(dir string) (*File, Content, error) {
	path := filepath.Join(dir, Name)
	content, err := read(path)
	var db *bbolt.DB
	if err == nil {
		db, err = bbolt.Open(path, 0o600, &bbolt.Options{
			Timeout:        lockTimeout,
			NoFreelistSync: true, // otherwise each commit rewrites a list that never shrinks
			FreelistType:   bbolt.FreelistMapType,
		})
	}
	switch {
	case err == nil:
		if err := identity.SyncDir(dir); err != nil { // the file may be new
			return nil, Content{}, errors.Join(fmt.Errorf("open the checkpoints: %w", err), db.Close())
		}
		return &File{db}, content, nil
	case errors.Is(err, bolterrors.ErrTimeout):
		return nil, Content{}, fmt.Errorf("%w: %s: stop the other process first", ErrLocked, path)
	case errors.Is(err, ErrVersion):
		return nil, Content{}, fmt.Errorf("%s: %w", path, err)
	case errors.As(err, new(*fs.PathError)):
		return nil, Content{}, fmt.Errorf("open the checkpoints: %w", err)
	}
	return nil, Content{}, fmt.Errorf("%w: %s: %w; if the file was moved, put it back (never restore an older copy); otherwise move it away and restart to sync from the other members", ErrCorrupt, path, err)
}

// read reads the whole file before it is opened for writing. bbolt would otherwise find a corrupt
// page in its own goroutine, where the panic cannot be recovered.
func read(path string) (content Content, err error) {
	info, err := os.Stat(path)
	if errors.Is(err, fs.ErrNotExist) || err == nil && info.Size() == 0 {
		return Content{}, nil
	}
	if err != nil {
		return Content{}, err
	}
	// Reading the memory map of a truncated file faults.
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if p := recover(); p != nil {
			content, err = Content{}, fmt.Errorf("%v", p)
		}
	}()
	db, err := bbolt.Open(path, 0o600, &bbolt.Options{ReadOnly: true, Timeout: lockTimeout})
	if err != nil {
		return Content{}, err
	}
	defer db.Close()
	err = db.View(func(tx *bbolt.Tx) error {
		if tx.Size() > info.Size() {
			return fmt.Errorf("truncated to %d of %d bytes", info.Size(), tx.Size())
		}
		return content.read(tx)
	})
	return content, err
}

func (c *Content) read(tx *bbolt.Tx) error {
	if meta := tx.Bucket(metaBucket); meta != nil {
		c.Owner = string(meta.Get(ownerKey))
	}
	all := tx.Bucket(checkpointsBucket)
	if all == nil {
		return nil // nothing was written yet
	}
	return all.ForEach(func(key, value []byte) error {
		r, err := decode(key, value)
		c.Records = append(c.Records, r)
		return err
	})
}

// Write stores the records atomically and durably. It also sets the owner, unless owner is empty.
func (f *File) Write(owner string, records []Record) error {
	return f.db.Update(func(tx *bbolt.Tx) error {
		all, err := tx.CreateBucketIfNotExists(checkpointsBucket)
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
		meta, err := tx.CreateBucketIfNotExists(metaBucket)
		if err != nil {
			return err
		}
		return meta.Put(ownerKey, []byte(owner))
	})
}

// Close closes the file. It blocks while a write is in progress.
func (f *File) Close() error { return f.db.Close() }

// Remove deletes the file in dir. The file must be closed.
func Remove(dir string) error {
	if err := os.Remove(filepath.Join(dir, Name)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("remove the checkpoints: %w", err)
	}
	return nil
}
