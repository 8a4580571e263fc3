package scheduler

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/retry"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// maxQueuedHooks limits the notifications that wait for a slow hook of one job.
const maxQueuedHooks = 32

// Hook reports a result. A job's hooks are called one at a time, concurrently with its Worker.
type Hook func(context.Context, Event)

// Event is the result of a key.
type Event struct {
	Run         runs.Run
	TriggeredAt time.Time // see runs.Trigger.At; zero without a trigger
}

// notifier calls a job's hooks in order. It does so in the background, so that they cannot delay the job. Only the
// scheduler's goroutine may add to it.
type notifier struct {
	cfg    Config
	client Client
	queue  chan func(context.Context)
	done   chan struct{} // closed when the queue is closed and empty

	missedUntil time.Time // earlier missed times have been queued
}

func startNotifier(ctx context.Context, c Client, cfg Config) *notifier {
	n := &notifier{
		cfg:    cfg,
		client: c,
		queue:  make(chan func(context.Context), maxQueuedHooks),
		done:   make(chan struct{}),
	}

	go func() {
		defer close(n.done)
		for report := range n.queue {
			report(ctx)
		}
	}()
	return n
}

func (n *notifier) close() { close(n.queue) }

// add queues a report, unless the hook that it would call is not set.
func (n *notifier) add(hook Hook, report func(context.Context)) {
	if hook == nil {
		return
	}

	select {
	case n.queue <- report:
	default:
		n.cfg.Warnf("cron %s: dropped a notification, because %d are waiting", n.cfg.Name, maxQueuedHooks)
	}
}

// completed reports an attempt of this scheduler that has completed its key.
func (n *notifier) completed(e Event) {
	e.Run.Outcome = runs.Completed
	n.add(n.cfg.OnSuccess, func(ctx context.Context) { n.cfg.OnSuccess(ctx, e) })
}

// gaveUp reports a key whose last attempt, at any site, has not completed it.
func (n *notifier) gaveUp(e Event) {
	n.add(n.cfg.OnFailure, func(ctx context.Context) {
		ended := e.Run.Token
		if current, err := n.getRun(ctx, e.Run.Key); err == nil {
			e.Run = current
		}

		releasePending := e.Run.Outcome == runs.Started && e.Run.Token == ended
		if releasePending {
			e.Run.Outcome = runs.Interrupted
		}
		n.reportFailure(ctx, e)
	})
}

// movedOn reports the last time with an attempt before key, which this scheduler has run, unless that has a final
// outcome. passed leaves it out if it was still running, or is many times back.
func (n *notifier) movedOn(recent []runs.Run, key string) {
	i := slices.IndexFunc(recent, func(r runs.Run) bool {
		scheduled := r.Trigger == "" && !runs.ScheduledTime(r.Key).IsZero()
		return scheduled && r.Attempt > 0 && r.Key < key
	})
	if i < 0 || recent[i].Outcome.Final() {
		return
	}

	n.add(n.cfg.OnFailure, func(ctx context.Context) {
		if r, err := n.getRun(ctx, recent[i].Key); err == nil {
			n.reportFailure(ctx, Event{Run: r})
		}
	})
}

// passed reports the times between after and due, which the scheduler does not catch up on.
func (n *notifier) passed(after, due time.Time) {
	after = latest(after, n.missedUntil)
	last := previous(n.cfg.Schedule, due)
	if !last.After(after) {
		return
	}

	n.missedUntil = last
	n.add(n.cfg.OnFailure, func(ctx context.Context) { n.reportPassed(ctx, after, last) })
}

// reportPassed goes back from last to after, or to a completed time, but at most runs.MaxRecent times.
func (n *notifier) reportPassed(ctx context.Context, after, last time.Time) {
	at := last
	for i := 0; i < runs.MaxRecent && at.After(after); i++ {
		r, err := n.getRun(ctx, runs.ScheduledKey(at))
		if err != nil {
			n.cfg.Warnf("cron %s: cannot check for missed times: %s", n.cfg.Name, errs.OneLine(err))
			return
		}
		if r.Outcome == runs.Completed {
			return
		}

		if r.Key == "" {
			r = runs.MissedRun(at)
		}
		n.reportFailure(ctx, Event{Run: r})
		at = previous(n.cfg.Schedule, at)
	}
}

func (n *notifier) getRun(ctx context.Context, key string) (runs.Run, error) {
	ctx, cancel := context.WithTimeout(ctx, n.cfg.Timeout)
	defer cancel()

	r, err := n.client.GetRun(ctx, n.cfg.Name, key)
	if errors.Is(err, runs.ErrPaused) {
		return r, nil
	}
	return r, err
}

// reportFailure calls the failure hook, unless e is no failure or another scheduler has claimed it.
func (n *notifier) reportFailure(ctx context.Context, e Event) {
	outcome := e.Run.Outcome
	isFailure := outcome == runs.Failed || outcome == runs.Interrupted || outcome == runs.Missed
	if isFailure && n.claim(ctx, e.Run) {
		n.cfg.OnFailure(ctx, e)
	}
}

// claim also returns true if the cluster does not respond, because two notifications are better than none.
func (n *notifier) claim(ctx context.Context, r runs.Run) bool {
	ctx, cancel := context.WithTimeout(ctx, n.cfg.Timeout)
	defer cancel()

	backend, _ := n.client.Runs() // the scheduler has used it
	claim := runs.Claim{Ref: leases.Ref{Name: n.cfg.Name, Token: r.Token}, Key: r.Key, ID: leases.NewID()}
	for try := 0; ; try++ {
		first, err := backend.ClaimFailure(ctx, claim)
		if err == nil {
			return first
		}

		select {
		case <-time.After(retry.FullJitter(try, time.Second, time.Second)):
		case <-ctx.Done():
			return true
		}
	}
}
