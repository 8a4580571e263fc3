package gossip

import (
	"encoding/binary"
	"errors"
	"fmt"
)

// digestVersion is the version of the encoding. Other versions are ignored, which only delays
// syncing.
const digestVersion = 1

const (
	digestBytes = 16 + 8 + 8
	// maxDigests limits the digests stored and exchanged, for both live and recently stopped actors.
	maxDigests = 1024
)

// digest is the hash of an actor's job state after a given number of changes.
type digest struct {
	actor         [16]byte
	changes, hash uint64 // changes is at least 1
}

// encodeDigests writes the version followed by 32 bytes per digest.
func encodeDigests(digests ...digest) []byte {
	b := append(make([]byte, 0, 1+len(digests)*digestBytes), digestVersion)
	for _, s := range digests {
		b = append(b, s.actor[:]...)
		b = binary.BigEndian.AppendUint64(b, s.changes)
		b = binary.BigEndian.AppendUint64(b, s.hash)
	}
	return b
}

// decodeDigests does not retain b.
func decodeDigests(b []byte) ([]digest, error) {
	if len(b) == 0 || b[0] != digestVersion {
		return nil, errors.New("gossip digest: unknown version")
	}
	b = b[1:]
	if len(b)%digestBytes != 0 || len(b) > maxDigests*digestBytes {
		return nil, fmt.Errorf("gossip digest: invalid length %d: want %d bytes each for at most %d entries", len(b), digestBytes, maxDigests)
	}
	digests := make([]digest, 0, len(b)/digestBytes)
	for ; len(b) > 0; b = b[digestBytes:] {
		s := digest{changes: binary.BigEndian.Uint64(b[16:]), hash: binary.BigEndian.Uint64(b[24:])}
		copy(s.actor[:], b)
		if s.changes == 0 || s.actor == [16]byte{} {
			return nil, errors.New("gossip digest: missing actor or change count")
		}
		digests = append(digests, s)
	}
	return digests, nil
}
