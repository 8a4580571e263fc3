package savefile

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"math"

	"github.com/coordd/coordd/internal/checkpointsync"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// A record's value is its version, a checksum of all else, and the state as package
// checkpoints encodes it. Bolt sees to writes that were torn, and not to bits that turn.

// version is of the records that this release writes.
const version = 1

// headSize is what comes before the state, in bytes: the same in all versions.
const headSize = 1 + 4

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// unbounded limits admit whatever a member has joined, which may be more than any message
// carries. What is allocated is bounded by the record's own length.
var unbounded = checkpointsync.DecodeLimits{Value: checkpoints.MaxValue, Versions: math.MaxInt, Intervals: math.MaxInt}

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

// decode reads a record. It shares nothing with the bytes that it was read from.
func decode(key, value []byte) (Record, error) {
	fail := func(what string) (Record, error) {
		return Record{}, fmt.Errorf("record %.200q: %s", key, what)
	}
	switch {
	case len(value) < headSize:
		return fail("it is too short")
	case binary.BigEndian.Uint32(value[1:]) != sum(key, value):
		return fail("its checksum is wrong")
	case value[0] > version:
		return Record{}, fmt.Errorf("%w: record %.200q has version %d, and this release reads up to %d: start a newer release", ErrVersion, key, value[0], version)
	case value[0] == 0:
		return fail("it has no version")
	}
	k, rest, err := checkpointsync.ReadKey(key)
	if err != nil || len(rest) > 0 {
		return fail("it is not a key")
	}
	s, rest, err := checkpointsync.ReadState(value[headSize:], unbounded)
	switch {
	case err != nil:
		return fail(err.Error())
	case len(rest) > 0:
		return fail("something follows")
	}
	return Record{k, s}, nil
}
