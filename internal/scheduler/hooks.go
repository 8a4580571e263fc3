package scheduler

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases/runs"
)

// maxQueuedHooks limits the events that wait for a slow hook of one job.
const maxQueuedHooks = 32

// Hook reports a result. A job's hooks are called one at a time, concurrently with its Worker.
type Hook func(context.Context, Event)

// Event is the result of a key.
type Event struct {
	Run         runs.Run
	TriggeredAt time.Time // see runs.Trigger.At; zero without a trigger
	More        bool      // other times may be incomplete too, and get no event of their own
	Unconfirmed error     // why the cluster cannot confirm that the time was missed, or nil
}

// Message describes the event in one line, for the job with the given name and time zone.
func (e Event) Message(name string, zone *time.Location) string {
	r := e.Run
	if at := runs.ScheduledTime(r.Key); !at.IsZero() {
		r.Key = at.In(zone).Format(time.RFC3339)
	}

	var text string
	switch {
	case e.Unconfirmed != nil:
		text = fmt.Sprintf("%s may have missed %s: %s", name, r.Key, errs.OneLine(e.Unconfirmed))
	case r.Outcome == runs.Failed && r.ExitCode != 0:
		text = fmt.Sprintf("%s gave up on %s: attempt %d failed with exit code %d", name, r.Key, r.Attempt, r.ExitCode)
	case r.Outcome == runs.Failed:
		text = fmt.Sprintf("%s gave up on %s: attempt %d failed", name, r.Key, r.Attempt)
	case r.Outcome == runs.Interrupted:
		text = fmt.Sprintf("%s gave up on %s: attempt %d was interrupted", name, r.Key, r.Attempt)
	default:
		text = fmt.Sprintf("%s %s %s", name, r.Outcome, r.Key)
	}

	if e.More {
		text += "; other times may be incomplete too, see coordd job runs"
	}
	return text
}

func (e Event) isSuccess() bool { return e.Run.Outcome == runs.Completed }

// hookQueue calls a job's hooks in order. It does so in the background, so that they cannot delay the job. It is safe
// for concurrent use.
type hookQueue struct {
	cfg   Config
	added chan struct{} // has an element if events may have one
	done  chan struct{} // closed when the queue is closed and empty

	mu     sync.Mutex // guards events
	events []Event
}

func startHooks(ctx context.Context, cfg Config) *hookQueue {
	q := &hookQueue{cfg: cfg, added: make(chan struct{}, 1), done: make(chan struct{})}

	go func() {
		defer close(q.done)
		for range q.added {
			for e, ok := q.take(); ok; e, ok = q.take() {
				q.hookFor(e)(ctx, e)
			}
		}
	}()
	return q
}

// close must follow the last call of add.
func (q *hookQueue) close() { close(q.added) }

func (q *hookQueue) hookFor(e Event) Hook {
	if e.isSuccess() {
		return q.cfg.OnSuccess
	}
	return q.cfg.OnFailure
}

// add queues an event, unless its hook is not set. A full queue drops its oldest success. If it has none, it merges
// its two oldest failures.
func (q *hookQueue) add(e Event) {
	if q.hookFor(e) == nil {
		return
	}

	q.mu.Lock()
	defer q.mu.Unlock()

	q.events = append(q.events, e)
	signal(q.added)
	if len(q.events) <= maxQueuedHooks {
		return
	}

	i := slices.IndexFunc(q.events, Event.isSuccess)
	if i < 0 {
		i = 0
		q.events[1].More = true
	}

	q.cfg.Warnf("cron %s: no hook runs for key %q, because %d are waiting",
		q.cfg.Name, q.events[i].Run.Key, maxQueuedHooks)
	q.events = slices.Delete(q.events, i, i+1)
}

func (q *hookQueue) take() (Event, bool) {
	q.mu.Lock()
	defer q.mu.Unlock()

	if len(q.events) == 0 {
		return Event{}, false
	}
	e := q.events[0]
	q.events = q.events[1:]
	return e, true
}

// signal leaves an element in a channel of capacity 1.
func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
