package boltstore

import (
	"bytes"
	"encoding/binary"
	"errors"
	"math"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/binenc"
	"github.com/coordd/coordd/node/internal/boltfile"
)

// Key prefixes. Log entries sort last.
const (
	stablePrefix = iota
	entryPrefix
)

// errNotFound has the exact text that Raft expects for a missing key.
var errNotFound = errors.New("not found")

// logStore implements raft.LogStore and raft.StableStore. It omits an entry's AppendedAt, which
// Raft uses only for its own metrics.
type logStore struct{ *boltfile.File }

func stableKey(key []byte) []byte  { return append([]byte{stablePrefix}, key...) }
func entryKey(index uint64) []byte { return binary.BigEndian.AppendUint64([]byte{entryPrefix}, index) }

// indexOf returns the log index of a record, or 0 if it is not an entry.
func indexOf(key, _ []byte) uint64 {
	if key == nil || key[0] != entryPrefix {
		return 0
	}
	return binary.BigEndian.Uint64(key[1:])
}

func (s logStore) FirstIndex() (index uint64, err error) {
	err = s.View(func(tx *boltfile.Tx) error { index = indexOf(tx.Seek(entryKey(0))); return nil })
	return index, err
}

func (s logStore) LastIndex() (index uint64, err error) {
	err = s.View(func(tx *boltfile.Tx) error { index = indexOf(tx.Last()); return nil })
	return index, err
}

func (s logStore) GetLog(index uint64, entry *raft.Log) error {
	value, err := s.get(entryKey(index), raft.ErrLogNotFound)
	if err != nil {
		return err
	}
	r := binenc.NewReader(value, boltfile.ErrCorrupt)
	*entry = raft.Log{
		Index: index, Type: raft.LogType(r.Byte("type")), Term: r.Uvarint("term", math.MaxUint64),
		Extensions: r.Bytes("extensions", len(value)), Data: r.Rest(),
	}
	return r.Err()
}

func (s logStore) StoreLog(entry *raft.Log) error { return s.StoreLogs([]*raft.Log{entry}) }

func (s logStore) StoreLogs(entries []*raft.Log) error {
	return s.Update(func(tx *boltfile.Tx) error {
		for _, e := range entries {
			head := binenc.AppendBytes(binary.AppendUvarint([]byte{byte(e.Type)}, e.Term), e.Extensions)
			if err := tx.Put(entryKey(e.Index), append(head, e.Data...)); err != nil {
				return err
			}
		}
		return nil
	})
}

func (s logStore) DeleteRange(first, last uint64) error {
	return s.Update(func(tx *boltfile.Tx) error {
		for i := indexOf(tx.Seek(entryKey(first))); i != 0 && i <= last; i = indexOf(tx.Seek(entryKey(i + 1))) {
			if err := tx.Delete(entryKey(i)); err != nil {
				return err
			}
		}
		return nil
	})
}

func (s logStore) Set(key, value []byte) error {
	return s.Update(func(tx *boltfile.Tx) error { return tx.Put(stableKey(key), value) })
}

func (s logStore) Get(key []byte) ([]byte, error) { return s.get(stableKey(key), errNotFound) }

func (s logStore) SetUint64(key []byte, value uint64) error {
	return s.Set(key, binary.AppendUvarint(nil, value))
}

func (s logStore) GetUint64(key []byte) (uint64, error) {
	b, err := s.Get(key)
	value, _ := binary.Uvarint(b)
	return value, err
}

func (s logStore) get(key []byte, missing error) (value []byte, err error) {
	err = s.View(func(tx *boltfile.Tx) error {
		if value = bytes.Clone(tx.Get(key)); value == nil {
			return missing
		}
		return nil
	})
	return value, err
}
