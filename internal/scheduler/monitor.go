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

	// checkInterval is the longest time between two checks, and recheckInterval that after an error.
	checkInterval   = time.Minute
	recheckInterval = 5 * time.Second

	// longBacklog is the number of later runs and times from which a missed time may have unlisted ones before it.
	longBacklog = runs.MaxRecent - 4

	// maxSettled is the size at which the monitor forgets the attempts that are no longer listed.
	maxSettled = 16 * runs.MaxRecent
)

// attemptID identifies an attempt, or a missed time if it has no token.
type attemptID struct {
	key   string
	token tokens.Token
}

func idOf(r runs.Run) attemptID { return attemptID{r.Key, r.Token} }

// suspect is a key that may need a report.
type suspect struct {
	Event
	unchangedSince time.Time // when the monitor first read this record; zero before that
}

// monitor reports the keys that do not complete. It compares the records with the schedule in its own goroutine, so it
// need not know why a time did not run, and a run that hangs cannot delay it. It makes no calls while the scheduler's
// observations show that all is well.
type monitor struct {
	cfg    Config
	client Client
	hooks  *hookQueue
	id     leases.ID // of all claims, so that one can be repeated after an error
	wake   chan struct{}
	stop   func() // ends the monitor after a last check, and then closes hooks

	mu     sync.Mutex    // guards the next three fields
	listed runs.Job      // the latest observation
	lag    time.Duration // see plan.lag
	ended  []Event       // not yet in open

	// Only the monitor's goroutine uses the rest.
	since          time.Time          // of the first check
	checked        time.Time          // the times up to this one have been considered
	open           map[string]suspect // by key; they are read again at each check
	settled        map[attemptID]bool // reported, or in no need of that
	failingSince   time.Time          // zero after a check without errors
	outageReported bool
}

func startMonitor(ctx context.Context, c Client, cfg Config, hooks *hookQueue) *monitor {
	running, stop := context.WithCancel(context.WithoutCancel(ctx)) // the scheduler may add to hooks until stop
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

		last, cancel := context.WithTimeout(ctx, briefTimeout)
		defer cancel()
		if err := m.check(last); err != nil {
			m.reportUnclaimed()
		}
	}()
	return m
}

