package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/internal/retry"
	"github.com/coordd/coordd/internal/scheduler"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// cronTimeout limits the calls of a job that must not wait for the end of an outage.
const cronTimeout = 15 * time.Second

// ignoreHostZone makes Schedule.ZoneWarning consider only a zone that CRON_TZ or TZ sets.
const ignoreHostZone = false

// cronWorker is one call of Client.Cron. A scheduler.Scheduler decides when the job runs, and the
// worker does the rest: it calls the application's function (see cron_attempt.go) and its callbacks,
// and tells the scheduler when to stop.
//
// It stops in two steps. When the caller's context ends, it starts no more runs, and drains: it lets
// the current one finish. When the limit of WithDrain runs out, it interrupts that run. Close does
// both at once.
type cronWorker struct {
	client   *Client
	name     string
	schedule *runs.Schedule
	work     func(context.Context, CronRun) error
	options  cronOptions

	caller context.Context // from Cron
	stop   context.Context // ends shortly after caller, or when Close starts
	abort  context.Context // ends when the drain runs out, or when Close starts

	// Only the goroutine of Cron uses these.
	accepted  bool // the cluster has recorded the schedule
	connected bool // Connect has reached a node and checked the TTL
}

// run schedules the job until ctx ends, the client closes or the cluster refuses the job.
func (w *cronWorker) run(ctx context.Context, group *scheduler.Group) error {
	stop, cancel := mergeCancel(ctx, w.client.callsCtx)
	defer cancel()

	drained, cancelDrained := outlast(ctx, w.options.drain)
	defer cancelDrained()
	abort, cancelAbort := mergeCancel(drained, w.client.callsCtx)
	defer cancelAbort()

	w.caller = ctx
	w.stop = stop
	w.abort = abort

	if warning := w.schedule.ZoneWarning(time.Now(), ignoreHostZone); warning != "" {
		w.warnf("%s", warning)
	}

	leave := w.joinGroup(group)
	defer leave()

	s := scheduler.New(group, w.schedulerConfig())
	for failures := 0; ; failures++ {
		err := w.runScheduler(s)
		switch {
		case ctx.Err() != nil, errors.Is(err, leases.ErrClosed):
			return err
		case w.Stopping():
			return errors.Join(errClosed, err)
		case !w.accepted && !errors.Is(err, leases.ErrExhausted): // refused from the start
			return err
		}

		// The cluster is full, or its settings have changed. Keep trying, because nothing else would restart
		// the job once an operator has repaired that.
		group.Block(w.name)
		delay := retry.Exponential(failures, time.Second, time.Minute)
		w.warnf("cron %s: not scheduled: %v; retrying in %v", w.name, err, delay)
		sleep(w.stop, w.client.clock, delay)
	}
}

// joinGroup lists the job in the group's heartbeats, which tell the cluster that it has a scheduler,
// and as draining once the caller's context has ended.
func (w *cronWorker) joinGroup(group *scheduler.Group) (leave func()) {
	group.Add(w.name, scheduler.Definition(w.schedule, w.options.policy, w.options.atMost))

	drained := make(chan struct{})
	stop := context.AfterFunc(w.caller, func() {
		defer close(drained)
		group.Drain(w.name)
	})

	return func() {
		if !stop() {
			<-drained // or it could drain a later job with this name
		}

		group.Remove(w.name)
		group.Flush(w.client.ctx)
	}
}

// runScheduler runs s, and then gives the remaining callbacks the time of one to finish.
func (w *cronWorker) runScheduler(s *scheduler.Scheduler) error {
	ctx, cancel := context.WithCancel(context.WithoutCancel(w.caller))
	defer cancel()

	err := s.Run(ctx)

	select {
	case <-s.HooksDone():
	case <-time.After(w.options.policy.HookTimeout):
	}
	return err
}

func (w *cronWorker) schedulerConfig() scheduler.Config {
	cfg := scheduler.Config{
		Name:     w.name,
		Schedule: w.schedule,
		Policy:   w.options.policy,
		Worker:   w,
		Started:  time.Now(),
		Timeout:  cronTimeout,
		Clock:    w.client.clock,
		Infof:    w.infof,
		Warnf:    w.warnf,
	}

	if w.options.onSuccess != nil {
		cfg.OnSuccess = func(ctx context.Context, e scheduler.Event) { w.callBack(ctx, e, w.options.onSuccess) }
	}
	if w.options.onFailure != nil {
		cfg.OnFailure = w.reportFailure
	}
	return cfg
}

