package guardtest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"
)

// Fault is what an Injector does to one write request.
type Fault int

// The faults. Pass delivers the request normally.
const (
	Pass Fault = iota
	// DropRequest discards the request and returns an error.
	DropRequest
	// DropResponse delivers the request and returns an error.
	DropResponse
	// Delay returns an error immediately and delivers the request on Release.
	Delay
	// Hold blocks the caller until Release. If the context ends first, it acts like Delay.
	Hold
)

// ErrDisconnected is the injected error. It does not reveal whether the request was delivered.
var ErrDisconnected = errors.New("connection lost")

// detachedTimeout limits a request whose caller is no longer waiting.
const detachedTimeout = 30 * time.Second

// Injector injects network faults into a guard's write requests. The zero value passes all
// requests. It is safe for concurrent use.
type Injector struct {
	mu          sync.Mutex // guards the fields below
	plan        func(n int) Fault
	n           int // requests since Plan
	inFlight    int
	maxInFlight int
	delayed     []func()
	held        []chan struct{}
	arrived     chan struct{} // closed when the next request arrives
}

// Plan applies plan(n) to the nth request from now on, counting from 0. A nil plan passes all
// requests. Requests that are already held or delayed are not affected.
func (inj *Injector) Plan(plan func(n int) Fault) {
	inj.mu.Lock()
	defer inj.mu.Unlock()
	inj.plan = plan
	inj.n = 0
}

// Do applies the planned fault to a write request. Call it for every attempt, including the client
// library's retries. It may call send later, from another goroutine and with another context, so do
// not read send's results if Do returns ErrDisconnected or ctx has ended.
func (inj *Injector) Do(ctx context.Context, send func(context.Context) error) error {
	fault, released := inj.arrive(ctx, send)
	defer inj.leave()
	switch fault {
	case DropRequest:
		return ErrDisconnected
	case DropResponse:
		inj.detach(ctx, send)()
		return ErrDisconnected
	case Delay:
		return ErrDisconnected
	case Hold:
		if !inj.wait(ctx, released, send) {
			return fmt.Errorf("%w: %w", ErrDisconnected, context.Cause(ctx))
		}
	}
	return send(ctx)
}

// arrive counts a request and returns its fault. For Hold, Release closes the returned channel.
func (inj *Injector) arrive(
	ctx context.Context, send func(context.Context) error,
) (fault Fault, released chan struct{}) {
	inj.mu.Lock()
	defer inj.mu.Unlock()
	if inj.plan != nil {
		fault = inj.plan(inj.n)
	}

	switch fault {
	case Delay:
		inj.delayed = append(inj.delayed, inj.detach(ctx, send))
	case Hold:
		released = make(chan struct{})
		inj.held = append(inj.held, released)
	}

	inj.n++
	inj.inFlight++
	inj.maxInFlight = max(inj.maxInFlight, inj.inFlight)
	if inj.arrived != nil {
		close(inj.arrived)
		inj.arrived = nil
	}
	return fault, released
}

func (inj *Injector) leave() {
	inj.mu.Lock()
	defer inj.mu.Unlock()
	inj.inFlight--
}

// detach returns a function that sends the request even after ctx has ended.
func (inj *Injector) detach(ctx context.Context, send func(context.Context) error) func() {
	return func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), detachedTimeout)
		defer cancel()
		_ = send(ctx) // the response is discarded
	}
}

// wait blocks until Release. If ctx ends first, it marks the request as delayed and returns false.
func (inj *Injector) wait(ctx context.Context, released chan struct{}, send func(context.Context) error) bool {
	select {
	case <-released:
		return true
	case <-ctx.Done():
	}

	inj.mu.Lock()
	defer inj.mu.Unlock()
	i := slices.Index(inj.held, released)
	if i < 0 { // released concurrently
		return true
	}

	inj.held = slices.Delete(inj.held, i, i+1)
	inj.delayed = append(inj.delayed, inj.detach(ctx, send))
	return false
}

// Release delivers the delayed requests in order, then unblocks the held requests without waiting
// for them.
func (inj *Injector) Release() {
	inj.mu.Lock()
	delayed := inj.delayed
	held := inj.held
	inj.delayed = nil
	inj.held = nil
	inj.mu.Unlock()
	for _, send := range delayed {
		send()
	}
	for _, released := range held {
		close(released)
	}
}

// Await blocks until n requests have arrived since Plan, or ctx ends.
func (inj *Injector) Await(ctx context.Context, n int) error {
	for {
		inj.mu.Lock()
		seen := inj.n
		if inj.arrived == nil {
			inj.arrived = make(chan struct{})
		}
		arrived := inj.arrived
		inj.mu.Unlock()
		if seen >= n {
			return nil
		}
		select {
		case <-arrived:
		case <-ctx.Done():
			return fmt.Errorf("only %d of %d requests arrived: %w", seen, n, context.Cause(ctx))
		}
	}
}

// Count returns the number of requests since Plan.
func (inj *Injector) Count() int {
	inj.mu.Lock()
	defer inj.mu.Unlock()
	return inj.n
}

// MaxInFlight returns the peak number of concurrent requests.
func (inj *Injector) MaxInFlight() int {
	inj.mu.Lock()
	defer inj.mu.Unlock()
	return inj.maxInFlight
}
