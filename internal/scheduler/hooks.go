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

// This file calls a job's hooks: the user's callbacks for a key that has completed, or that was given
// up or missed. A hook may be slow, as when it sends an alert, so events wait in a bounded queue.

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
	run := e.Run
	key := run.Key
	if at := runs.ScheduledTime(key); !at.IsZero() {
		key = at.In(zone).Format(time.RFC3339)
	}

	var text string
	switch {
	case e.Unconfirmed != nil:
		text = fmt.Sprintf("%s may have missed %s: %s", name, key, errs.OneLine(e.Unconfirmed))
	case run.Outcome == runs.Failed && run.ExitCode != 0:
		text = fmt.Sprintf("%s gave up on %s: attempt %d failed with exit code %d",
			name, key, run.Attempt, run.ExitCode)
	case run.Outcome == runs.Failed:
		text = fmt.Sprintf("%s gave up on %s: attempt %d failed", name, key, run.Attempt)
	case run.Outcome == runs.Interrupted:
		text = fmt.Sprintf("%s gave up on %s: attempt %d was interrupted", name, key, run.Attempt)
	default:
		text = fmt.Sprintf("%s %s %s", name, run.Outcome, key)
	}

	if e.More {
		text += "; other times may be incomplete too, see coordd job runs"
	}
	return text
}

func (e Event) isSuccess() bool { return e.Run.Outcome == runs.Completed }

// hookQueue calls a job's hooks in order. It does so in its own goroutine, so that they cannot delay
// the job. It is safe for concurrent use.
type hookQueue struct {
	cfg   Config
	added chan struct{} // wakes the goroutine; closed when no more events can come
	done  chan struct{} // closed after that, when the last hook has returned

	mu     sync.Mutex // guards events
	events []Event    // waiting for their hooks, with the oldest first
}

// startHooks returns a queue whose hooks get ctx. A job without hooks needs no goroutine.
func startHooks(ctx context.Context, cfg Config) *hookQueue {
	q := &hookQueue{cfg: cfg, added: make(chan struct{}, 1), done: make(chan struct{})}
	if q.hasHooks() {
		go q.run(ctx)
	}
	return q
}

func (q *hookQueue) hasHooks() bool { return q.cfg.OnSuccess != nil || q.cfg.OnFailure != nil }

// run calls the hooks until the queue is closed and empty.
func (q *hookQueue) run(ctx context.Context) {
	defer close(q.done)

	for range q.added {
		for {
			event, ok := q.take()
			if !ok {
				break
			}

			hook := q.hookFor(event)
			hook(ctx, event)
		}
	}
}

// close must follow the last call of add.
func (q *hookQueue) close() {
	close(q.added)
	if !q.hasHooks() {
		close(q.done)
	}
}

// hookFor returns nil if the job has no hook for such an event.
func (q *hookQueue) hookFor(e Event) Hook {
	if e.isSuccess() {
		return q.cfg.OnSuccess
	}
	return q.cfg.OnFailure
}

// add queues an event, unless its hook is not set. It never waits for a hook.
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

	// The queue is full. Failures matter more, so drop the oldest success. If there is none, drop the
	// oldest failure, and let the next one say that it stands for more.
	dropped := slices.IndexFunc(q.events, Event.isSuccess)
	if dropped < 0 {
		dropped = 0
		q.events[1].More = true
	}

	q.cfg.Warnf("cron %s: no hook runs for key %q, because %d are waiting",
		q.cfg.Name, q.events[dropped].Run.Key, maxQueuedHooks)
	q.events = slices.Delete(q.events, dropped, dropped+1)
}

// take removes the oldest event. It returns false if there is none.
func (q *hookQueue) take() (Event, bool) {
	q.mu.Lock()
	defer q.mu.Unlock()

	if len(q.events) == 0 {
		return Event{}, false
	}

	oldest := q.events[0]
	q.events = q.events[1:]
	return oldest, true
}

// signal wakes the receiver of a channel of capacity 1, without blocking. Signals that it has not
// received yet merge into one.
func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
