package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"
)

// Load describes a closed-loop workload. Each worker is a goroutine that runs one step at a time.
type Load struct {
	Kind    string   // selects the target; see each role's Load method
	Addrs   []string // server addresses
	Workers int
	Conns   int // maximum number of connections, streams or clients that the workers share
	Leases  int // leases that each worker renews, or that the client holds in the background
}

// target is the system under load.
type target interface {
	// worker creates worker i.
	worker(ctx context.Context, i int) (worker, error)
	close() error
}

// worker runs one step and returns the latency of its first request, such as an acquire.
type worker func(context.Context) (time.Duration, error)

// Timeouts for finishing and starting a load.
const (
	stopTimeout  = 5 * time.Second
	startTimeout = 30 * time.Second
)

// load is a running Load.
type load struct {
	target   target
	counts   atomic.Pointer[histogram] // step latencies
	stopping atomic.Bool               // tells workers to exit after their current step
	ctx      context.Context
	cancel   context.CancelCauseFunc // the cause is the first worker error
	run      sync.WaitGroup
}

var errStopped = errors.New("load stopped")

// startLoad returns once every worker has completed its first step.
func startLoad(workers int, t target) (*load, error) {
	l := &load{target: t}
	l.ctx, l.cancel = context.WithCancelCause(context.Background())
	l.counts.Store(new(histogram))
	if err := l.start(workers); err != nil {
		return nil, errors.Join(err, l.stop())
	}
	return l, nil
}

func (l *load) start(workers int) error {
	ctx, cancel := context.WithTimeoutCause(l.ctx, startTimeout, fmt.Errorf("load did not start within %v", startTimeout))
	defer cancel()
	var prepared []worker
	for i := range workers {
		w, err := l.target.worker(ctx, i)
		if err != nil {
			return fmt.Errorf("worker %d: %w", i, err)
		}
		prepared = append(prepared, w)
	}
	stepped := make(chan struct{}, workers)
	for _, w := range prepared {
		l.run.Go(func() { l.work(w, stepped) })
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

func (l *load) work(w worker, stepped chan<- struct{}) {
	for first := true; !l.stopping.Load(); first = false {
		took, err := w(l.ctx)
		if err != nil {
			l.cancel(err)
			return
		}
		l.counts.Load().add(took)
		if first {
			stepped <- struct{}{}
		}
	}
}

// waitForStep waits until the current sample has a step. On a busy machine it may have none yet.
func (l *load) waitForStep() {
	for began := time.Now(); l.counts.Load().count() == 0 && l.ctx.Err() == nil && time.Since(began) < startTimeout; {
		time.Sleep(time.Millisecond)
	}
}

// failure returns the error that aborted the load, or "".
func (l *load) failure() string {
	if l.ctx.Err() == nil {
		return ""
	}
	return context.Cause(l.ctx).Error()
}

// stop lets every worker finish its step, for up to stopTimeout, and closes the target.
func (l *load) stop() error {
	l.stopping.Store(true)
	late := time.AfterFunc(stopTimeout, func() { l.cancel(errStopped) })
	defer late.Stop()
	if l.ctx.Err() != nil { // a worker failed, so close the target to unblock the others
		defer l.run.Wait()
		return l.target.close()
	}
	l.run.Wait()
	l.cancel(errStopped)
	return l.target.close()
}
