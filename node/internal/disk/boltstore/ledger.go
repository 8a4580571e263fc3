package boltstore

import (
	"encoding/binary"
	"errors"
	"hash/crc32"
	"slices"

	"github.com/hashicorp/raft"
)

var (
	castagnoli  = crc32.MakeTable(crc32.Castagnoli)
	errChecksum = errors.New("checksum mismatch")

	// intentKey announces a commit that writes no record, and so no trailer. raft-boltdb makes one
	// when it opens the file or deletes entries. The value is what that commit subtracts from the sum.
	intentKey = []byte("Intent")
)

// recordID identifies a stable value, or a log entry if key is empty.
type recordID struct {
	key   string
	index uint64
}

// trailer describes the whole file as of the commit that wrote a record. The newest trailer reveals
// missing and stale records. If it is lost itself, no trailer matches the file's transaction ID.
type trailer struct {
	commit   uint64 // bbolt's transaction ID
	sum      uint64 // of the checksums of all records
	checksum uint32 // CRC-32C of this record; the stored form also covers commit and sum
}

const trailerSize = 8 + 8 + crc32.Size

func checksum(seed uint32, b []byte) uint32 { return crc32.Update(seed, castagnoli, b) }
func keySeed(key []byte) uint32             { return checksum(uint32(len(key)), key) }

func entrySeed(e *raft.Log) uint32 {
	head := make([]byte, 0, 32)
	for _, field := range []uint64{e.Index, e.Term, uint64(e.Type), uint64(len(e.Data))} {
		head = binary.BigEndian.AppendUint64(head, field)
	}
	return checksum(checksum(0, head), e.Data)
}

// cutTrailer verifies and splits a stored value. seed is the checksum of the rest of the record.
func cutTrailer(seed uint32, stored []byte) (value []byte, _ trailer, _ error) {
	n := len(stored) - trailerSize
	if n < 0 || checksum(seed, stored[:n+16]) != binary.BigEndian.Uint32(stored[n+16:]) {
		return nil, trailer{}, errChecksum
	}
	if n > 0 {
		value = stored[:n]
	}
	return value, trailer{
		binary.BigEndian.Uint64(stored[n:]), binary.BigEndian.Uint64(stored[n+8:]), checksum(seed, value),
	}, nil
}

// ledger tracks what the file must contain once the write in progress has committed.
type ledger struct {
	commit, sum uint64
	checksums   map[recordID]uint32
}

func (l *ledger) put(id recordID, checksum uint32) {
	l.sum += uint64(checksum) - uint64(l.checksums[id])
	l.checksums[id] = checksum
}

// trailer returns the encoded trailer of a record in the current commit.
func (l *ledger) trailer(id recordID) []byte {
	b := binary.BigEndian.AppendUint64(make([]byte, 0, trailerSize), l.commit)
	b = binary.BigEndian.AppendUint64(b, l.sum)
	return binary.BigEndian.AppendUint32(b, checksum(l.checksums[id], b))
}

// set accounts for a commit that writes a stable value, and returns the bytes to store.
func (l *ledger) set(key, value []byte) []byte {
	id := recordID{key: string(key)}
	l.commit++
	l.put(id, checksum(keySeed(key), value))
	return slices.Concat(value, l.trailer(id))
}

// indexes returns the indexes of the log entries in an inclusive range.
func (l *ledger) indexes(first, last uint64) (found []uint64) {
	for id := range l.checksums {
		if id.key == "" && first <= id.index && id.index <= last {
			found = append(found, id.index)
		}
	}
	return found
}

// intent accounts for two commits. The first stores the result under intentKey, and the second
// deletes the given entries, if any.
func (l *ledger) intent(deleted []uint64) []byte {
	var sum uint64
	for _, index := range deleted {
		id := recordID{index: index}
		sum += uint64(l.checksums[id])
		delete(l.checksums, id)
	}
	stored := l.set(intentKey, binary.AppendUvarint(nil, sum))
	l.commit = l.commit + 1
	l.sum = l.sum - sum
	return stored
}
