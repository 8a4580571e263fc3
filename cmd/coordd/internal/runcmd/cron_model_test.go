package runcmd

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/coordd/coordd/leases/runs"
)

// This file is the reference model of TestCronSimulation. It restates "coordd cron" in cli_notes.md, and "The first
// time" and "Changes" in docs/reference/schedules.md. Change it together with them.

const (
	day = 24 * time.Hour
	// maxEarly is how long before a time a call counts for it.
	maxEarly = 10 * time.Second
	// promptly allows for requests and polling where the reference says "at once". It is less than any retry delay.
	promptly = 15 * time.Second
)

func latest(times ...time.Time) time.Time { return slices.MaxFunc(times, time.Time.Compare) }

// timetable is a schedule whose times the model can compute without the parser.
type timetable struct {
	expr    string
	period  time.Duration
	minutes []time.Duration // after the start of each period; a week starts on Monday
}

func (s *timetable) latest(t time.Time) (at time.Time) {
	for _, m := range s.minutes {
		at = latest(at, t.Add(-m*time.Minute).Truncate(s.period).Add(m*time.Minute))
	}
	return at.UTC()
}

func (s *timetable) before(t time.Time) time.Time { return s.latest(t.Add(-1)) }

func (s *timetable) next(t time.Time) time.Time {
	at := s.latest(t.Add(s.period))
	for s.before(at).After(t) {
		at = s.before(at)
	}
	return at
}

func (s *timetable) interval(t time.Time) time.Duration { return s.next(t).Sub(s.latest(t)) }

// due returns the time that a call at t counts for.
func (s *timetable) due(t time.Time) time.Time { return s.latest(t.Add(maxEarly)) }

// edit is the effect of a schedule's last change.
type edit struct {
	since   time.Time // only later times run
	carried time.Time // the old schedule's last time, which runs in place of the others; may be zero
}

func (e edit) key(t time.Time) time.Time {
	if t.After(e.since) {
		return t
	}
	return e.carried
}

// caller is the model of one process: coordd cron, coordd run --schedule or coordd run --once.
type caller struct {
	name                   string
	cron                   bool
	table                  *timetable // nil with --once
	key                    time.Time  // the one that coordd run must run, or zero
	startDelay, retryDelay time.Duration
	catchUp                int

	started, called time.Time // by its own clock
	firstCall       time.Time
	granted         time.Time // when it last got the lease
	edit            edit      // as of that call
	first           time.Time // it may run only later times
	settled         time.Time // it need run only later times
	attempt         time.Time // the key of its last attempt
	chosen          time.Time // the same, without triggers
	endedAt         time.Time // when its last command ended, or its result was recorded
	canceledAt      time.Time // when that attempt was canceled
	owed, owedSince time.Time // the time that it should start

	lostSince map[time.Time]time.Time // the times that it should report

	running, recording bool
	succeeded          bool // its last command did all of its work
	signals            []syscall.Signal
	stopBy             time.Time
	mayStart           bool // it held the lease at the first signal, and had not started the command
	mayFail, mustFail  bool // its exit code
	gone               bool
}

// keyState is what has happened to a key since it was last cleared.
type keyState struct {
	attempts uint32
	outcome  runs.Outcome
	trigger  string // the latest that started it
	last     bool   // a scheduler has reached its limit
	failures uint32
	byHand   bool // coordd run made the latest attempt, and reports to its own caller

	retryFrom time.Time // the earliest end of the delay after a failure, at every site
}

// model checks the events of one job. Times are in UTC, so they can be map keys. It is not safe for concurrent use.
type model struct {
	controls
	reports
	offset time.Duration // of the cluster's clock from the hosts'
	period time.Duration // of all schedules, or 0 if they differ

	maxAttempts, maxFailures uint32 // of every scheduler

	callers      []*caller
	table        *timetable
	tableFrom    time.Time
	earlier      map[*timetable][][2]time.Time // from and until when the job had each schedule
	edit         edit
	editors      map[*caller]bool
	keys         map[time.Time]keyState
	mostAttempts map[time.Time]uint32 // a scheduler need not notice a clear, so these three ignore it
	givenUp      map[time.Time]bool
	lastDone     time.Time
	scheduled    map[time.Time]bool       // the keys that a schedule has started
	expected     map[time.Time]*timetable // the times that must be listed
	dropped      []time.Time
	paused, down bool
	refusing     bool      // no scheduler can start a key
	retryBy      time.Time // when all retry delays have ended
	excusedUntil time.Time // nothing has to start before then

	property  string // if set, the only one that is checked
	trace     []string
	violation string // the first one, as "property: details"
}

