// Package faulty injects faults into an arbiter store: lost requests and responses, late writes,
// throttling and latency. It also has a clock that drifts and pauses. Drills and tests use it, in
// real or virtual time.
package faulty

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/leases/clock"
)

// Kind is a type of fault.
type Kind int

const (
	// None lets the call complete normally.
	None Kind = iota
	// LostRequest drops the request. A writer gets ErrUnknown, as it does for LostResponse.
	LostRequest
	// LostResponse applies the call and drops the response.
	LostResponse
	// Late holds a write back until it is released (see Store.Late). A late Load is lost.
	Late
	// Unreachable fails the call before it is sent.
	Unreachable
	// Throttled rejects the call.
	Throttled
)

var kindNames = [...]string{"none", "lost request", "lost response", "late", "unreachable", "throttled"}

func (k Kind) String() string {
	if k < 0 || int(k) >= len(kindNames) {
		return "unknown fault"
	}
	return kindNames[k]
}

// Causes that are wrapped in ErrUnknown or ErrUnreachable.
var (
	errLost      = errors.New("no response")
	errConnect   = errors.New("cannot connect to the store")
	errThrottled = errors.New("request throttled")
)

// rejection returns the cause for faults that visibly prevent the call, and nil for the others.
func (k Kind) rejection() error {
	switch k {
	case Unreachable:
		return errConnect
	case Throttled:
		return errThrottled
	default:
		return nil
	}
}

// Call describes a store call to a Plan.
type Call struct {
	Key  string
	Swap bool // true for CompareAndSwap, which also sets the fields below
	From arbiter.Version
	// Write must not be modified, and its Data must not be retained.
	Write arbiter.Write
}

// Fault is the fault for one call. The zero value injects nothing.
type Fault struct {
	Kind Kind
	// Before and After, if set, delay the request and the response. They must return when ctx ends.
	// A call whose context ends during Before never reaches the store.
	Before, After func(ctx context.Context)
}

// Plan chooses the fault for each call. It must be safe for concurrent use.
type Plan func(Call) Fault

// Delay returns a Fault.Before or Fault.After hook that waits for d.
func Delay(c clock.Clock, d time.Duration) func(context.Context) {
	return func(ctx context.Context) { _ = clock.Wait(ctx, c, c.Now().Add(d)) }
}

// Next returns a plan that injects the given faults into the next calls, one per call.
func Next(faults ...Kind) Plan {
	var mu sync.Mutex // guards faults
	return func(Call) Fault {
		mu.Lock()
		defer mu.Unlock()
		if len(faults) == 0 {
			return Fault{}
		}
		kind := faults[0]
		faults = faults[1:]
		return Fault{Kind: kind}
	}
}

// runHook calls f if it is not nil, and returns the context's error.
func runHook(ctx context.Context, f func(context.Context)) error {
	if f != nil {
		f(ctx)
	}
	return arbiter.ContextErr(ctx)
}
