package arbiter

import (
	"context"
	"errors"

	"github.com/coordd/coordd/internal/errs"
)

// InitKey is the register that Initialize writes.
const InitKey = "arbiter/initialized"

// ErrNotInitialized means that a plain store has no record of a cluster and Initialize has not run.
var ErrNotInitialized = errs.Errorf(nil, "the table is new or was wiped; for a new cluster run coordd arbiter init "+
	"--table NAME, and for an existing one coordd arbiter recover")

// IsPlain reports whether s is a single external store. A wiped store looks like a new one, so a node
// bootstraps a cluster in it only after Initialize.
func IsPlain(s Store) bool {
	p, ok := s.(interface{ Plain() bool })
	return ok && p.Plain()
}

// Initialize allows nodes to bootstrap clusters in a plain store, and reports whether it changed the store.
// Call it once, when you create the store. A program that calls it at every start would form a second
// cluster after a wipe.
func Initialize(ctx context.Context, s Store) (changed bool, _ error) {
	err := s.CompareAndSwap(ctx, InitKey, 0, Write{Nonce: NewNonce(), Data: []byte("{}")})
	if errors.Is(err, ErrConflict) {
		return false, nil
	}
	return err == nil, err
}

// CheckInitialized returns an error that matches ErrUnreachable unless Initialize has run.
func CheckInitialized(ctx context.Context, s Store) error {
	reg, err := s.Load(ctx, InitKey)
	if err == nil && reg.Version == 0 {
		return Unreachable(InitKey, ErrNotInitialized)
	}
	return err
}
