package boltstore

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"

	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"go.etcd.io/bbolt"

	"github.com/coordd/coordd/node/internal/disk/boltfile"
)

// The buckets of raft-boltdb.
const (
	stableBucket = "conf"
	logBucket    = "logs"
)

// openLog verifies and opens a log file, or durably creates it. It never changes a damaged file.
func openLog(path string) (*logStore, error) {
	if err := boltfile.Create(path); err != nil {
		return nil, err
	}
	s := &logStore{path: path}
	if err := boltfile.Guard(path, s.verify); err != nil {
		return nil, err
	}
	if err := s.announceOpen(); err != nil {
		return nil, boltfile.OpenError(path, err)
	}
	return s, s.open(false)
}

func (s *logStore) open(readOnly bool) (err error) {
	options := boltfile.Options()
	options.ReadOnly = readOnly
	s.store, err = raftboltdb.New(raftboltdb.Options{Path: s.path, BoltOptions: options, MsgpackUseNewTimeFormat: true})
	return boltfile.OpenError(s.path, err)
}

// announceOpen writes the intent for the commit in raftboltdb.New, so it has to use bbolt directly.
func (s *logStore) announceOpen() error {
	db, err := bbolt.Open(s.path, 0o600, boltfile.Options())
	if err != nil {
		return err
	}
	err = db.Update(func(tx *bbolt.Tx) error {
		b, err := tx.CreateBucketIfNotExists([]byte(stableBucket))
		if err != nil {
			return err
		}
		return b.Put(intentKey, s.ledger.intent(nil))
	})
	return errors.Join(err, db.Close())
}

// verify checks every page and record, and fills the ledger.
func (s *logStore) verify() error {
	keys, commit, err := boltfile.Keys(s.path, stableBucket, logBucket)
	if err != nil {
		return err
	}
	if err := s.open(true); err != nil {
		return err
	}
	defer s.store.Close()
	s.ledger = ledger{commit: commit, checksums: map[recordID]uint32{}}
	newest := trailer{commit: boltfile.FirstCommit}
	add := func(id recordID, t trailer) {
		s.ledger.put(id, t.checksum)
		if t.commit > newest.commit {
			newest = t
		}
	}

	for _, key := range keys[logBucket] {
		if len(key) != 8 {
			return boltfile.Corrupt(s.path, errors.New("invalid log index"))
		}
		index := binary.BigEndian.Uint64(key)
		_, t, err := s.entry(index)
		if err != nil {
			return boltfile.Corrupt(s.path, fmt.Errorf("entry %d: %w", index, err))
		}
		add(recordID{index: index}, t)
	}

	for _, key := range keys[stableBucket] {
		value, t, err := s.value(key)
		if err != nil {
			return boltfile.Corrupt(s.path, fmt.Errorf("stable value: %w", err))
		}
		if bytes.Equal(key, intentKey) && t.commit < commit { // the announced commit happened
			deleted, _ := binary.Uvarint(value)
			t.commit = t.commit + 1
			t.sum = t.sum - deleted
		}
		add(recordID{key: string(key)}, t)
	}
	if newest.commit != commit || newest.sum != s.ledger.sum {
		return boltfile.Corrupt(s.path, errors.New("checksum mismatch: records are missing or stale"))
	}
	return nil
}
