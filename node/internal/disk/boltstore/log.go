package boltstore

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	bolterrors "go.etcd.io/bbolt/errors"

	"github.com/coordd/coordd/node/internal/disk/boltfile"
)

// logStore wraps raft-boltdb. It adds a trailer to each stable value and to each entry's Extensions,
// and verifies and strips it on reads. It omits AppendedAt, which Raft uses only for metrics.
type logStore struct {
	path  string
	store *raftboltdb.BoltStore

	mu     sync.Mutex // serializes writes and guards the fields below
	ledger ledger
	failed error // a failed write may have committed, so no later trailer would be reliable
}

func (s *logStore) FirstIndex() (uint64, error) { return s.bound(s.store.FirstIndex, slices.Min) }
func (s *logStore) LastIndex() (uint64, error)  { return s.bound(s.store.LastIndex, slices.Max) }

// bound reads the first or last index and compares it with the ledger. That takes linear time, but
// Raft does not ask when it appends.
func (s *logStore) bound(get func() (uint64, error), pick func([]uint64) uint64) (index uint64, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.failed != nil {
		return 0, s.failed
	}

	var want uint64
	if all := s.ledger.indexes(0, math.MaxUint64); len(all) > 0 {
		want = pick(all)
	}

	err = boltfile.Guard(s.path, func() error { index, err = get(); return err })
	if err == nil && index != want {
		return 0, boltfile.Corrupt(s.path, fmt.Errorf("found entry %d instead of %d", index, want))
	}
	return index, err
}

func (s *logStore) GetLog(index uint64, entry *raft.Log) error {
	return s.read(recordID{index: index}, func() (err error) {
		*entry, _, err = s.entry(index)
		return err
	})
}

func (s *logStore) Get(key []byte) (value []byte, err error) {
	err = s.read(recordID{key: string(key)}, func() error {
		value, _, err = s.value(key)
		return err
	})
	return value, err
}

func (s *logStore) GetUint64(key []byte) (uint64, error) {
	b, err := s.Get(key)
	value, _ := binary.Uvarint(b)
	return value, err
}

func (s *logStore) entry(index uint64) (e raft.Log, t trailer, err error) {
	if err := s.store.GetLog(index, &e); err != nil {
		return e, t, err
	}
	if e.Index != index {
		return e, t, errChecksum
	}
	e.Extensions, t, err = cutTrailer(entrySeed(&e), e.Extensions)
	return e, t, err
}

func (s *logStore) value(key []byte) ([]byte, trailer, error) {
	stored, err := s.store.Get(key)
	if err != nil {
		return nil, trailer{}, err
	}
	return cutTrailer(keySeed(key), stored)
}

// read calls get, and returns boltfile.ErrCorrupt if the record is damaged or has disappeared.
func (s *logStore) read(id recordID, get func() error) error {
	return boltfile.Guard(s.path, func() error {
		err := get()
		if errors.Is(err, raft.ErrLogNotFound) || errors.Is(err, raftboltdb.ErrKeyNotFound) {
			s.mu.Lock()
			defer s.mu.Unlock()
			if _, exists := s.ledger.checksums[id]; !exists || s.failed != nil {
				return err
			}
			err = get() // it may have been written since
		}
		if err == nil || errors.Is(err, bolterrors.ErrDatabaseNotOpen) {
			return err
		}
		return boltfile.Corrupt(s.path, fmt.Errorf("read a record: %w", err))
	})
}

func (s *logStore) StoreLog(entry *raft.Log) error { return s.StoreLogs([]*raft.Log{entry}) }

func (s *logStore) StoreLogs(entries []*raft.Log) error {
	if len(entries) == 0 {
		return nil // the commit would have no trailer
	}
	return s.write(func() error {
		s.ledger.commit++
		for _, e := range entries {
			s.ledger.put(recordID{index: e.Index}, checksum(entrySeed(e), e.Extensions))
		}
		stored := make([]*raft.Log, len(entries))
		for i, e := range entries {
			extensions := slices.Concat(e.Extensions, s.ledger.trailer(recordID{index: e.Index}))
			stored[i] = &raft.Log{Index: e.Index, Term: e.Term, Type: e.Type, Data: e.Data, Extensions: extensions}
		}
		return s.store.StoreLogs(stored)
	})
}

func (s *logStore) DeleteRange(first, last uint64) error {
	return s.write(func() error {
		if err := s.store.Set(intentKey, s.ledger.intent(s.ledger.indexes(first, last))); err != nil {
			return err
		}
		return s.store.DeleteRange(first, last)
	})
}

func (s *logStore) Set(key, value []byte) error {
	return s.write(func() error { return s.store.Set(key, s.ledger.set(key, value)) })
}

func (s *logStore) SetUint64(key []byte, value uint64) error {
	return s.Set(key, binary.AppendUvarint(nil, value))
}

func (s *logStore) write(do func() error) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.failed == nil {
		s.failed = boltfile.Guard(s.path, do)
	}
	return s.failed
}
