package arbiterqueue

import (
	"cmp"
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
)

const (
	// maxFirstWait leaves a request time for its other calls. Otherwise all of a crowd would time out halfway.
	maxFirstWait = 250 * time.Millisecond
	// minCallTime is how long a call continues without its caller. Canceling it would close its connection.
	minCallTime = 2 * time.Second
	// maxRequestCall ends a request that makes no progress, so that its client has time to try another member.
	maxRequestCall = 3 * time.Second
	// A replicated write may need callRoundTrips. If the arbiter is slow, both limits above grow to allow them, up to
	// maxSlowCall. A write that is cut off leaves a promise, which makes the next one take even longer.
	callRoundTrips, maxSlowCall = 10, 7 * time.Second
)

var errBusy = errs.Errorf(nil,
	"too many client requests are waiting for the arbiter; try again later or raise its capacity")

// Limiter limits the calls of one member. It is safe for concurrent use.
type Limiter struct {
	ctx      context.Context
	rule     func(context.Context) string
	queue    *Queue
	writes   *Queue       // entered before queue
	requests atomic.Int64 // that have had a slot
	pacer    pacer
}

// New returns a Limiter whose calls end with ctx. rule identifies the policy rule of a call.
func New(ctx context.Context, rule func(context.Context) string) *Limiter {
	l := &Limiter{ctx: ctx, rule: rule}
	l.queue, l.writes = NewQueue(l.pacer.limit), NewQueue(l.pacer.writeLimit)
	return l
}

type sharedKey struct{}

// WithShared returns a context for work on behalf of several rules. Its calls have their own turns.
func WithShared(ctx context.Context) context.Context {
	return context.WithValue(ctx, sharedKey{}, true)
}

type requestKey struct{}

// WithRequest returns a context for a request that makes several calls in a row. They go ahead of the rule's
// plain reads and later requests. The first fails if it must wait long, and each if it takes long.
func WithRequest(ctx context.Context) context.Context {
	return context.WithValue(ctx, requestKey{}, new(atomic.Int64)) // its rank, once it has had a slot
}

// limitCall returns the context for one call, which may belong to a request.
func (l *Limiter) limitCall(ctx context.Context) (context.Context, context.CancelFunc) {
	if ctx.Value(requestKey{}) == nil {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, l.callTime(maxRequestCall))
}

// callTime returns how long a call may need, but at least the given time.
func (l *Limiter) callTime(least time.Duration) time.Duration {
	return min(max(least, callRoundTrips*l.RoundTrip()), maxSlowCall)
}

// Limit returns a store whose calls wait in l.
func (l *Limiter) Limit(s arbiter.Store) arbiter.Store { return store{l, s} }

type store struct {
	limiter *Limiter
	next    arbiter.Store
}

func (s store) Load(ctx context.Context, key string) (arbiter.Register, error) {
	if err := s.limiter.enter(ctx, s.limiter.queue, Normal); err != nil {
		return arbiter.Register{}, arbiter.Unreachable(key, err)
	}

	ctx, cancel := s.limiter.limitCall(ctx)
	defer cancel()
	r, ok := s.limiter.run(ctx, false, func(ctx context.Context) (r result) {
		began := time.Now()
		if r.register, r.err = s.next.Load(ctx, key); r.err == nil {
			s.limiter.pacer.recordRead(time.Since(began), r.register.Version > 0)
		}
		return r
	})
	if !ok {
		r.err = arbiter.Unreachable(key, arbiter.ContextErr(ctx))
	}
	return r.register, r.err
}

func (s store) CompareAndSwap(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
	if err := s.limiter.enter(ctx, s.limiter.writes, Urgent); err != nil {
		return arbiter.Unreachable(key, err)
	}
	defer func() {
		_, rejected := s.limiter.pacer.recentFailures()
		leave(s.limiter.writes, rejected)
	}()
	if err := s.limiter.enter(ctx, s.limiter.queue, Urgent); err != nil { // a write follows a read
		return arbiter.Unreachable(key, err)
	}

	ctx, cancel := s.limiter.limitCall(ctx)
	defer cancel()
	w.Data = slices.Clone(w.Data) // the call may outlast this method
	r, ok := s.limiter.run(ctx, true, func(ctx context.Context) result {
		return result{err: s.next.CompareAndSwap(ctx, key, from, w)}
	})
	if !ok {
		return &arbiter.UnknownError{Key: key, Err: arbiter.ContextErr(ctx)}
	}
	return r.err
}

