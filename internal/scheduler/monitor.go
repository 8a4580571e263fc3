package scheduler

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/tokens"
)

const (
	// startGrace lets a start that is in progress be recorded before its time counts as missed.
	startGrace = 2 * time.Second

	// checkInterval is the longest time between two checks.
	checkInterval = time.Minute

	// recheckInterval is the time until the next check after an error.
	recheckInterval = 5 * time.Second

	// longBacklog is a position near the end of a job's recent runs. If a missed time is that far back,
	// there may be earlier ones that are no longer listed.
	longBacklog = runs.MaxRecent - 4

	// maxSettled is the size at which the monitor forgets the attempts that are no longer listed.
	maxSettled = 16 * runs.MaxRecent
)

// monitor reports a job's keys that do not complete: scheduled times that were missed, and keys that
// were given up, which means that their last allowed attempt did not succeed. A report is a log line
// and a call of the OnFailure hook.
//
// The scheduler could report its own failures, but it cannot report a time that it never tried, as
// when an earlier run hangs. So the monitor has its own goroutine, and compares the cluster's records
// with the schedule. It need not know why a time did not run. Each check has three steps:
//
//  1. Find the suspects, the keys that may need a report, from the job as the scheduler last observed
//     it. If there are none, the check makes no calls.
//  2. Read each suspect's record. It is then settled (it needs no report), incomplete (it needs one),
//     or stays open for the next check.
//  3. Claim each incomplete key in the cluster. Every site has a monitor, and only the one that wins
//     the claim reports it.
//
// If the cluster is unreachable, the monitor reports without a claim, so a report may be duplicated.
type monitor struct {
	cfg    Config
	client Client
	hooks  *hookQueue
	id     leases.ID     // of all claims, so that one can be repeated after an error
	wake   chan struct{} // asks for a check now
	stop   func()        // ends the monitor after a last check, and then closes hooks

	mu    sync.Mutex    // guards the next three fields, which the scheduler sets
	job   runs.Job      // the latest observation; zero before the first
	lag   time.Duration // how long after this host the cluster's clock reaches a time
	ended []Event       // the attempts that have ended, and are not yet in open

	// Only the monitor's goroutine uses the rest.
	firstCheckAt   time.Time          // zero until a check has had an observation
	checked        time.Time          // the scheduled times up to this one have been considered
	open           map[string]suspect // by key; they are read again at each check
	settled        map[attemptID]bool // reported, or in no need of that
	failingSince   time.Time          // when the checks began to fail; zero after one succeeds
	outageReported bool               // a time that may be missed was reported since then
}

// attemptID identifies an attempt, or a missed time if it has no token.
type attemptID struct {
	key   string
	token tokens.Token
}

func idOf(r runs.Run) attemptID { return attemptID{key: r.Key, token: r.Token} }

// suspect is a key that may need a report.
type suspect struct {
	Event
	unchangedSince time.Time // when the monitor first read this record; zero before that
}

func suspectOf(r runs.Run) suspect { return suspect{Event: Event{Run: r}} }

// startMonitor starts a monitor, which runs until its stop function is called.
func startMonitor(ctx context.Context, c Client, cfg Config, hooks *hookQueue) *monitor {
	// The monitor closes hooks, so it must outlast ctx: the scheduler may add to them until stop.
	running, stop := context.WithCancel(context.WithoutCancel(ctx))
	m := &monitor{
		cfg:     cfg,
		client:  c,
		hooks:   hooks,
		id:      leases.NewID(),
		wake:    make(chan struct{}, 1),
		stop:    stop,
		open:    map[string]suspect{},
		settled: map[attemptID]bool{},
	}

	go func() {
		defer hooks.close()

		m.run(running)
		m.lastCheck(ctx)
	}()
	return m
}

// lastCheck reports an attempt that has ended just before the stop, because no later check will.
func (m *monitor) lastCheck(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, briefTimeout)
	defer cancel()

	if err := m.check(ctx); err != nil {
		m.reportUnclaimed()
	}
}

// observe takes in the job as the cluster has just returned it.
func (m *monitor) observe(job runs.Job, lag time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()

	m.job = job
	m.lag = lag
	signal(m.wake)
}

// attemptEnded takes in an attempt that may have been its key's last. The recent runs may not show it.
func (m *monitor) attemptEnded(e Event) {
	m.mu.Lock()
	defer m.mu.Unlock()

	m.ended = append(m.ended, e)
	signal(m.wake)
}

