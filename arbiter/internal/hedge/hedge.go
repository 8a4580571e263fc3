// Package hedge repeats calls to an arbiter store that seem to be lost, without abandoning them (Dean and
// Barroso, "The Tail at Scale", 2013). Otherwise each lost request would cost a whole timeout.
//
// A duplicate makes a queue at the store longer (V19). So a try counts as lost only if it is late and a later
// one got a response, as in RACK-TLP (RFC 8985). Without such evidence, one call at a time is repeated as a probe.
package hedge

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/retry"
)

const (
	maxTries = 5
	// A try is late after its usual latency plus minDelay, and byteDelay for each byte that it writes.
	minDelay  = 100 * time.Millisecond
	byteDelay = time.Microsecond
	// firstLatency is assumed until there is a response, which may need credentials and a connection.
	firstLatency = time.Second
	// A repeated try costs two responses, so it adds at most half to the load. maxCredit of them can be saved up.
	repeatCost, maxCredit = 2, 64
	// probeQueue pending calls double the wait for a probe, and more add to it. They are more likely queued than lost.
	probeQueue = 4
	// maxProbeInterval limits the backoff between probes of a silent store.
	maxProbeInterval = 2 * time.Second
)

var errOverwritten = errors.New("the write was repeated and the register has changed, so its writer is unknown")

// Store is an arbiter.Store that repeats lost calls. It is safe for concurrent use.
type Store struct {
	inner arbiter.Store

	mu            sync.Mutex // guards the fields below; innermost lock
	reads, writes stream
	credit        int
}

// New wraps a single store. Duplicates of a call to a replicated arbiter would compete for ballots.
func New(inner arbiter.Store) *Store { return &Store{inner: inner, credit: maxCredit} }

// stream tracks the reads or the writes. They may wait in separate queues, so neither says that the other is lost.
type stream struct {
	mean, deviation time.Duration // of the latency, as in RFC 6298
	answered        time.Time     // the latest start of a try that got a response
	pending         int           // calls
	probeAt         time.Time     // the earliest time for the next probe
	probes          int           // since the last response
}

// usual returns the longest time that a try normally takes, or 0 if none has got a response.
func (s *stream) usual() time.Duration { return s.mean + max(s.mean, 4*s.deviation) }

// result is the outcome of one try.
type result struct {
	reg arbiter.Register
	err error
}

// responded reports whether the store has shown the register, so that further tries are useless.
func (r result) responded() bool {
	unknown, ok := errors.AsType[*arbiter.UnknownError](r.err)
	return r.err == nil || errors.Is(r.err, arbiter.ErrConflict) || ok && unknown.Found.Version != 0
}

// Load implements arbiter.Store.
func (s *Store) Load(ctx context.Context, key string) (arbiter.Register, error) {
	results := s.call(ctx, &s.reads, 0, func(ctx context.Context) (r result) {
		r.reg, r.err = s.inner.Load(ctx, key)
		return r
	})
	r := results[max(slices.IndexFunc(results, result.responded), 0)]
	return r.reg, r.err
}

// CompareAndSwap implements arbiter.Store. All tries have the same nonce and condition, so at most one is applied.
func (s *Store) CompareAndSwap(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
	if w.Version != 0 { // a store need not recognize its retry
		return s.inner.CompareAndSwap(ctx, key, from, w)
	}

	results := s.call(ctx, &s.writes, len(w.Data), func(ctx context.Context) result {
		return result{err: s.inner.CompareAndSwap(ctx, key, from, w)}
	})
	if slices.ContainsFunc(results, func(r result) bool { return r.err == nil }) {
		return nil
	}

	response := slices.IndexFunc(results, result.responded)
	lost := slices.IndexFunc(results, func(r result) bool { return errors.Is(r.err, arbiter.ErrUnknown) })
	if response < 0 {
		return results[max(lost, 0)].err
	}

	c, conflict := errors.AsType[*arbiter.ConflictError](results[response].err)
	if conflict && lost >= 0 && c.Found.Version != from+1 { // only that version shows that no other try was applied
		return &arbiter.UnknownError{Key: key, Found: c.Found, Err: cmp.Or(c.Unwrap(), errOverwritten)}
	}
	return results[response].err
}

// call starts tries until one gets a response or none is pending, and returns all results in their order of arrival.
func (s *Store) call(ctx context.Context, kind *stream, size int, try func(context.Context) result) (all []result) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	s.countPending(kind, 1)
	defer s.countPending(kind, -1)
	results := make(chan result, maxTries)
	tries := 0
	latest := time.Time{}
	start := func() {
		began := time.Now()
		tries = tries + 1
		latest = began
		go func() {
			r := try(ctx)
			if r.responded() {
				s.record(kind, began)
				cancel()
			}
			results <- r
		}()
	}

	timer := time.NewTimer(minDelay)
	defer timer.Stop()
	for start(); len(all) < tries; {
		select {
		case r := <-results:
			all = append(all, r)
		case <-timer.C:
			if ctx.Err() != nil || tries == maxTries {
				continue
			}
			if s.mayRepeat(kind, size, latest) {
				start()
			}
			timer.Reset(max(minDelay/2, time.Since(latest)/4))
		}
	}
	return all
}

func (s *Store) countPending(kind *stream, n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	kind.pending += n
}

// record notes a response to the try that began at the given time.
func (s *Store) record(kind *stream, began time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	took := max(time.Since(began), 1)
	kind.mean = cmp.Or(kind.mean, took)
	kind.deviation += ((took - kind.mean).Abs() - kind.deviation) / 4
	kind.mean += (took - kind.mean) / 8
	s.credit = min(s.credit+1, maxCredit)
	kind.probes = 0
	if began.After(kind.answered) {
		kind.answered = began
	}
}

// mayRepeat reports whether to repeat a call whose latest try began at the given time. If so, it counts the new one.
func (s *Store) mayRepeat(kind *stream, size int, began time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	late := cmp.Or(max(kind.usual(), s.reads.usual()), firstLatency) + minDelay + time.Duration(size)*byteDelay
	switch age := now.Sub(began); {
	case age < late:
		return false
	case kind.answered.After(began) && s.credit >= repeatCost:
		s.credit -= repeatCost
	case now.Before(kind.probeAt), age < late*time.Duration(1+kind.pending/probeQueue):
		return false
	default:
		kind.probeAt = now.Add(retry.Exponential(kind.probes, late, max(late, maxProbeInterval)))
		kind.probes++
	}
	return true
}
