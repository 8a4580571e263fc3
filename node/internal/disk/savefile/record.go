package savefile

import (
	"fmt"
	"math"

	"github.com/coordd/coordd/internal/state/checkpointsync"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// version is the record format that this release writes. It is the first byte of a value.
const version = 1

// unlimited accepts any merged state, which can exceed the limits for one message. The record's
// length still limits allocations.
var unlimited = checkpointsync.DecodeLimits{Value: checkpoints.MaxValue, Versions: math.MaxInt, Intervals: math.MaxInt}

func encode(s checkpoints.State) []byte { return checkpointsync.AppendState([]byte{version}, s) }

func checkVersion(key, value []byte) error {
	switch {
	case len(value) == 0 || value[0] == 0:
		return fmt.Errorf("record %.200q: missing version", key)
	case value[0] > version:
		return fmt.Errorf("%w: record %.200q has version %d, but this release supports up to %d; upgrade coordd",
			ErrVersion, key, value[0], version)
	}
	return nil
}

// decode parses a record. The result does not alias the input.
func decode(key, value []byte) (Record, error) {
	fail := func(what string) (Record, error) {
		return Record{}, fmt.Errorf("record %.200q: %s", key, what)
	}
	if err := checkVersion(key, value); err != nil {
		return Record{}, err
	}

	k, rest, err := checkpointsync.ReadKey(key)
	if err != nil || len(rest) > 0 {
		return fail("invalid key")
	}

	s, rest, err := checkpointsync.ReadState(value[1:], unlimited)
	switch {
	case err != nil:
		return fail(err.Error())
	case len(rest) > 0:
		return fail("trailing data")
	}
	return Record{k, s}, nil
}