// observed returns the latest observation, and the time up to which the cluster should have recorded
// all starts. It also opens the attempts that have ended since the last call.
func (m *monitor) observed() (job runs.Job, now time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()

	for _, e := range m.ended {
		m.keepOpen(suspect{Event: e})
	}
	m.ended = nil

	return m.job, time.Now().Add(-m.lag - startGrace)
}

// keepOpen has the next check read a key again. There is room for a full queue of triggers. Beyond
// that, only the keys among the job's recent runs are reported.
func (m *monitor) keepOpen(s suspect) {
	_, known := m.open[s.Run.Key]
	if known || len(m.open) < runs.MaxTriggers {
		m.open[s.Run.Key] = s
	}
}

// run checks just after each scheduled time, when the scheduler has news, and at least every
// checkInterval.
func (m *monitor) run(ctx context.Context) {
	for {
		_, now := m.observed()
		untilNext := m.cfg.Schedule.Next(now).Sub(now)
		timer := time.NewTimer(min(untilNext, checkInterval))

		err := m.check(ctx)
		if err == nil {
			m.failingSince = time.Time{}
			m.outageReported = false
		} else if ctx.Err() == nil {
			m.checkFailed(err)
			timer.Reset(recheckInterval)
		}

		select {
		case <-timer.C:
		case <-m.wake:
		case <-ctx.Done():
			return
		}
	}
}

// check reports the keys that are incomplete by now.
func (m *monitor) check(ctx context.Context) error {
	job, now := m.observed()
	hasObservation := job.Lease != ""
	if !hasObservation {
		return nil
	}

	// Begin where the job's earlier schedulers have left off.
	if m.firstCheckAt.IsZero() {
		m.firstCheckAt = time.Now()
		m.checked = lastDecided(job)
	}

	limits := m.cutoffs(job, now)
	if len(m.suspects(job, limits)) > 0 {
		// During a long run the observation is old, and even the schedule may have changed.
		current, err := m.getJob(ctx)
		if err != nil {
			return err
		}

		limits = m.cutoffs(current, now)
		if err := m.examine(ctx, current, limits); err != nil {
			return err
		}
		m.forgetUnlisted(current)
	}

	m.checked = latest(m.checked, limits.late)
	return nil
}

// lastDecided returns the latest time among the recent runs that is completed or given up, or zero.
func lastDecided(job runs.Job) time.Time {
	var at time.Time
	for _, r := range job.Recent {
		if r.Outcome == runs.Completed || r.GaveUp() {
			at = latest(at, runs.ScheduledTime(r.Key))
		}
	}
	return at
}

// cutoffs says which times of a schedule should be done. The zero value says that none should.
//
// Take an hourly job without catch-up or start delay, and runs.MaxLate of 10 minutes. At 05:05, both
// cutoffs are just before 05:00. At 05:15, late is 05:05: the time 05:00 may still run, but should
// have started.
type cutoffs struct {
	schedule *runs.Schedule
	expired  time.Time // times up to this one no longer run, because later ones have replaced them
	late     time.Time // times up to this one have expired, or should have started long ago
}

// cutoffs applies the job's schedule in the cluster, which another site may have changed. It returns
// zero if the job has no schedule that this host can read.
func (m *monitor) cutoffs(job runs.Job, now time.Time) cutoffs {
	schedule := m.cfg.Schedule
	if job.Schedule != schedule.String() {
		var err error
		schedule, err = runs.ParseSchedule(job.Schedule)
		if err != nil {
			return cutoffs{}
		}
	}

	// Find the oldest key that may still run. Include one time from before the schedule took effect at
	// job.Since, because the last time of the previous schedule runs in its place. job.Due makes that
	// substitution, and returns zero if there is no such time.
	beforeChange := schedule.Latest(job.Since).Add(-resolution)
	oldest := m.cfg.Policy.oldestDue(schedule, beforeChange, now)
	oldestKey := cmp.Or(job.Due(schedule, oldest), oldest)
	expired := earliest(oldestKey.Add(-resolution), now)

	// A scheduler that has just started is about to run the times that are late, so at first only the
	// expired ones count.
	late := expired
	hadTimeToCatchUp := time.Since(m.firstCheckAt) >= runs.MaxLate
	if hadTimeToCatchUp {
		late = latest(expired, now.Add(-runs.MaxLate-m.cfg.Policy.StartDelay))
	}

	return cutoffs{schedule: schedule, expired: expired, late: late}
}

