package gossip

import (
	"encoding/binary"
	"errors"
	"fmt"
)

// sumVersion is the version of the encoding. Other versions are ignored, which only delays syncing.
const sumVersion = 1

const (
	sumBytes = 16 + 8 + 8
	// maxSums limits the sums stored and exchanged, for both live and recently stopped actors.
	maxSums = 1024
)

// sum is the hash of an actor's job state after a given number of changes.
type sum struct {
	actor         [16]byte
	changes, hash uint64 // changes is at least 1
}

// encodeSums writes the version followed by 32 bytes per sum.
func encodeSums(sums ...sum) []byte {
	b := append(make([]byte, 0, 1+len(sums)*sumBytes), sumVersion)
	for _, s := range sums {
		b = append(b, s.actor[:]...)
		b = binary.BigEndian.AppendUint64(b, s.changes)
		b = binary.BigEndian.AppendUint64(b, s.hash)
	}
	return b
}

// decodeSums does not retain b.
func decodeSums(b []byte) ([]sum, error) {
	if len(b) == 0 || b[0] != sumVersion {
		return nil, errors.New("sums: unknown version")
	}
	b = b[1:]
	if len(b)%sumBytes != 0 || len(b) > maxSums*sumBytes {
		return nil, fmt.Errorf("sums: invalid length %d: want %d bytes each for at most %d entries", len(b), sumBytes, maxSums)
	}
	sums := make([]sum, 0, len(b)/sumBytes)
	for ; len(b) > 0; b = b[sumBytes:] {
		s := sum{changes: binary.BigEndian.Uint64(b[16:]), hash: binary.BigEndian.Uint64(b[24:])}
		copy(s.actor[:], b)
		if s.changes == 0 || s.actor == [16]byte{} {
			return nil, errors.New("sums: missing actor or change count")
		}
		sums = append(sums, s)
	}
	return sums, nil
}