// Stopping implements scheduler.Worker. It does not use w.stop, which may end a little later.
func (w *cronWorker) Stopping() bool { return w.caller.Err() != nil || w.client.callsCtx.Err() != nil }

// Wait implements scheduler.Worker. It calls f with a context that also ends when the worker stops.
func (w *cronWorker) Wait(ctx context.Context, f func(context.Context)) {
	ctx, cancel := mergeCancel(ctx, w.stop)
	defer cancel()

	f(ctx)
}

// Call implements scheduler.Worker, in the same way as Wait.
func (w *cronWorker) Call(ctx context.Context, f func(context.Context) error) (err error) {
	w.Wait(ctx, func(ctx context.Context) { err = f(ctx) })
	return err
}

// Connect implements scheduler.Worker, and reports whether the client has reached a node. It also
// checks the TTL against the cluster's limit, which would otherwise fail only at the first scheduled
// time.
func (w *cronWorker) Connect(context.Context) (bool, error) {
	if w.connected {
		return true, nil
	}

	ctx, cancel := withTimeout(w.stop, cronTimeout)
	defer cancel()

	info, err := w.client.Info(ctx)
	connected := err == nil // otherwise the scheduler asks again

	ttl := w.options.lease.ttl
	if connected && leases.DomainOf(w.name) == "" && ttl > info.MaxTTL {
		return false, leases.Invalidf("ttl", ttl, "at most %v, the members' max-ttl", info.MaxTTL)
	}

	w.accepted = true
	w.connected = connected
	return connected, nil
}

func (w *cronWorker) reportFailure(ctx context.Context, e scheduler.Event) {
	failure := w.describeFailure(ctx, e)
	w.callBack(ctx, e, func(ctx context.Context, r CronRun) { w.options.onFailure(ctx, r, failure) })
}

// describeFailure asks the cluster for the reason, because the attempt may have run in another process.
func (w *cronWorker) describeFailure(ctx context.Context, e scheduler.Event) error {
	r := e.Run
	summary := errors.New(e.Message(w.name, w.schedule.Location()))
	if r.Outcome == runs.Missed {
		return summary
	}

	ctx, cancel := withTimeout(ctx, abandonTimeout)
	defer cancel()

	backend, _ := w.client.Runs() // the scheduler has used it
	for n := 1; ctx.Err() == nil; n++ {
		job, err := backend.GetJob(ctx, w.name)
		last := job.LastFailure
		if last.Run.Token == r.Token && last.Reason != "" {
			return fmt.Errorf("%w: %s", summary, last.Reason)
		}

		// A member stores the reason just after the result. Tokens increase with each grant, so
		// unless a later run's failure has taken its place, this one's reason may still arrive.
		pending := err == nil && r.CountsAsFailure() && last.Run.Token <= r.Token
		if !pending {
			break
		}
		sleep(ctx, w.client.clock, backoff(n, maxRequestTimeout))
	}

	return summary
}

// callBack calls one of the application's callbacks for e, with a timeout.
func (w *cronWorker) callBack(ctx context.Context, e scheduler.Event, f func(context.Context, CronRun)) {
	if ctx.Err() != nil {
		w.warnf("cron %s: stopped before the callback for key %q", w.name, e.Run.Key)
		return
	}

	ctx, cancel := context.WithTimeout(ctx, w.options.policy.HookTimeout)
	defer cancel()

	_ = w.client.invoke(ctx, w.name, "a job's callback", func() error { // invoke logs a panic
		f(ctx, w.cronRun(e.Run, e.TriggeredAt))
		return nil
	})
}

// cronRun adds the time to r. The key of an extra run has none, so that gets the time of its trigger.
func (w *cronWorker) cronRun(r runs.Run, triggeredAt time.Time) CronRun {
	at := cmp.Or(runs.ScheduledTime(r.Key), triggeredAt)
	return CronRun{Run: r, Time: at.In(w.schedule.Location())}
}

func (w *cronWorker) infof(format string, args ...any) {
	w.client.log.Info(fmt.Sprintf(format, args...), "lease", w.name)
}

func (w *cronWorker) warnf(format string, args ...any) {
	w.client.log.Warn(fmt.Sprintf(format, args...), "lease", w.name)
}
