package runcmd

import (
	"cmp"
	"slices"
	"time"

	"github.com/coordd/coordd/leases/runs"
)

// This file adds a property to TestCronSimulation: every time that does not complete, and that no operator has
// skipped or canceled, promptly reaches the failure hook and makes the job need attention.

// reportLimit allows for a scheduler that looks at another site's run once a minute.
const reportLimit = time.Minute + promptly

// reports is the part of the model that follows the failure hook.
type reports struct {
	notified    map[time.Time]bool
	summarized  time.Time             // a hook has said that there are more times, which covers those up to this one
	claimedBy   map[time.Time]*caller // a hook is lost if that process ends first
	attention   time.Time             // the latest time that was reported
	attentionAt time.Time
}

// resolved reports whether a time needs no report.
func (m *model) resolved(at time.Time) bool {
	outcome := m.outcome(at)
	dropped := outcome == runs.Missed && slices.Contains(m.dropped, at)
	return outcome.Final() || outcome == runs.Cleared || m.dismissed[at] || dropped
}

// outOfSight reports whether a time had left the recent runs when c started, and those do not end in a backlog.
func (m *model) outOfSight(c *caller, at time.Time) bool {
	edge := c.table.latest(c.firstCall)
	for range runs.MaxRecent - 3 {
		edge = c.table.before(edge)
	}
	return at.Before(edge) && m.outcome(edge) != runs.Missed
}

// isLost reports whether c must report a time, given the oldest key that it may still run.
func (m *model) isLost(c *caller, at, oldest time.Time) bool {
	active := slices.ContainsFunc(m.callers, func(c *caller) bool {
		return !c.gone && c.attempt.Equal(at) && (c.running || c.recording)
	})
	if active || m.keys[at].byHand || m.resolved(at) || m.outOfSight(c, at) {
		return false
	}

	k := m.keys[at]
	waited := time.Since(latest(at.Add(c.startDelay-min(m.offset, 0)), c.firstCall))
	late := k.attempts == 0 && waited > 10*time.Minute+c.startDelay
	return k.last || late || k.trigger == "" && at.Before(oldest)
}

// checkReports checks that no lost time stays unreported while the scheduler c is alive.
func (m *model) checkReports(c *caller) {
	if m.down || c.called.IsZero() || c.table != m.table {
		c.lostSince = nil
		return
	}

	var oldest time.Time
	if times := m.backlog(c, time.Time{}, time.Now()); len(times) > 0 {
		oldest = m.edit.key(times[0])
	}
	m.expect(m.table, m.tableFrom)

	lostSince := map[time.Time]time.Time{}
	for at := range m.expected {
		claimer := m.claimedBy[at]
		covered := m.notified[at] || !at.After(m.summarized) || claimer != nil && claimer.gone
		if covered || !m.isLost(c, at, oldest) {
			continue
		}

		lostSince[at] = cmp.Or(c.lostSince[at], time.Now())
		m.require(time.Since(lostSince[at]) < reportLimit, "report: %s is silent about %v", c.name, at)
	}
	c.lostSince = lostSince
}

// failureReported handles a call of the failure hook.
func (m *model) failureReported(key time.Time, more bool) {
	m.notified[key] = true
	if more {
		m.summarized = latest(m.summarized, key)
	}

	if m.claimedBy[key] != nil && m.expected[key] != nil && key.After(m.attention) {
		m.attention, m.attentionAt = key, time.Now()
	}
}

// checkAttention checks that later successes do not hide the latest reported time.
func (m *model) checkAttention(job runs.Job) {
	if time.Since(m.attentionAt) < day-time.Minute && !m.resolved(m.attention) {
		m.require(len(job.Problems()) > 0, "attention: the job is %s without %v", job.State(), m.attention)
	}
}
