// Package harness holds the parts of the benchmark that do not depend on the system under test: the
// closed-loop load, child processes and the gRPC stream echo.
package harness

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// Target is the system under load.
type Target struct {
	// Worker creates worker i. Calls are not concurrent.
	Worker  func(ctx context.Context, i int) (Worker, error)
	Closers []func() error
}

// Close calls the closers in reverse order.
func (t *Target) Close() (err error) {
	for _, f := range slices.Backward(t.Closers) {
		err = errors.Join(err, f())
	}
	return err
}

// Worker runs one step and returns the latency of its first request, such as an acquire.
type Worker func(context.Context) (time.Duration, error)

// Timeouts for finishing and starting a load.
const (
	StopTimeout  = 5 * time.Second
	StartTimeout = 30 * time.Second
)

// Load is a running closed loop. Each worker is a goroutine that runs one step at a time.
type Load struct {
	target   *Target
	counts   atomic.Pointer[latencies]
	stopping atomic.Bool // tells workers to exit after their current step
	ctx      context.Context
	cancel   context.CancelCauseFunc // the cause is the first worker error
	run      sync.WaitGroup
}

// latencies has several histograms, so that a few fast workers do not write to the same cache lines.
type latencies [8]histogram

func (l *latencies) merged() *histogram {
	h := new(histogram)
	for i := range l {
		h.merge(&l[i])
	}
	return h
}

// Timed returns a worker that calls acquire and release, and reports the latency of acquire.
func Timed(acquire, release func(context.Context) error) Worker {
	return func(ctx context.Context) (time.Duration, error) {
		began := time.Now()
		if err := acquire(ctx); err != nil {
			return 0, err
		}
		took := time.Since(began)
		return took, release(ctx)
	}
}

var errStopped = errors.New("load stopped")

// StartLoad returns once every worker has completed its first step.
func StartLoad(workers int, t *Target) (*Load, error) {
	l := &Load{target: t}
	l.ctx, l.cancel = context.WithCancelCause(context.Background())
	l.Begin()
	if err := l.start(workers); err != nil {
		return nil, errors.Join(err, l.Stop())
	}
	return l, nil
}

func (l *Load) start(workers int) error {
	ctx, cancel := context.WithTimeoutCause(l.ctx, StartTimeout, fmt.Errorf("load did not start within %v",
		StartTimeout))
	defer cancel()
	var prepared []Worker
	for i := range workers {
		w, err := l.target.Worker(ctx, i)
		if err != nil {
			return fmt.Errorf("worker %d: %w", i, err)
		}
		prepared = append(prepared, w)
	}

	stepped := make(chan struct{}, workers)
	for i, w := range prepared {
		l.run.Go(func() { l.work(w, i%len(latencies{}), stepped) })
	}

	for range prepared {
		select {
		case <-stepped:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return nil
}

func (l *Load) work(w Worker, shard int, stepped chan<- struct{}) {
	for first := true; !l.stopping.Load(); first = false {
		took, err := w(l.ctx)
		if err != nil {
			l.cancel(err)
			return
		}
		l.counts.Load()[shard].add(took)
		if first {
			stepped <- struct{}{}
		}
	}
}

// Sample summarizes the steps between Begin and End.
type Sample struct {
	Steps    uint64
	P50, P99 time.Duration
}

// Begin starts a sample.
func (l *Load) Begin() { l.counts.Store(new(latencies)) }

// End finishes the sample once it has a step. On a busy machine it may have none yet. The error is
// the one that aborted the load, if any.
func (l *Load) End() (Sample, error) {
	h := l.counts.Load().merged()
	for began := time.Now(); h.count() == 0 && l.ctx.Err() == nil; h = l.counts.Load().merged() {
		if time.Since(began) > StartTimeout {
			return Sample{}, fmt.Errorf("no worker completed a step within %v", StartTimeout)
		}
		time.Sleep(time.Millisecond)
	}
	return Sample{Steps: h.count(), P50: h.quantile(.5), P99: h.quantile(.99)}, context.Cause(l.ctx)
}

// Stop lets every worker finish its step, for up to StopTimeout, and closes the target.
func (l *Load) Stop() error {
	l.stopping.Store(true)
	late := time.AfterFunc(StopTimeout, func() { l.cancel(errStopped) })
	defer late.Stop()
	if l.ctx.Err() != nil { // a worker failed, so close the target to unblock the others
		defer l.run.Wait()
		return l.target.Close()
	}
	l.run.Wait()
	l.cancel(errStopped)
	return l.target.Close()
}

// Pause sleeps for d or until ctx ends.
func Pause(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
