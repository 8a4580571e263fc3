package remote

import (
	"errors"
	"fmt"
	"hash/crc32"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
)

// Checksum returns the checksum that is stored with a register, as 8 hexadecimal digits.
func Checksum(key string, r arbiter.Register) string {
	head := crc32.ChecksumIEEE(fmt.Appendln(nil, key, r.Version, r.Nonce))
	return fmt.Sprintf("%08x", crc32.Update(head, crc32.IEEETable, r.Data))
}

// Verify returns r if it has the stored checksum, and otherwise a *arbiter.DamagedError.
func Verify(key string, r arbiter.Register, checksum string) (arbiter.Register, error) {
	if checksum != Checksum(key, r) {
		return arbiter.Register{}, &arbiter.DamagedError{
			Key: key, Version: r.Version, Problem: "has a wrong or missing checksum",
		}
	}
	return r, nil
}

// Matches reports whether a write's condition holds for a register.
func Matches(r arbiter.Register, from arbiter.Version, w arbiter.Write) bool {
	return r.Version == from && (from == 0 || w.Replaces == arbiter.Nonce{} || r.Nonce == w.Replaces)
}

// Failed returns the error of a write that ended with err. lost reports whether one of its tries may
// have taken effect.
func Failed(key string, err error, lost bool) error {
	switch {
	case !lost:
		return arbiter.Unreachable(key, err)
	case errors.Is(err, arbiter.ErrDamaged):
		err = errs.Errorf(nil, "%v", err) // must not match ErrUnreachable
	}
	return &arbiter.UnknownError{Key: key, Err: err}
}

// Resolve determines the outcome of a write whose condition failed. found and err are the result of
// decoding the register at that time or later. lost is as for Failed.
//
//   - Version from+1 with this write's nonce: an earlier try succeeded.
//   - Version from+1 with another nonce: another write won, so this one can never succeed.
//   - A later version: a lost try may have succeeded and then been overwritten.
//   - An older version, or version from with an unexpected nonce: the store was rolled back.
func Resolve(key string, from arbiter.Version, w arbiter.Write, found arbiter.Register, err error, lost bool) error {
	switch {
	case err != nil:
		return Failed(key, err, lost)
	case Matches(found, from, w):
		return Failed(key, errors.New("write condition failed, but the store reports the expected version"), lost)
	case found.Version == from+1 && found.Nonce == w.Nonce:
		return nil
	case !lost || found.Version == from+1:
		return &arbiter.ConflictError{Key: key, From: from, Found: found}
	case found.Version <= from:
		return &arbiter.UnknownError{Key: key, Found: found, Err: arbiter.RolledBack(key, from, found.Version)}
	default:
		return &arbiter.UnknownError{Key: key, Found: found, Err: fmt.Errorf(
			"a response was lost and the register is now at version %d, so the writer of version %d is unknown",
			found.Version, from+1)}
	}
}