// observe takes in the job as the cluster has just returned it.
func (m *monitor) observe(job runs.Job, lag time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()

	m.listed = job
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

// observed returns the latest observation, and the time up to which starts should be recorded.
func (m *monitor) observed() (job runs.Job, now time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()

	for _, e := range m.ended {
		m.keepOpen(suspect{Event: e})
	}
	m.ended = nil
	return m.listed, time.Now().Add(-m.lag - startGrace)
}

// keepOpen has room for a whole backfill. Beyond that, only the recent runs are reported.
func (m *monitor) keepOpen(s suspect) {
	if _, known := m.open[s.Run.Key]; known || len(m.open) < runs.MaxTriggers {
		m.open[s.Run.Key] = s
	}
}

func (m *monitor) run(ctx context.Context) {
	for {
		_, now := m.observed()
		timer := time.NewTimer(min(m.cfg.Schedule.Next(now).Sub(now), checkInterval))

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
	if job.Lease == "" {
		return nil
	}
	if m.since.IsZero() {
		m.since = time.Now()
		m.checked = lastDecided(job)
	}

	limits := m.cutoffs(job, now)
	if len(m.suspects(job, limits)) > 0 {
		// During a long run the observation is old, and even the schedule may have changed.
		job, err := m.getJob(ctx)
		if err != nil {
			return err
		}

		limits = m.cutoffs(job, now)
		if err := m.examine(ctx, job, limits); err != nil {
			return err
		}
		m.forgetUnlisted(job)
	}

	m.checked = latest(m.checked, limits.late)
	return nil
}

// lastDecided returns the latest time among the recent runs that is completed or given up, or zero.
func lastDecided(job runs.Job) (at time.Time) {
	for _, r := range job.Recent {
		if r.Outcome == runs.Completed || r.GaveUp() {
			at = latest(at, runs.ScheduledTime(r.Key))
		}
	}
	return at
}

// cutoffs divides the times of a schedule.
type cutoffs struct {
	schedule *runs.Schedule
	expired  time.Time // times up to this one no longer run
	late     time.Time // times up to this one have expired, or should have started long ago
}

// cutoffs returns zero if the job has no schedule that this host can read.
func (m *monitor) cutoffs(job runs.Job, now time.Time) cutoffs {
	s := m.cfg.Schedule
	if job.Schedule != s.String() {
		var err error
		if s, err = runs.ParseSchedule(job.Schedule); err != nil {
			return cutoffs{}
		}
	}

	// A time of an earlier schedule runs in place of those that the current one has dropped.
	oldest := m.cfg.Policy.oldestDue(s, s.Latest(job.Since).Add(-time.Second), now)
	expired := earliest(cmp.Or(job.Due(s, oldest), oldest).Add(-time.Second), now)
	c := cutoffs{schedule: s, expired: expired, late: expired}

	// A scheduler that has just started is about to run the times that are late.
	if time.Since(m.since) >= runs.MaxLate {
		c.late = latest(expired, now.Add(-runs.MaxLate-m.cfg.Policy.StartDelay))
	}
	return c
}

// suspects returns the keys whose records must be read, in order.
func (m *monitor) suspects(job runs.Job, limits cutoffs) []suspect {
	found := map[string]suspect{}

	// The observation may be too old to list these, or a backlog may have pushed them out.
	if after := latest(m.checked, job.Since, limits.late.Add(-maxAge)); limits.late.After(after) {
		at := limits.schedule.Latest(limits.late)
		for ; at.After(after) && len(found) < runs.MaxRecent; at = previous(limits.schedule, at) {
			found[runs.ScheduledKey(at)] = suspect{Event: Event{Run: runs.MissedRun(at)}}
		}
	}

	if carried := runs.MissedRun(job.DueAtChange); job.DueAtChange.After(m.checked) && isDueBy(carried, limits.late) {
		found[carried.Key] = suspect{Event: Event{Run: carried}}
	}

	for _, r := range job.Recent {
		if r.Last || isDueBy(r, limits.late) {
			found[r.Key] = suspect{Event: Event{Run: r}}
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

// isSettled reports whether r is completed or reported, or an operator has dealt with it. An evicted time may be
// completed, so it counts too.
func (m *monitor) isSettled(r runs.Run) bool {
	byOperator := r.Outcome == runs.Cleared || r.Dropped
	return r.Outcome.Final() || r.Outcome == runs.Evicted || byOperator || m.settled[idOf(r)]
}

func (m *monitor) settle(r runs.Run) {
	m.settled[idOf(r)] = true
	delete(m.open, r.Key)
}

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
		r, err := m.reread(ctx, s.Run)
		if err != nil {
			return err
		}
		if m.isSettled(r) {
			m.settle(s.Run)
			continue
		}

		if r != s.Run || s.unchangedSince.IsZero() {
			s.Run, s.unchangedSince = r, time.Now()
		}
		m.keepOpen(s)
		if m.isIncomplete(s, limits) {
			incomplete = append(incomplete, s.Event)
		}
	}

	for _, e := range incomplete {
		first, err := m.claim(ctx, e.Run)
		if err != nil {
			return err
		}

		m.settle(e.Run)
		if first {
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
	return i >= longBacklog || i < 0 && len(job.Recent) >= longBacklog
}

// isIncomplete reports whether a key will not run again, or should have done so long ago.
func (m *monitor) isIncomplete(s suspect, limits cutoffs) bool {
	r := s.Run
	switch {
	case r.Outcome == runs.Started:
		return false
	case r.Outcome == runs.Missed, r.GaveUp():
		return true
	case r.Trigger == "" && isDueBy(r, limits.expired):
		return true
	}

	retryAt := s.unchangedSince.Add(m.cfg.Policy.retryDelay(m.cfg.Schedule, r))
	return time.Since(retryAt) >= runs.MaxLate
}

func (m *monitor) report(e Event) {
	if e.Run.Trigger != "" { // only a scheduler that has tried the key knows the time of the request
		e.TriggeredAt = cmp.Or(e.TriggeredAt, e.Run.StartedAt)
	}

	if !e.Run.GaveUp() { // the scheduler has logged that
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
	if m.outageReported || time.Since(m.failingSince) < runs.MaxLate {
		return
	}

	job, now := m.observed()
	if all := m.suspects(job, m.cutoffs(job, now)); len(all) > 0 {
		m.outageReported = true
		m.report(Event{Run: runs.Run{Key: all[0].Run.Key, Outcome: runs.Missed}, Unconfirmed: err})
	}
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

// getJob returns a job that an operator has removed as zero.
func (m *monitor) getJob(ctx context.Context) (runs.Job, error) {
	ctx, cancel := context.WithTimeout(ctx, m.cfg.Timeout)
	defer cancel()

	backend, _ := m.client.Runs() // the scheduler has used it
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
	r, err := c.GetRun(ctx, name, known.Key)
	if err != nil && !errors.Is(err, runs.ErrPaused) {
		return known, err
	}

	releasePending := r.Outcome == runs.Started && r.Token == known.Token && known.Outcome == runs.Interrupted
	if releasePending {
		r.Outcome = runs.Interrupted
	}
	return cmp.Or(r, known), nil
}

func (m *monitor) claim(ctx context.Context, r runs.Run) (first bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, m.cfg.Timeout)
	defer cancel()

	backend, _ := m.client.Runs()
	return backend.ClaimFailure(ctx, runs.Claim{
		Ref:    leases.Ref{Name: m.cfg.Name, Token: r.Token},
		Key:    r.Key,
		ID:     m.id,
		Silent: m.cfg.OnFailure == nil,
	})
}
