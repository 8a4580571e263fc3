package drill

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/scheduler/clienthook"
	"github.com/coordd/coordd/leases/runs"
)

var jobSchedule, _ = runs.ParseSchedule("*/5 * * * * *")

// scheduledJob counts the runs of a job with two schedulers. Each tries every time, even if it is late.
type scheduledJob struct {
	name      string
	from      time.Time
	close     func() // stops the schedulers and removes the job
	removeErr error

	mu       sync.Mutex // guards the fields below
	until    time.Time  // later times are not due; zero while the scenario runs
	active   int        // schedulers
	ran      map[time.Time]int
	maxDelay time.Duration
	err      error // the first of any scheduler
}

func (s *script) startJob() error {
	j := &scheduledJob{name: s.leaseName("scheduled"), from: time.Now(), ran: map[time.Time]int{}, active: 2}
	a, errA := s.newClient("cron1")
	b, errB := s.newClient("cron2")
	if err := cmp.Or(errA, errB); err != nil {
		return err
	}

	ctx, stop := context.WithCancel(s.ctx)
	var running sync.WaitGroup
	s.job, j.close = j, sync.OnceFunc(func() {
		stop()
		running.Wait()
		ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
		defer cancel()
		for ; ctx.Err() == nil; s.sleep(ctx, time.Second) {
			_, err := a.conn.Runs().RemoveJob(ctx, j.name, "")
			if j.removeErr = err; err == nil {
				return
			}
		}
		j.removeErr = fmt.Errorf("cannot remove job %s: %w", j.name, j.removeErr)
	})

	running.Go(func() { j.schedule(ctx, a) })
	running.Go(func() { j.schedule(ctx, b) })
	return nil
}

func (j *scheduledJob) locked(f func()) {
	j.mu.Lock()
	defer j.mu.Unlock()
	f()
}

func (j *scheduledJob) schedule(ctx context.Context, c *drillClient) {
	_, _, err := clienthook.Of(c.client).DueKey(ctx, j.name, jobSchedule, j.from) // records the schedule
	for at, over := jobSchedule.Next(j.from), false; err == nil; at = jobSchedule.Next(at) {
		c.runner.sleep(ctx, time.Until(at))
		j.locked(func() { over = !j.until.IsZero() && at.After(j.until) })
		if over {
			break
		}
		_, _, err = c.client.RunOnce(ctx, j.name, runs.ScheduledKey(at), func(ctx context.Context, _ runs.Run) error {
			l, _ := client.FromContext(ctx)
			defer c.beginHold(l).End()
			j.locked(func() { j.ran[at], j.maxDelay = j.ran[at]+1, max(j.maxDelay, time.Since(at)) })
			c.runner.sleep(ctx, writeInterval)
			return nil
		}, client.WithTTL(c.runner.times.ttl))
	}

	j.locked(func() { j.active, j.err = j.active-1, cmp.Or(j.err, err) })
}

// finishJob waits until both schedulers have tried every time so far.
func (s *script) finishJob() error {
	j := s.job
	j.locked(func() { j.until = time.Now() })
	err := s.waitFor(s.ctx, s.times.recoveryTimeout(), "the scheduled job to catch up", func(view) (done bool) {
		j.locked(func() { done = j.active == 0 })
		return done
	})
	j.locked(func() { err = cmp.Or(j.err, err) })
	return err
}

// checkJob requires that the schedulers have stopped.
func (f *findings) checkJob(j *scheduledJob) {
	f.summary[Schedule] = fmt.Sprintf("%d times, each tried by two schedulers; the longest delay was %.1fs",
		len(j.ran), j.maxDelay.Seconds())
	if j.until.IsZero() {
		f.unknown[Schedule] = "the drill ended early"
	}
	for at := jobSchedule.Next(j.from); !at.After(j.until) || j.ran[at] > 0; at = jobSchedule.Next(at) {
		if j.ran[at] != 1 {
			f.add(Schedule, fmt.Sprintf("%s ran %d times", runs.ScheduledKey(at), j.ran[at]))
		}
	}
}
