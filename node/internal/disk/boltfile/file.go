// Package boltfile is a key-value file that detects damage. bbolt makes writes atomic, but has no
// checksums for its data and trusts its page structure.
//
// A file has one bucket, whose name is the format followed by a random file ID. Each value ends with
// a CRC-32C of its key and content. The bucket's sequence number is the sum of all these checksums
// and the transaction ID, which reveals missing and stale records.
//
// Create, Keys and Guard also support a file whose records another library keeps in its own buckets.
package boltfile

import (
	"bytes"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"os"
	"path/filepath"
	"runtime/debug"
	"time"

	"go.etcd.io/bbolt"
	bolterrors "go.etcd.io/bbolt/errors"

	"github.com/coordd/coordd/internal/identity"
)

var (
	// ErrLocked means that another process has the file open.
	ErrLocked = errors.New("file is in use")
	// ErrCorrupt means that a file is damaged, missing or was replaced.
	ErrCorrupt = errors.New("corrupt data")
)

// Corrupt returns an error that matches ErrCorrupt and names the file and the remedy.
func Corrupt(path string, cause error) error {
	return fmt.Errorf("%w: %s: %w; %s", ErrCorrupt, path, cause, identity.Remedy)
}

const format = "coordd/1/"

// FirstCommit is the transaction ID of a new file.
const FirstCommit = 2

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Options returns the options with which a file must be opened.
func Options() *bbolt.Options {
	return &bbolt.Options{
		Timeout:        time.Second,
		NoFreelistSync: true, // otherwise each commit rewrites a list that never shrinks
		FreelistType:   bbolt.FreelistMapType,
	}
}

// File is an open file. It is safe for concurrent use; writes are serialized.
type File struct {
	db     *bbolt.DB
	path   string
	bucket []byte
}

// Open verifies and opens a file, or durably creates it. It returns ErrLocked, ErrCorrupt or a file
// system error, and never changes a damaged file.
func Open(path string) (*File, error) {
	if err := Create(path); err != nil {
		return nil, err
	}
	version, err := verify(path)
	if err != nil {
		return nil, err
	}
	db, err := bbolt.Open(path, 0o600, Options())
	if err != nil {
		return nil, OpenError(path, err)
	}
	return &File{db, path, []byte(format + version.ID)}, nil
}

// OpenError adds the path to an error from bbolt.Open, if any, and turns a timeout into ErrLocked.
func OpenError(path string, err error) error {
	if errors.Is(err, bolterrors.ErrTimeout) {
		return fmt.Errorf("%w: %s: stop the other process first", ErrLocked, path)
	} else if err != nil {
		return fmt.Errorf("open %s: %w", path, err)
	}
	return nil
}

// Create durably creates a file unless it exists. It renames a complete file into place, so that a
// crash never leaves one that looks damaged.
func Create(path string) error {
	if _, err := os.Stat(path); !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	temp := path + ".new"
	if err := os.RemoveAll(temp); err != nil {
		return err
	}

	db, err := bbolt.Open(temp, 0o600, Options())
	if err != nil {
		return err
	}

	err = db.Update(func(tx *bbolt.Tx) error {
		b, err := tx.CreateBucket([]byte(format + rand.Text()))
		if err != nil {
			return err
		}
		return b.SetSequence(uint64(tx.ID()))
	})
	if err := errors.Join(err, db.Close()); err != nil {
		return err
	}
	return errors.Join(os.Rename(temp, path), identity.SyncDir(filepath.Dir(path)))
}

// Close closes the file. It blocks while a write is in progress.
func (f *File) Close() error { return f.db.Close() }

// View runs a read-only transaction. It returns ErrCorrupt if do reads a damaged record.
func (f *File) View(do func(*Tx) error) error { return f.run(f.db.View, do) }

// Update is like View, but commits do's changes atomically and durably unless it returns an error.
func (f *File) Update(do func(*Tx) error) error {
	return f.run(f.db.Update, func(tx *Tx) error {
		tx.sum = tx.bucket.Sequence() + 1 // for the next transaction ID
		if err := do(tx); err != nil {
			return err
		}
		return tx.bucket.SetSequence(tx.sum)
	})
}

func (f *File) run(transact func(func(*bbolt.Tx) error) error, do func(*Tx) error) error {
	return Guard(f.path, func() error {
		return transact(func(tx *bbolt.Tx) error { return do(&Tx{bucket: tx.Bucket(f.bucket)}) })
	})
}

// Guard calls do, which uses the file through bbolt, and returns ErrCorrupt if it panics.
func Guard(path string, do func() error) (err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true)) // a truncated memory map faults
	defer catch(path, &err)
	return do()
}

// catch turns a panic into ErrCorrupt. Like bbolt, this package reports damage internally by panic.
func catch(path string, err *error) {
	if p := recover(); p != nil {
		*err = Corrupt(path, fmt.Errorf("%v", p))
	}
}

// Tx is a transaction. The slices that it returns are valid until it ends.
type Tx struct {
	bucket *bbolt.Bucket
	sum    uint64
}

// Get returns the value of key, or nil.
func (tx *Tx) Get(key []byte) []byte {
	if found, value := tx.Seek(key); bytes.Equal(found, key) {
		return value
	}
	return nil
}

// Seek returns the first record whose key is at least from, or a nil key.
func (tx *Tx) Seek(from []byte) (key, value []byte) { return verified(tx.bucket.Cursor().Seek(from)) }

// Put stores a record.
func (tx *Tx) Put(key, value []byte) error {
	sum := checksum(key, value)
	tx.sum += uint64(sum) - storedChecksum(tx.bucket.Get(key))
	return tx.bucket.Put(key, binary.BigEndian.AppendUint32(bytes.Clone(value), sum))
}

// Delete removes a record if it exists.
func (tx *Tx) Delete(key []byte) error {
	tx.sum -= storedChecksum(tx.bucket.Get(key))
	return tx.bucket.Delete(key)
}

func checksum(key, value []byte) uint32 {
	return crc32.Update(crc32.Update(uint32(len(key)), castagnoli, key), castagnoli, value)
}

func storedChecksum(stored []byte) uint64 {
	if stored == nil {
		return 0
	}
	return uint64(binary.BigEndian.Uint32(stored[len(stored)-crc32.Size:]))
}

// verified checks and strips a record's checksum.
func verified(key, stored []byte) (_, value []byte) {
	if key == nil {
		return nil, nil
	}
	n := len(stored) - crc32.Size
	require(n >= 0 && storedChecksum(stored) == uint64(checksum(key, stored[:n])), "checksum mismatch in a record")
	return key, stored[:n]
}