func (m *model) now() time.Time { return time.Now().Add(m.offset).UTC().Truncate(time.Millisecond) }

func (m *model) logf(format string, args ...any) {
	if m.violation == "" {
		m.trace = append(m.trace, time.Now().UTC().Format("01-02 15:04:05.000 ")+fmt.Sprintf(format, args...))
	}
}

func (m *model) require(ok bool, format string, args ...any) {
	if !ok && m.violation == "" && strings.HasPrefix(format, m.property) {
		m.logf("violation")
		m.violation = fmt.Sprintf(format, args...)
	}
}

func (m *model) excuse(d time.Duration) { m.excusedUntil = latest(m.excusedUntil, time.Now().Add(d)) }

// expect notes the times of s that have come since from.
func (m *model) expect(s *timetable, from time.Time) {
	for at := s.latest(m.now()); at.After(from); at = s.before(at) {
		m.expected[at] = s
	}
}

// scheduleSet handles a call that has recorded c's schedule.
func (m *model) scheduleSet(c *caller, job runs.Job) {
	started, warnings := c.started.Add(m.offset), strings.Join(job.Warnings, "\n")
	m.require(job.Schedule == c.table.expr, "change: the schedule is %q after a call of %s", job.Schedule, c.name)
	if m.table != c.table {
		m.change(c, started, warnings)
	}
	if c.called.IsZero() {
		c.first = slices.MinFunc([]time.Time{started, m.edit.since}, time.Time.Compare)

		// It also retries an unfinished run of the old schedule.
		carried := m.keys[m.edit.carried]
		unfinished := carried.outcome == runs.Interrupted || carried.outcome == runs.Failed
		if unfinished && !carried.last {
			c.first = c.table.latest(c.first).Add(-1)
		}

		c.settled = c.first
		c.firstCall = time.Now()
	}
	m.nextOwed(c) // what it has settled stays so after a change
	c.called, c.edit = time.Now(), m.edit
	if !c.cron {
		c.key = cmp.Or(c.edit.key(c.table.due(c.started)), c.edit.key(c.table.due(m.now())))
	}
}

// change gives the job the schedule of c.
func (m *model) change(c *caller, started time.Time, warnings string) {
	old, s, now := m.table, c.table, m.now()
	from, limit := started, 10*time.Minute
	if old == nil && len(m.keys) == 0 {
		limit = day
	}
	had := slices.ContainsFunc(m.earlier[s], func(span [2]time.Time) bool {
		return span[0].Before(s.due(started).Add(-1)) && !span[1].Before(s.before(s.due(started)))
	})
	inTime := !c.cron && (had || started.Sub(s.due(started)) <= limit)
	if inTime {
		from = s.due(started).Add(-1)
	}
	e, passed := edit{since: from}, s.latest(from)
	var dropped time.Time
	if old != nil {
		m.expect(old, m.tableFrom)
		warned := strings.Contains(warnings, "give all of its schedulers")
		m.require(warned || c.cron, "warning: got %q after a change", warnings) // heartbeats compare those of cron
		e.carried = m.edit.key(old.due(now))
		m.earlier[old] = append(m.earlier[old], [2]time.Time{m.tableFrom, latest(now, e.carried)})
	}
	if last := e.carried; !last.IsZero() {
		first := s.next(last)
		if first.After(from) && first.Sub(last) <= min(old.interval(now), s.interval(last), s.interval(first))/2 {
			dropped = first
		}
		e.since = latest(from, last, dropped)
	}
	if !inTime && passed.After(e.carried) && (!c.cron || !e.carried.IsZero()) {
		dropped, m.expected[passed] = passed, s
	}
	if !dropped.IsZero() {
		m.dropped = append(m.dropped, dropped)
		m.require(strings.Contains(warnings, "--once "+runs.ScheduledKey(dropped)), "warning: %q lacks %v",
			warnings, dropped)
	}
	m.table, m.tableFrom, m.edit, m.editors[c] = s, from, e, true
	m.logf("%s changes the schedule: since %v, carried %v", c.name, e.since, e.carried)
}

