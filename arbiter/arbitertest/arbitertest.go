// Package arbitertest is the conformance suite for arbiter.Store implementations.
package arbitertest

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
)

// checkTimeout is generous so that a store on a busy machine passes.
const checkTimeout = 2 * time.Minute

// check tests one requirement. Checks use unique keys, so they can share a store concurrently.
type check struct {
	name string
	run  func(context.Context, arbiter.Store) error
}

var checks = []check{
	{"missing register has version 0", checkMissing},
	{"write increments the version", checkVersions},
	{"conflict reports the current state", checkConflict},
	{"data round-trips", checkContents},
	{"caller's buffer is not retained", checkBuffer},
	{"one concurrent writer wins", checkRace},
	{"retry is recognized by its nonce", checkRetry},
	{"retry of an overwritten write fails", checkOverwritten},
	{"invalid writes are rejected", checkInvalid},
	{"reads are linearizable", checkLinearizable},
	{"canceled calls have no effect", checkCanceled},
	{"registers are independent", checkIndependent},
	{"write can require a nonce and set the version", checkReplace},
	{"any key is stored and listed", checkKeys},
}

// Run runs the suite. It calls open once per subtest, and open may return the same store each time.
// The store must respond within a few seconds and must not fail spuriously.
func Run(t *testing.T, open func(*testing.T) arbiter.Store) {
	for _, c := range checks {
		t.Run(c.name, func(t *testing.T) {
			ctx, cancel := context.WithTimeoutCause(t.Context(), checkTimeout,
				fmt.Errorf("the check took longer than %v", checkTimeout))
			defer cancel()
			if err := c.run(ctx, open(t)); err != nil {
				t.Fatal(err)
			}
		})
	}
}

func uniqueKey() string { return "arbitertest/" + rand.Text() }

func newWrite(data string) arbiter.Write {
	return arbiter.Write{Nonce: arbiter.NewNonce(), Data: []byte(data), By: "arbitertest"}
}

// expectStored loads a register and compares it with the given version and write.
func expectStored(ctx context.Context, s arbiter.Store, key string, version arbiter.Version, w arbiter.Write) error {
	r, err := s.Load(ctx, key)
	if err != nil {
		return fmt.Errorf("load: %w", err)
	}
	return expectRegister("load", r, version, w)
}

func expectRegister(name string, r arbiter.Register, version arbiter.Version, w arbiter.Write) error {
	switch {
	case r.Version != version:
		return fmt.Errorf("%s: got version %d, want %d", name, r.Version, version)
	case r.Nonce != w.Nonce:
		return fmt.Errorf("%s: version %d: got nonce %v, want %v", name, version, r.Nonce, w.Nonce)
	case string(r.Data) != string(w.Data):
		return fmt.Errorf("%s: version %d: got %d bytes of data %.40q, want %d bytes %.40q",
			name, version, len(r.Data), r.Data, len(w.Data), w.Data)
	}
	return nil
}

// write applies the writes in order, starting at version from.
func write(ctx context.Context, s arbiter.Store, key string, from arbiter.Version, writes ...arbiter.Write) error {
	for i, w := range writes {
		from := from + arbiter.Version(i)
		if err := s.CompareAndSwap(ctx, key, from, w); err != nil {
			return fmt.Errorf("compare and swap from version %d: %w", from, err)
		}
	}
	return nil
}

// asConflict returns err as a *ConflictError. It fails if err is anything else, or is ambiguous.
func asConflict(err error) (*arbiter.ConflictError, error) {
	c, ok := errors.AsType[*arbiter.ConflictError](err)
	if !ok || !errors.Is(err, arbiter.ErrConflict) {
		return nil, fmt.Errorf("got %v, want a *ConflictError", err)
	}
	for _, other := range []error{arbiter.ErrUnknown, arbiter.ErrUnreachable} {
		if errors.Is(err, other) {
			return nil, fmt.Errorf("%v matches ErrConflict and %q", err, other)
		}
	}
	return c, nil
}
