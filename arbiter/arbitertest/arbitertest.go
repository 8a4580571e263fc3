// Package arbitertest is the conformance suite for [arbiter.Store] implementations. If you add a kind
// of store, call [Run] from a test against a real instance of it. To test an application, use
// [github.com/coordd/coordd/coorddtest] instead.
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
	run  func(*fixture)
}

// execute runs the check and returns its first failure.
func (c check) execute(ctx context.Context, s arbiter.Store) error {
	f := &fixture{ctx: ctx, store: s, key: uniqueKey()}
	c.run(f)
	return f.err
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
			if err := c.execute(ctx, open(t)); err != nil {
				t.Fatal(err)
			}
		})
	}
}

func uniqueKey() string { return "arbitertest/" + rand.Text() }

func newWrite(data string) arbiter.Write {
	return arbiter.Write{Nonce: arbiter.NewNonce(), Data: []byte(data), By: "arbitertest"}
}

// fixture is one run of a check. Its methods act on the register key. It keeps the first failure, so
// a check need not stop after one.
type fixture struct {
	ctx   context.Context
	store arbiter.Store
	key   string
	err   error
}

func (f *fixture) failf(format string, args ...any) {
	if f.err == nil {
		f.err = fmt.Errorf("register %.80q: %w", f.key, fmt.Errorf(format, args...))
	}
}

func (f *fixture) swap(from arbiter.Version, w arbiter.Write) error {
	return f.store.CompareAndSwap(f.ctx, f.key, from, w)
}

// wantStored loads the register and compares it with the given version and write.
func (f *fixture) wantStored(version arbiter.Version, w arbiter.Write) {
	r, err := f.store.Load(f.ctx, f.key)
	if err != nil {
		f.failf("load: %w", err)
	}
	f.wantRegister("load", r, version, w)
}

func (f *fixture) wantRegister(name string, r arbiter.Register, version arbiter.Version, w arbiter.Write) {
	switch {
	case r.Version != version:
		f.failf("%s: got version %d, want %d", name, r.Version, version)
	case r.Nonce != w.Nonce:
		f.failf("%s: version %d: got nonce %v, want %v", name, version, r.Nonce, w.Nonce)
	case string(r.Data) != string(w.Data):
		f.failf("%s: version %d: got %d bytes of data %.40q, want %d bytes %.40q",
			name, version, len(r.Data), r.Data, len(w.Data), w.Data)
	}
}

// write applies the writes in order, starting at version from.
func (f *fixture) write(from arbiter.Version, writes ...arbiter.Write) {
	for _, w := range writes {
		if err := f.swap(from, w); err != nil {
			f.failf("compare and swap of %d bytes from version %d: %w", len(w.Data), from, err)
		}
		from++
	}
}

// wantConflict returns err as a *ConflictError, which is empty after a failure.
func (f *fixture) wantConflict(name string, err error) *arbiter.ConflictError {
	c, err := asConflict(err)
	if err != nil {
		f.failf("%s: %w", name, err)
		return &arbiter.ConflictError{}
	}
	return c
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
