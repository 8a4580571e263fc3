// Package check tests whether a store can serve as an arbiter, as coordd arbiter check does. Call [Run]
// with a store from one of the packages postgres, dynamodb and blob. It rates the store's settings and
// latency, and verifies that a conflicting write is rejected.
//
// It checks one deployment of a store. To test the code of a new kind of store, use
// [github.com/coordd/coordd/arbiter/arbitertest].
package check

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/coordd/coordd/arbiter"
)

// ScratchKey is the register that Run writes. It stays in the store.
const ScratchKey = "coordd-check"

const (
	reads     = 10
	maxWrites = 10 // other nodes may run a check at the same time

	settingsTimeout = 7 * time.Second // for all of a store's settings
)

// Store is a store that can inspect its own settings.
type Store interface {
	arbiter.Store
	// Settings rates the settings. It leaves a connection open so that the reads that follow
	// measure no handshake. A missing permission to inspect is only a warning.
	Settings(context.Context) []Finding
}

// Limits rates the median round trip of a read. Zero means no limit.
type Limits struct {
	Warn, Fail time.Duration
	Reason     string // follows "because"
}

// Run rates a store's settings, then reads and writes ScratchKey as a node would.
func Run(ctx context.Context, s Store, limits Limits) Report {
	limited, cancel := context.WithTimeout(ctx, settingsTimeout)
	defer cancel()
	r := Report{Findings: s.Settings(limited)}
	if errors.Is(limited.Err(), context.DeadlineExceeded) {
		r.Findings = []Finding{
			Fail("settings", "no response within %v; check the address and the network", settingsTimeout),
		}
	}

	r.Findings = append(r.Findings, checkReads(ctx, s, limits, &r))
	if r.Reads > 0 {
		r.Findings = append(r.Findings, checkWrites(ctx, s))
	}
	return r
}

// checkReads reads the scratch register and measures the round trips.
func checkReads(ctx context.Context, s Store, limits Limits, r *Report) Finding {
	const name = "read"
	var times []time.Duration
	for range reads {
		begin := time.Now()
		if _, err := s.Load(ctx, ScratchKey); err != nil {
			return Fail(name, "%v", err)
		}
		times = append(times, time.Since(begin).Round(time.Microsecond))
	}

	slices.Sort(times)
	r.Reads, r.Min, r.Median, r.Max = len(times), times[0], times[len(times)/2], times[len(times)-1]
	summary := fmt.Sprintf("%d reads took %v to %v, median %v", r.Reads, r.Min, r.Max, r.Median)
	switch {
	case limits.Fail > 0 && r.Median > limits.Fail:
		return Fail(name, "%s; the median must be at most %v because %s", summary, limits.Fail, limits.Reason)
	case limits.Warn > 0 && r.Median > limits.Warn:
		return Warn(name, "%s; the median should be at most %v because %s", summary, limits.Warn, limits.Reason)
	}
	return Pass(name, "%s", summary)
}

// checkWrites writes the scratch register twice from one version. The second write must conflict.
func checkWrites(ctx context.Context, s Store) Finding {
	const name = "write"
	for range maxWrites {
		r, err := s.Load(ctx, ScratchKey)
		if err != nil {
			return Fail(name, "%v", err)
		}
		write := func() error {
			w := arbiter.Write{Nonce: arbiter.NewNonce(), Data: []byte("{}"), By: "coordd arbiter check"}
			return s.CompareAndSwap(ctx, ScratchKey, r.Version, w)
		}
		err = write()
		if errors.Is(err, arbiter.ErrConflict) && !errors.Is(err, arbiter.ErrRolledBack) {
			continue // another node is running a check
		}
		if err != nil {
			return Fail(name, "%v", err)
		}
		switch err := write(); {
		case err == nil:
			return Fail(name, "a second write from version %d succeeded: the store ignores write conditions", r.Version)
		case errors.Is(err, arbiter.ErrUnreachable), errors.Is(err, arbiter.ErrUnknown):
			return Fail(name, "%v", err) // this says nothing about write conditions
		case !errors.Is(err, arbiter.ErrConflict) || errors.Is(err, arbiter.ErrRolledBack):
			return Fail(name, "a second write from version %d: got %v, want a conflict", r.Version, err)
		}
		return Pass(name, "a write succeeded and a conflicting write was rejected")
	}
	return Fail(name, "writing %s conflicted with other writers %d times; run the check again", ScratchKey, maxWrites)
}
