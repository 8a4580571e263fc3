package savefile

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"math"

	"github.com/coordd/coordd/internal/checkpointsync"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// A record's value consists of a version, a checksum and the encoded state. bbolt protects against
// torn writes but not against bit flips.

// version is the record format that this release writes.
const version = 1

// headSize is the header size in bytes. It is the same in all versions.
const headSize = 1 + 4

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// unlimited accepts any merged state, which can exceed the limits for one message. The record's
// length still limits allocations.
var unlimited = checkpointsync.DecodeLimits{Value: checkpoints.MaxValue, Versions: math.MaxInt, Intervals: math.MaxInt}

func encode(key []byte, s checkpoints.State) []byte {
	b := make([]byte, headSize, headSize+64)
	b[0] = version
	b = checkpointsync.AppendState(b, s)
	binary.BigEndian.PutUint32(b[1:], sum(key, b))
	return b
}

// sum is the checksum of a record.
func sum(key, value []byte) uint32 {
	c := crc32.Checksum(key, castagnoli)
	return crc32.Update(crc32.Update(c, castagnoli, value[:1]), castagnoli, value[headSize:])
}

// decode parses a record. The result does not alias the input.
func decode(key, value []byte) (Record, error) {
	fail := func(what string) (Record, error) {
		return Record{}, fmt.Errorf("record %.200q: %s", key, what)
	}
	switch {
	case len(value) < headSize:
		return fail("too short")
	case binary.BigEndian.Uint32(value[1:]) != sum(key, value):
		return fail("checksum mismatch")
	case value[0] > version:
		return Record{}, fmt.Errorf("%w: record %.200q has version %d, but this release supports up to %d; upgrade coordd", ErrVersion, key, value[0], version)
	case value[0] == 0:
		return fail("missing version")
	}
	k, rest, err := checkpointsync.ReadKey(key)
	if err != nil || len(rest) > 0 {
		return fail("invalid key")
	}
	s, rest, err := checkpointsync.ReadState(value[headSize:], unlimited)
	switch {
	case err != nil:
		return fail(err.Error())
	case len(rest) > 0:
		return fail("trailing data")
	}
	return Record{k, s}, nil
}