// Observe returns a store for the calls that leases depend on. They never wait, and their failures slow down l.
func (l *Limiter) Observe(s arbiter.Store) arbiter.Store { return observed{&l.pacer, s} }

// Yield notes that held leases need all of the arbiter's capacity just now. If l's own calls are slow too, it
// then makes almost none. Otherwise they would keep a fixed share of a saturated arbiter.
func (l *Limiter) Yield() {
	l.pacer.mu.Lock()
	defer l.pacer.mu.Unlock()
	l.pacer.yieldedAt = time.Now()
}

// RoundTrip returns the median duration of the last five successful reads through Observe, or 0 before the third.
func (l *Limiter) RoundTrip() time.Duration {
	l.pacer.mu.Lock()
	defer l.pacer.mu.Unlock()
	sorted := l.pacer.roundTrips
	slices.Sort(sorted[:])
	return sorted[len(sorted)/2]
}

// FastestRoundTrip returns the duration of the fastest recent read through Observe, or 0. Unlike RoundTrip, it does
// not rise with a brief queue.
func (l *Limiter) FastestRoundTrip() time.Duration {
	l.pacer.mu.Lock()
	defer l.pacer.mu.Unlock()
	return l.pacer.observed.get()
}

type observed struct {
	pacer *pacer
	next  arbiter.Store
}

func (s observed) Load(ctx context.Context, key string) (arbiter.Register, error) {
	began := time.Now()
	r, err := s.next.Load(ctx, key)
	s.pacer.record(ctx, false, err)
	if err == nil {
		s.pacer.recordRoundTrip(time.Since(began))
	}
	return r, err
}

func (s observed) CompareAndSwap(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
	err := s.next.CompareAndSwap(ctx, key, from, w)
	s.pacer.record(ctx, true, err)
	return err
}

// enter takes a slot of q.
func (l *Limiter) enter(ctx context.Context, q *Queue, rank Rank) error {
	if err := arbiter.ContextErr(ctx); err != nil {
		return err
	}

	request, _ := ctx.Value(requestKey{}).(*atomic.Int64)
	rule := l.rule(ctx)
	if ctx.Value(sharedKey{}) != nil {
		request = nil
		rule = "\x00shared"
	}

	first := request != nil && request.Load() == 0
	if first {
		rank = Urgent
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, maxFirstWait)
		defer cancel()
	} else if request != nil {
		rank = Rank(request.Load())
	}
	if !q.Enter(ctx, rule, rank) {
		if err := cmp.Or(l.pacer.recentFailures()); err != nil {
			return errs.Errorf(errBusy, "%v", err)
		}
		return errBusy
	}
	if first && q == l.queue {
		request.Store(l.requests.Add(1))
	}
	return nil
}

type result struct {
	register arbiter.Register
	err      error
}

// run makes a call and then frees its slot. It returns false if the call outlasts its caller. The call has no
// deadline, because the store would count a client's short one as its own failure.
func (l *Limiter) run(ctx context.Context, write bool, call func(context.Context) result) (result, bool) {
	done := make(chan result, 1)
	began := time.Now()
	slow := minCallTime
	if !write {
		slow = l.pacer.slowRead()
	}

	own, cancel := context.WithCancelCause(l.ctx)
	go func() {
		defer cancel(nil)
		timer := time.AfterFunc(slow, l.pacer.recordSlow) // a call that hangs counts before it ends
		r := call(own)
		timer.Stop()
		l.pacer.record(own, write, r.err)
		failed, _ := l.pacer.recentFailures()
		leave(l.queue, failed)
		done <- r
	}()

	select {
	case r := <-done:
		return r, true
	case <-ctx.Done():
	}
	if left := l.callTime(minCallTime) - time.Since(began); left > 0 {
		time.AfterFunc(left, func() { cancel(nil) })
		return result{}, false
	}

	cancel(context.Cause(ctx))
	return <-done, true // its error names the stores that have not responded
}
