// Package savefile stores checkpoints and topics in a file in the node's data directory.
package savefile

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/state/checkpointsync"
	"github.com/coordd/coordd/internal/state/topicsync"
	"github.com/coordd/coordd/node/internal/disk/boltfile"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// Name is the file's name in the data directory.
const Name = identity.CheckpointsFile

// ErrVersion means that a newer release wrote the file.
var ErrVersion = errors.New("checkpoint file is from a newer release")

// Record is a key and its full state. The zero State means that the key is absent.
type Record struct {
	Key   checkpoints.Key
	State checkpoints.State
}

// Content is the data in a file.
type Content struct {
	Owner     string // server ID of the last writer, if any
	SyncState string // see JoinOwner
	Records   []Record
	Topics    []topicsync.Entry
}

// JoinOwner returns an owner for File.Write that also stores the replica's sync state. The two
// share a record, because both describe the checkpoints and must be written after them.
func JoinOwner(id, syncState string) string {
	if syncState == "" {
		return id
	}
	return id + "\n" + syncState
}

// ownerKey is also the prefix of all topic keys. A checkpoint's key starts with the length of its
// lease name, which is never 0.
var ownerKey = []byte{0}

// File is an open checkpoint file. It is safe for concurrent use; writes are serialized.
type File struct{ db *boltfile.File }

// Open opens or creates the file in an existing directory and returns a copy of its content. It
// returns ErrVersion or the errors of boltfile.Open.
func Open(dir string) (*File, Content, error) {
	path := filepath.Join(dir, Name)
	db, err := boltfile.Open(path)
	if err != nil {
		return nil, Content{}, err
	}
	var content Content
	if err := db.View(content.read); err != nil {
		return nil, Content{}, errors.Join(fmt.Errorf("%s: %w", path, err), db.Close())
	}
	return &File{db}, content, nil
}

func (c *Content) read(tx *boltfile.Tx) error {
	c.Owner, c.SyncState, _ = strings.Cut(string(tx.Get(ownerKey)), "\n")
	now := time.Now()
	for key, value := after(tx, ownerKey); key != nil; key, value = after(tx, key) {
		if bytes.HasPrefix(key, ownerKey) {
			e, err := decodeEntry(key, value, now)
			if err != nil {
				return err
			}
			c.Topics = append(c.Topics, e)
			continue
		}
		r, err := decode(key, value)
		if err != nil {
			return err
		}
		c.Records = append(c.Records, r)
	}
	return nil
}

// after returns the record that follows key.
func after(tx *boltfile.Tx, key []byte) (next, value []byte) {
	return tx.Seek(append(bytes.Clone(key), 0))
}

// Write stores the records and entries atomically and durably. It also sets the owner, unless owner
// is empty.
func (f *File) Write(owner string, records []Record, entries ...topicsync.Entry) error {
	now := time.Now()
	return f.db.Update(func(tx *boltfile.Tx) (err error) {
		for _, e := range entries {
			if err := writeEntry(tx, e, now); err != nil {
				return fmt.Errorf("topic %q: %w", e.Topic, err)
			}
		}
		for _, r := range records {
			key := checkpointsync.AppendKey(nil, r.Key)
			if r.State.IsZero() {
				err = tx.Delete(key)
			} else {
				err = tx.Put(key, encode(r.State))
			}
			if err != nil {
				return fmt.Errorf("checkpoint %q of lease %q: %w", r.Key.Name, r.Key.Lease, err)
			}
		}
		if owner == "" {
			return nil
		}
		return tx.Put(ownerKey, []byte(owner))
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
