package main

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/coordd/coordd/bench/internal/harness"
)

const (
	// probeInterval is the time between acquires, and so the shortest pause that can be measured.
	probeInterval = 100 * time.Millisecond
	// settleTime is how long a measurement continues after grants resume, in case they stop again.
	settleTime = 2 * time.Second
)

// probe measures the time between grants. It is safe for concurrent use.
type probe struct {
	mu        sync.Mutex // guards the fields below
	lastSent  time.Time  // the latest start of an acquire that succeeded
	lastGrant time.Time
	longest   time.Duration // between two grants in the current measurement
}

// run acquires and releases new names until ctx ends. It does not wait for a response before the next acquire.
// A request to a lost leader may hang until it times out, which says nothing about when grants resume.
func (p *probe) run(ctx context.Context, lock lockFunc) {
	var acquires sync.WaitGroup
	defer acquires.Wait()

	for i := 0; harness.Pause(ctx, probeInterval) == nil; i++ {
		acquires.Go(func() {
			sent := time.Now()
			release, err := lock(ctx, fmt.Sprint("probe/", i))
			if err != nil {
				return
			}

			p.recordGrant(sent)
			release()
		})
	}
}

func (p *probe) recordGrant(sent time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()

	now := time.Now()
	p.longest = max(p.longest, now.Sub(p.lastGrant))
	p.lastGrant = now

	if sent.After(p.lastSent) {
		p.lastSent = sent
	}
}

// awaitGrant waits for the success of an acquire that starts after the call. The response to an earlier one
// may have been on its way during a fault.
func (p *probe) awaitGrant(ctx context.Context) error {
	began := time.Now()
	for {
		p.mu.Lock()
		granted := p.lastSent.After(began)
		p.mu.Unlock()

		if granted {
			return nil
		}
		if err := harness.Pause(ctx, probeInterval); err != nil {
			return fmt.Errorf("no grant: %w", err)
		}
	}
}

// measure calls event, and returns the longest time between two grants until they are steady again.
func (p *probe) measure(ctx context.Context, event func() error) (time.Duration, error) {
	if err := p.awaitGrant(ctx); err != nil {
		return 0, err
	}

	p.takeLongest()

	if err := event(); err != nil {
		return 0, err
	}
	if err := p.awaitGrant(ctx); err != nil {
		return 0, err
	}

	if err := harness.Pause(ctx, settleTime); err != nil {
		return 0, err
	}
	if err := p.awaitGrant(ctx); err != nil {
		return 0, err
	}
	return p.takeLongest(), nil
}

// takeLongest returns the longest time between two grants since its last call.
func (p *probe) takeLongest() time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()

	longest := p.longest
	p.longest = 0
	return longest
}
