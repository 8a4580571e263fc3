package arbiterqueue

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
)

const (
	// maxCalls are in progress at most, or minCalls for slowPeriod after one has failed or a read has taken
	// slowRead. minCalls is half of the connections to a PostgreSQL store.
	maxCalls, minCalls = 64, 8
	slowRead           = 150 * time.Millisecond
	slowPeriod         = 2 * time.Second
	// failurePause keeps a slot idle after a failure, which lowers the rate at a store that throttles.
	failurePause = 500 * time.Millisecond
	// maxFirstWait leaves a request time for its other calls. Otherwise all of a crowd would time out halfway.
	maxFirstWait = time.Second
	// minCallTime is how long a call continues without its caller. Canceling it would close its connection.
	minCallTime = 2 * time.Second
)

var errBusy = errors.New("too many calls for clients are waiting for the arbiter")

// Limiter limits the calls of one member. It is safe for concurrent use.
type Limiter struct {
	ctx       context.Context
	rule      func(context.Context) string
	queue     *Queue
	requests  atomic.Int64 // that have had a slot
	slowUntil atomic.Pointer[time.Time]
}

// New returns a Limiter whose calls end with ctx. rule identifies the policy rule of a call.
func New(ctx context.Context, rule func(context.Context) string) *Limiter {
	l := &Limiter{ctx: ctx, rule: rule}
	l.slowUntil.Store(new(time.Time))
	l.queue = NewQueue(func() int {
		if time.Now().Before(*l.slowUntil.Load()) {
			return minCalls
		}
		return maxCalls
	})
	return l
}

type requestKey struct{}

// WithRequest returns a context for a request that makes several calls in a row. Its first call fails if it
// must wait long. The others then go ahead of the rule's later requests.
func WithRequest(ctx context.Context) context.Context {
	return context.WithValue(ctx, requestKey{}, new(atomic.Int64)) // its rank, once it has had a slot
}

// Limit returns a store whose calls wait in l.
func (l *Limiter) Limit(s arbiter.Store) arbiter.Store { return store{l, s} }

type store struct {
	limiter *Limiter
	next    arbiter.Store
}

func (s store) Load(ctx context.Context, key string) (arbiter.Register, error) {
	if err := s.limiter.enter(ctx, Normal); err != nil {
		return arbiter.Register{}, arbiter.Unreachable(key, err)
	}
	r, ok := s.limiter.run(ctx, slowRead, func(ctx context.Context) (r result) {
		r.register, r.err = s.next.Load(ctx, key)
		return r
	})
	if !ok {
		r.err = arbiter.Unreachable(key, arbiter.ContextErr(ctx))
	}
	return r.register, r.err
}

func (s store) CompareAndSwap(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
	if err := s.limiter.enter(ctx, Urgent); err != nil { // a write follows a read
		return arbiter.Unreachable(key, err)
	}
	w.Data = slices.Clone(w.Data) // the call may outlast this method
	r, ok := s.limiter.run(ctx, minCallTime, func(ctx context.Context) result {
		return result{err: s.next.CompareAndSwap(ctx, key, from, w)}
	})
	if !ok {
		return &arbiter.UnknownError{Key: key, Err: arbiter.ContextErr(ctx)}
	}
	return r.err
}

// enter takes a slot for run.
func (l *Limiter) enter(ctx context.Context, rank Rank) error {
	if err := arbiter.ContextErr(ctx); err != nil {
		return err
	}
	request, _ := ctx.Value(requestKey{}).(*atomic.Int64)
	first := request != nil && request.Load() == 0
	if first {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, maxFirstWait)
		defer cancel()
	} else if request != nil {
		rank = Rank(request.Load())
	}
	if !l.queue.Enter(ctx, l.rule(ctx), rank) {
		return errBusy
	}
	if first {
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
func (l *Limiter) run(ctx context.Context, slow time.Duration, call func(context.Context) result) (result, bool) {
	done, began := make(chan result, 1), time.Now()
	own, cancel := context.WithCancelCause(l.ctx)
	go func() {
		defer cancel(nil)
		timer := time.AfterFunc(slow, l.markSlow) // a call that hangs counts before it ends
		r := call(own)
		failed := errs.IsAny(r.err, arbiter.ErrUnreachable, arbiter.ErrUnknown) && !errors.Is(r.err, arbiter.ErrDamaged)
		if !timer.Stop() || failed {
			l.markSlow()
		}
		pause := time.Millisecond // or a new request would pass the caller's next call
		if failed {
			pause = failurePause
		}
		time.AfterFunc(pause, l.queue.Leave)
		done <- r
	}()
	select {
	case r := <-done:
		return r, true
	case <-ctx.Done():
	}
	if left := minCallTime - time.Since(began); left > 0 {
		time.AfterFunc(left, func() { cancel(nil) })
		return result{}, false
	}
	cancel(context.Cause(ctx))
	return <-done, true // its error names the stores that have not responded
}

func (l *Limiter) markSlow() { l.slowUntil.Store(new(time.Now().Add(slowPeriod))) }
