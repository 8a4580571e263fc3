package gossip

import (
	"encoding/binary"
	"errors"
	"fmt"
)

// sumVersion is the version of the encoding of sums. Another one is ignored: the
// members' exchanges find what differs without it.
const sumVersion = 1

const (
	sumBytes = 16 + 8 + 8
	// maxSums bounds what is remembered and what an exchange carries: of members
	// that there are, and of actors that ended not long ago.
	maxSums = 1024
)

// sum says what an actor's store held after so many changes.
type sum struct {
	actor         [16]byte
	changes, hash uint64 // changes is at least 1
}

// encodeSums is both what a broadcast carries, one sum, and what an exchange
// carries, all of them: the version, and 32 bytes for each.
func encodeSums(sums ...sum) []byte {
	b := append(make([]byte, 0, 1+len(sums)*sumBytes), sumVersion)
	for _, s := range sums {
		b = append(b, s.actor[:]...)
		b = binary.BigEndian.AppendUint64(b, s.changes)
		b = binary.BigEndian.AppendUint64(b, s.hash)
	}
	return b
}

// decodeSums keeps nothing of b.
func decodeSums(b []byte) ([]sum, error) {
	if len(b) == 0 || b[0] != sumVersion {
		return nil, errors.New("sums: unknown version")
	}
	b = b[1:]
	if len(b)%sumBytes != 0 || len(b) > maxSums*sumBytes {
		return nil, fmt.Errorf("sums: %d bytes: want %d for each, and at most %d of them", len(b), sumBytes, maxSums)
	}
	sums := make([]sum, 0, len(b)/sumBytes)
	for ; len(b) > 0; b = b[sumBytes:] {
		s := sum{changes: binary.BigEndian.Uint64(b[16:]), hash: binary.BigEndian.Uint64(b[24:])}
		copy(s.actor[:], b)
		if s.changes == 0 || s.actor == [16]byte{} {
			return nil, errors.New("sums: without an actor or a change")
		}
		sums = append(sums, s)
	}
	return sums, nil
}
