package dynamodb

import (
	"errors"
	"fmt"

	"github.com/coordd/coordd/arbiter"
)

// resolve determines a write's outcome from the item returned with its failed condition. lost
// reports whether an earlier try of the same write may have taken effect.
//
//   - Version from+1 with this write's nonce: an earlier try succeeded.
//   - Version from+1 with another nonce: another write won, so this one can never succeed.
//   - A later version: a lost try may have succeeded and then been overwritten.
//   - An older version, or version from with an unexpected nonce: the table was rolled back.
func resolve(key string, from arbiter.Version, w arbiter.Write, i item, lost bool) error {
	found, err := decode(key, i)
	replaced := from > 0 && w.Replaces != arbiter.Nonce{} && found.Nonce != w.Replaces
	if err == nil && found.Version == from && !replaced {
		err = errors.New("write condition failed, but the response has no item or an item with the expected version")
	}
	switch {
	case errors.Is(err, arbiter.ErrDamaged) && lost:
		return &arbiter.UnknownError{Key: key, Err: errors.New(err.Error())} // must not match ErrUnreachable
	case err != nil && lost:
		return &arbiter.UnknownError{Key: key, Err: err}
	case err != nil:
		return arbiter.Unreachable(key, err)
	case found.Version == from+1 && found.Nonce == w.Nonce:
		return nil
	case !lost || found.Version == from+1:
		return &arbiter.ConflictError{Key: key, From: from, Found: found}
	case found.Version <= from:
		return &arbiter.UnknownError{Key: key, Found: found, Err: arbiter.RolledBack(key, from, found.Version)}
	default:
		return &arbiter.UnknownError{Key: key, Found: found, Err: fmt.Errorf(
			"a response was lost and the register is now at version %d, so the writer of version %d is unknown", found.Version, from+1)}
	}
}