// backlog returns the times after from that c may run at now, in order.
func (m *model) backlog(c *caller, from, now time.Time) (times []time.Time) {
	reached := now.Add(min(0, m.offset))
	at := c.table.latest(reached)
	for ; at.After(from) && len(times) <= c.catchUp && reached.Sub(at) < 30*day; at = c.table.before(at) {
		times = append(times, at)
	}
	slices.Reverse(times)
	return times
}

// nextOwed returns the time that c has to run next, or zero.
func (m *model) nextOwed(c *caller) time.Time {
	if c.called.IsZero() {
		return c.started // it must at least call
	}
	for _, at := range m.backlog(c, c.settled, time.Now()) {
		key := c.edit.key(at)
		if at.After(m.lastDone) && key.After(m.lastDone) && !m.givenUp[key] &&
			!m.dismissed[key] && !m.inPause(key) {
			return at
		}
		c.settled = at
	}
	return time.Time{}
}

// exhausted reports whether schedulers must not try a key again.
func (m *model) exhausted(k keyState) bool {
	return k.attempts >= m.maxAttempts || k.failures >= m.maxFailures
}

// startAt returns when c may start a time.
func (c *caller) startAt(at time.Time) time.Time {
	return at.Add(min(c.startDelay, c.table.interval(at)/2))
}

// attemptStarted handles a start that the cluster has recorded.
func (m *model) attemptStarted(c *caller, r runs.Run, trigger string) {
	key := keyOf(r.Key)
	k := m.keys[key]
	m.logf("%s starts attempt %d of %s", c.name, r.Attempt, r.Key)
	m.require(k.outcome != runs.Completed, "repeat: %v is completed", key)
	m.require(!m.paused, "pause: %v starts", key)
	attempts := m.checkControls(r, trigger)
	m.require(!c.cron || attempts == 0 || !m.exhausted(k), "attempts: %v has had %d", key, attempts)
	m.require(r.Attempt == attempts+1 && (r.Previous != "") == (k.attempts > 0), "record: %#v follows %v", r, k)
	if c.cron && attempts > 0 {
		m.require(!time.Now().Before(k.retryFrom), "sites: %s must wait until %v", c.name, k.retryFrom)
	}
	if c.cron && trigger == "" {
		m.checkChoice(c, key)
		c.chosen = key
	} else if !c.cron {
		m.require(key.Equal(c.key), "due: got %v, want %v", key, c.key)
	}
	if c.table != nil && trigger == "" && !key.After(c.called.Add(m.offset+maxEarly)) {
		for other := range m.scheduled {
			m.require(other.Equal(key) || other.Sub(key).Abs() > m.period/2, "period: both %v and %v run", other, key)
		}
		m.scheduled[key] = true
	}
	if attempts == 0 {
		k.failures = 0
	}
	m.keys[key] = keyState{
		attempts: r.Attempt, failures: k.failures, outcome: runs.Interrupted, trigger: cmp.Or(trigger, k.trigger),
		last: c.cron && r.Attempt == m.maxAttempts, byHand: !c.cron,
	}
	m.givenUp[key] = m.givenUp[key] || m.exhausted(m.keys[key])
	m.starts[key], m.mostAttempts[key] = m.starts[key]+1, max(m.mostAttempts[key], r.Attempt)
	c.attempt, c.succeeded, c.canceledAt = key, false, time.Time{}
	m.excuse(0)
}

