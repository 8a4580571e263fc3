package guardtest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"
)

// Fault is what happens to one request that writes.
type Fault int

// The fates.
const (
	Pass Fault = iota
	// DropRequest: it does not come to the store, and the caller gets an error.
	DropRequest
	// DropResponse: it is carried out, and the caller gets an error.
	DropResponse
	// Delay: the caller gets an error; the request is carried out when Release is called.
	Delay
	// Hold: the request is carried out when Release is called, and the caller waits for its
	// answer. If its context ends before that, the request has become a late one.
	Hold
)

// ErrDisconnected is what a caller gets instead of an answer. It does not tell whether the request
// was carried out.
var ErrDisconnected = errors.New("the connection was cut")

// patience bounds how long a request may take that nobody waits for any more.
const patience = 30 * time.Second

// Injector stands between a guard and its store, and gives the requests that write their
// fates. The zero Wire lets all pass. It is safe for concurrent use.
type Injector struct {
	mu       sync.Mutex // guards what follows
	plan     func(n int) Fault
	n        int // requests since Plan
	inFlight int
	most     int
	late     []func()
	held     []chan struct{}
	arrived  chan struct{} // closed with the next request that arrives
}

// Plan gives the n-th request from now on (from 0) its fate; nil: all pass. What is held
// or late already remains so.
func (w *Injector) Plan(plan func(n int) Fault) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.plan, w.n = plan, 0
}

// Do carries out a request that writes, by send, which may be called later, by another
// goroutine and with another context. An adapter calls it for each attempt, those that the
// client library makes by itself too. What send sets may be read only after Do has
// returned nil, or what is no ErrDisconnected while ctx lasts.
func (w *Injector) Do(ctx context.Context, send func(context.Context) error) error {
	fate, released := w.arrive(ctx, send)
	defer w.leave()
	switch fate {
	case DropRequest:
		return ErrDisconnected
	case DropResponse:
		w.later(ctx, send)()
		return ErrDisconnected
	case Delay:
		return ErrDisconnected
	case Hold:
		if !w.wait(ctx, released, send) {
			return fmt.Errorf("%w: %w", ErrDisconnected, context.Cause(ctx))
		}
	}
	return send(ctx)
}

// arrive counts a request in, and returns its fate; if that is Hold, with the channel that
// Release closes.
func (w *Injector) arrive(ctx context.Context, send func(context.Context) error) (fate Fault, released chan struct{}) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.plan != nil {
		fate = w.plan(w.n)
	}
	switch fate {
	case Delay:
		w.late = append(w.late, w.later(ctx, send))
	case Hold:
		released = make(chan struct{})
		w.held = append(w.held, released)
	}
	w.n++
	w.inFlight++
	w.most = max(w.most, w.inFlight)
	if w.arrived != nil {
		close(w.arrived)
		w.arrived = nil
	}
	return fate, released
}

func (w *Injector) leave() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.inFlight--
}

// later returns a function that carries a request out when its caller is gone.
func (w *Injector) later(ctx context.Context, send func(context.Context) error) func() {
	return func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), patience)
		defer cancel()
		_ = send(ctx) // nobody is left who would read the answer
	}
}

// wait returns true when a held request is released. If ctx ends first, it makes it a late
// one, and returns false.
func (w *Injector) wait(ctx context.Context, released chan struct{}, send func(context.Context) error) bool {
	select {
	case <-released:
		return true
	case <-ctx.Done():
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	i := slices.Index(w.held, released)
	if i < 0 { // released in this moment
		return true
	}
	w.held = slices.Delete(w.held, i, i+1)
	w.late = append(w.late, w.later(ctx, send))
	return false
}

// Release carries out all late requests, one after the other, and lets go those that are
// held, all at once. It does not wait for those.
func (w *Injector) Release() {
	w.mu.Lock()
	late, held := w.late, w.held
	w.late, w.held = nil, nil
	w.mu.Unlock()
	for _, send := range late {
		send()
	}
	for _, released := range held {
		close(released)
	}
}

// Await returns when n requests have arrived since Plan, or with an error when ctx ends.
func (w *Injector) Await(ctx context.Context, n int) error {
	for {
		w.mu.Lock()
		seen := w.n
		if w.arrived == nil {
			w.arrived = make(chan struct{})
		}
		arrived := w.arrived
		w.mu.Unlock()
		if seen >= n {
			return nil
		}
		select {
		case <-arrived:
		case <-ctx.Done():
			return fmt.Errorf("%d of %d requests have arrived: %w", seen, n, context.Cause(ctx))
		}
	}
}

// Count is how many requests have arrived since Plan.
func (w *Injector) Count() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.n
}

// MaxInFlight is how many requests were on their way at the same time at most.
func (w *Injector) MaxInFlight() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.most
}