// suspects returns the keys whose records must be read, in order. If several sources have a key, the
// later one below knows more about it, and wins.
func (m *monitor) suspects(job runs.Job, limits cutoffs) []suspect {
	found := map[string]suspect{}

	// Take the times that have become late since the last check from the schedule. The observation may
	// be too old to list them, or a backlog may have pushed them out.
	after := latest(m.checked, job.Since, limits.late.Add(-maxAge))
	if limits.late.After(after) {
		at := limits.schedule.Latest(limits.late)
		for at.After(after) && len(found) < runs.MaxRecent {
			found[runs.ScheduledKey(at)] = suspectOf(runs.MissedRun(at))
			at = previous(limits.schedule, at)
		}
	}

	// The last time of the previous schedule, job.DueAtChange, is not among those.
	carried := runs.MissedRun(job.DueAtChange)
	if job.DueAtChange.After(m.checked) && isDueBy(carried, limits.late) {
		found[carried.Key] = suspectOf(carried)
	}

	// Add the recent runs that are at their last attempt, or should be done.
	for _, r := range job.Recent {
		if r.Last || isDueBy(r, limits.late) {
			found[r.Key] = suspectOf(r)
		}
	}

	maps.DeleteFunc(found, func(_ string, s suspect) bool { return m.isSettled(s.Run) })
	maps.Copy(found, m.open)

	return slices.SortedFunc(maps.Values(found), func(a, b suspect) int { return cmp.Compare(a.Run.Key, b.Run.Key) })
}

// isDueBy reports whether r is for a scheduled time up to limit.
func isDueBy(r runs.Run, limit time.Time) bool {
	at := runs.ScheduledTime(r.Key)
	return !at.IsZero() && !at.After(limit)
}

// isSettled reports whether r is completed or reported, or an operator has dealt with it. An evicted
// time, whose record is gone, may be completed, so it counts too.
func (m *monitor) isSettled(r runs.Run) bool {
	byOperator := r.Outcome == runs.Cleared || r.Dropped
	return r.Outcome.Final() || r.Outcome == runs.Evicted || byOperator || m.settled[idOf(r)]
}

// settle notes that r needs no further checks. A later attempt at its key may.
func (m *monitor) settle(r runs.Run) {
	m.settled[idOf(r)] = true
	delete(m.open, r.Key)
}

// forgetUnlisted limits the size of m.settled. It keeps the keys that could become suspects again:
// those among the recent runs, and the times after m.checked.
func (m *monitor) forgetUnlisted(job runs.Job) {
	if len(m.settled) < maxSettled {
		return
	}

	maps.DeleteFunc(m.settled, func(id attemptID, _ bool) bool {
		listed := slices.ContainsFunc(job.Recent, func(r runs.Run) bool { return r.Key == id.key })
		return !listed && !runs.ScheduledTime(id.key).After(m.checked)
	})
}

// examine reads the suspects' records, and reports those that are incomplete.
func (m *monitor) examine(ctx context.Context, job runs.Job, limits cutoffs) error {
	var incomplete []Event
	for _, s := range m.suspects(job, limits) {
		current, err := m.reread(ctx, s.Run)
		if err != nil {
			return err
		}
		if m.isSettled(current) {
			m.settle(s.Run)
			continue
		}

		// isIncomplete counts a retry's delay from when the monitor first saw this record.
		if current != s.Run || s.unchangedSince.IsZero() {
			s.Run = current
			s.unchangedSince = time.Now()
		}

		// Even an incomplete key stays open until it is claimed, in case the claim fails.
		m.keepOpen(s)
		if m.isIncomplete(s, limits) {
			incomplete = append(incomplete, s.Event)
		}
	}

	for _, e := range incomplete {
		won, err := m.claim(ctx, e.Run)
		if err != nil {
			return err
		}

		m.settle(e.Run)
		if won {
			e.More = isFarBack(job, e.Run)
			m.report(e)
		}
	}
	return nil
}

// isFarBack reports whether r is a missed time at or beyond the end of the recent runs.
func isFarBack(job runs.Job, r runs.Run) bool {
	if r.Outcome != runs.Missed {
		return false
	}

	i := slices.IndexFunc(job.Recent, func(listed runs.Run) bool { return listed.Key == r.Key })
	if i < 0 {
		return len(job.Recent) >= longBacklog
	}
	return i >= longBacklog
}