// checkChoice checks that a scheduler may start key.
func (m *model) checkChoice(c *caller, key time.Time) {
	now := time.Now()
	m.require(!key.After(now) && !key.After(m.now()), "clocks: %v has not come", key)

	// Neither a wait for the lease nor a start delay lets it run a time that a single site would have dropped.
	choices := slices.Concat(m.backlog(c, c.first, c.granted.Add(-time.Second)), m.backlog(c, c.first, now))
	i := slices.IndexFunc(choices, func(at time.Time) bool { return c.edit.key(at).Equal(key) })
	m.require(i >= 0, "due: %v is not among %v", key, choices)
	m.require(i < 0 || !now.Before(c.startAt(choices[i])), "due: %v starts within the start delay", key)
	m.require(now.Before(c.table.next(c.called.Add(time.Minute)).Add(2*promptly)), "due: %v is an old choice", key)

	m.require(!key.Before(c.chosen), "order: %v follows %v", key, c.chosen)
	owed := m.nextOwed(c)
	m.require(owed.IsZero() || !key.After(c.edit.key(owed)), "order: %v precedes %v", key, owed)
	for n, at := 0, c.table.latest(m.now()); n < 14 && at.After(key); n, at = n+1, c.table.before(at) {
		m.require(m.keys[at].outcome != runs.Completed, "order: %v starts after %v has completed", key, at)
	}
}

func (m *model) commandStarted(c *caller, key time.Time) {
	m.require(key.Equal(c.attempt) && (m.keys[key].outcome == runs.Interrupted || !c.canceledAt.IsZero()),
		"record: %v runs without one", key)
	m.require(!slices.ContainsFunc(m.callers, func(c *caller) bool { return c.running }), "overlap: %v starts", key)
	m.require(len(c.signals) == 0 || c.mayStart, "drain: %v starts after %v", key, c.signals)
	c.running, c.mayStart = true, false
}

// commandEnded handles the exit of a command. sig is the signal that cut it short, or 0.
func (m *model) commandEnded(c *caller, succeeded bool, sig syscall.Signal) {
	m.logf("%s's command ends: success %v, signal %d", c.name, succeeded, sig)
	m.require((sig != 0) == c.interrupts() || !c.canceledAt.IsZero(),
		"drain: the command got signal %d after %v", sig, c.signals)
	c.running, c.recording, c.succeeded = false, sig == 0, succeeded
	c.endedAt = time.Now()
	c.mustFail = len(c.signals) > 0 && !succeeded
	m.excuse(0)
}

func (c *caller) interrupts() bool {
	return len(c.signals) > 1 || len(c.signals) == 1 && c.signals[0] != syscall.SIGTERM
}

// resultRecorded handles a result that the cluster has accepted.
func (m *model) resultRecorded(c *caller, r runs.Run, pauses bool) {
	m.logf("%s records %s as %s, pause %v", c.name, r.Key, r.Outcome, pauses)
	key := keyOf(r.Key)
	m.require(key.Equal(c.attempt) && (r.Outcome == runs.Completed) == c.succeeded, "ran: %v", r)
	k := m.keys[key]
	m.require(c.succeeded || (r.Outcome == runs.Canceled) == (k.outcome == runs.Canceled), "cancel: got %v", r)
	k.outcome = r.Outcome
	m.keys[key], m.paused = k, m.paused || pauses
	if c.succeeded {
		m.lastDone = latest(m.lastDone, key)
	} else if c.recording && r.Outcome != runs.Canceled {
		m.failed(c, key)
	}
	c.recording, c.endedAt = false, time.Now()
}

// failed handles a failure of c's attempt. Its delay applies to all schedulers, whichever schedule they have.
func (m *model) failed(c *caller, key time.Time) {
	k := m.keys[key]
	k.failures++
	k.last = k.last || c.cron && m.exhausted(k)

	const shortestInterval = 2 * time.Minute
	delay := simRetryDelay << (k.failures - 1)
	shortest := min(delay, cmp.Or(m.period, shortestInterval)/time.Duration(m.maxFailures))
	k.retryFrom = time.Now().Add(shortest - time.Millisecond)
	longest := min(delay, cmp.Or(m.period, day)/time.Duration(m.maxFailures))
	m.retryBy = latest(m.retryBy, time.Now().Add(longest))

	m.keys[key] = k
	m.givenUp[key] = m.givenUp[key] || m.exhausted(k)
}