// isIncomplete reports whether a key will not run again, or should have done so long ago.
func (m *monitor) isIncomplete(s suspect, limits cutoffs) bool {
	r := s.Run
	switch {
	case r.Outcome == runs.Started: // a run may take as long as it needs
		return false
	case r.Outcome == runs.Missed, r.GaveUp():
		return true
	case r.Trigger == "" && isDueBy(r, limits.expired): // only a trigger is retried after that
		return true
	}

	// The key awaits a retry. It is incomplete if that is long overdue, and no site has started it.
	retryAt := s.unchangedSince.Add(m.cfg.Policy.retryDelay(m.cfg.Schedule, r))
	return time.Since(retryAt) >= runs.MaxLate
}

// report logs an incomplete key, and queues its hook.
func (m *monitor) report(e Event) {
	// Only a scheduler that has tried a triggered key knows the time of the request.
	if e.Run.Trigger != "" {
		e.TriggeredAt = cmp.Or(e.TriggeredAt, e.Run.StartedAt)
	}

	// The scheduler logs it when it gives a key up.
	if !e.Run.GaveUp() {
		m.cfg.Warnf("cron %s", e.Message(m.cfg.Name, time.UTC))
	}

	m.hooks.add(e)
}

// checkFailed reports what it can without the cluster, because two notifications are better than none.
func (m *monitor) checkFailed(err error) {
	m.failingSince = cmp.Or(m.failingSince, time.Now())
	if time.Since(m.failingSince) >= m.cfg.Timeout {
		m.reportUnclaimed()
	}

	// In a long outage, warn once that a time may be missed. Another site may well have run it.
	if m.outageReported || time.Since(m.failingSince) < runs.MaxLate {
		return
	}

	job, now := m.observed()
	suspects := m.suspects(job, m.cutoffs(job, now))
	if len(suspects) == 0 {
		return
	}

	m.outageReported = true
	m.report(Event{Run: runs.Run{Key: suspects[0].Run.Key, Outcome: runs.Missed}, Unconfirmed: err})
}

// reportUnclaimed reports the keys that are known to be given up. Another site may report them too.
func (m *monitor) reportUnclaimed() {
	for _, s := range m.open {
		if s.Run.GaveUp() && !m.isSettled(s.Run) {
			m.settle(s.Run)
			m.report(s.Event)
		}
	}
}

// getJob reads the job from the cluster. It returns zero if an operator has removed the job.
func (m *monitor) getJob(ctx context.Context) (runs.Job, error) {
	ctx, cancel := context.WithTimeout(ctx, m.cfg.Timeout)
	defer cancel()

	backend, _ := m.client.Runs() // it cannot fail, because the scheduler has observed the job
	details, err := backend.GetJob(ctx, m.cfg.Name)
	if isInvalid(err) {
		return runs.Job{}, nil
	}
	return details.Job, err
}

func (m *monitor) reread(ctx context.Context, known runs.Run) (runs.Run, error) {
	ctx, cancel := context.WithTimeout(ctx, m.cfg.Timeout)
	defer cancel()

	return reread(ctx, m.client, m.cfg.Name, known)
}

// reread returns the current record of a key. It returns known if there is none, and after an error.
func reread(ctx context.Context, c Client, name string, known runs.Run) (runs.Run, error) {
	// The record is valid even if the job is paused.
	current, err := c.GetRun(ctx, name, known.Key)
	if err != nil && !errors.Is(err, runs.ErrPaused) {
		return known, err
	}

	// The cluster shows an interrupted attempt as started until its lease has ended.
	releasePending := current.Outcome == runs.Started && current.Token == known.Token &&
		known.Outcome == runs.Interrupted
	if releasePending {
		current.Outcome = runs.Interrupted
	}

	return cmp.Or(current, known), nil
}

// claim asks the cluster for the right to report r. A claim without a hook is silent, so that it does
// not keep a site that has one from sending the notification.
func (m *monitor) claim(ctx context.Context, r runs.Run) (won bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, m.cfg.Timeout)
	defer cancel()

	backend, _ := m.client.Runs() // as in getJob
	return backend.ClaimFailure(ctx, runs.Claim{
		Ref:    leases.Ref{Name: m.cfg.Name, Token: r.Token},
		Key:    r.Key,
		ID:     m.id,
		Silent: m.cfg.OnFailure == nil,
	})
}