func (m *model) signaled(c *caller, sig syscall.Signal, holdsLease bool) {
	m.logf("%s gets signal %d", c.name, sig)
	c.signals, c.stopBy = append(c.signals, sig), time.Now().Add(promptly)
	c.mayStart = holdsLease && !c.running && !c.recording && !c.interrupts()
	finishing := holdsLease || time.Since(c.endedAt) < promptly
	c.mayFail = finishing && !c.running && m.keys[c.attempt].attempts > 0 && !c.succeeded // it may be recording that
}

func (m *model) exited(c *caller, code int) {
	m.logf("%s exits with %d", c.name, code)
	m.require(!c.running && !c.recording, "drain: %s leaves its run without a result", c.name)
	if c.gone = true; c.cron {
		m.require(len(c.signals) > 0 && (c.mayFail || (code != 0) == c.mustFail), "exit: %d after %v", code, c.signals)
		return
	}
	outcome := m.keys[c.key].outcome
	done := c.key.IsZero() || outcome == runs.Completed || outcome == runs.Cleared ||
		c.table != nil && (m.dismissed[c.key] || m.inPause(c.key))
	m.require(code != 0 || done, "ran: %s succeeds, but %v is not completed", c.name, c.key)
	m.require(code == 0 || !c.attempt.IsZero() && !c.succeeded || m.paused || m.down ||
		m.excusedUntil.After(c.started) || m.manuallyPaused() || m.outcome(c.key).Final(),
		"liveness: %s does not run %v", c.name, c.key)
}

// tick checks that no scheduler is idle while it should start a time or exit.
func (m *model) tick() {
	now := time.Now()
	if m.paused || m.manuallyPaused() || m.down || m.refusing ||
		slices.ContainsFunc(m.callers, func(c *caller) bool { return c.running }) {
		m.excuse(0)
	}
	for _, c := range m.callers {
		if c.cron && !c.gone {
			m.checkReports(c)
		}

		switch {
		case c.gone || !c.cron:
		case c.running || c.recording && m.down:
			c.stopBy = now.Add(promptly)
			m.require(!c.running || now.Sub(cmp.Or(c.canceledAt, now)) < simTTL/2, "cancel: %s continues", c.name)
		case len(c.signals) > 0:
			m.require(now.Before(c.stopBy.Add(promptly)), "exit: %s continues after %v", c.name, c.signals)
		default:
			m.checkQueue(c)
			if owed := m.nextOwed(c); owed.IsZero() || !owed.Equal(c.owed) {
				c.owed, c.owedSince = owed, now
			} else if now.Sub(m.startBy(c, owed)) > promptly {
				m.require(false, "liveness: %s does not start %v", c.name, owed)
			}
		}
	}
}

// startBy returns from when nothing keeps c from starting the time that it owes.
func (m *model) startBy(c *caller, owed time.Time) time.Time {
	key := c.edit.key(owed)
	return latest(c.owedSince, c.startAt(owed), key, m.retryBy, m.excusedUntil)
}

// checkList checks that a full listing accounts for every attempt and every time.
func (m *model) checkList(page runs.Page) {
	m.require((page.Pause.Reason != "") == (m.paused || m.manuallyPaused()), "list: the pause is %v", page.Pause)
	listed := map[time.Time]runs.Run{}
	for _, r := range page.Runs {
		at := keyOf(r.Key)
		if r.Outcome == runs.Started {
			r.Outcome = runs.Interrupted
		}
		m.require(listed[at].Key == "" && r.Outcome == m.outcome(at), "list: %v", r)
		listed[at] = r
	}
	for at := range m.keys {
		m.require(listed[at].Key != "", "list: the run of %v is missing", at)
	}
	if m.table == nil || len(m.editors) > 16 {
		return
	}
	m.expect(m.table, m.tableFrom)
	for at, s := range m.expected {
		r, dropped := listed[at], slices.Contains(m.dropped[max(len(m.dropped)-14, 0):], at)
		late := m.now().Sub(at) >= min(10*time.Minute, s.interval(at))
		m.require(r.Key != "" || !late && !dropped, "list: %v is missing", at)
		m.require(r.Outcome != runs.Missed || r.Dropped || !dropped, "list: %v is not shown as dropped", at)
	}
}
