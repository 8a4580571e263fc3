package runcmd

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// This file adds the operator's controls and the hooks to TestCronSimulation and its model. It restates
// docs/guides/job-operations.md.

// controls is the part of the model that an operator changes.
type controls struct {
	pauses    [][2]time.Time // manual ones, from and until
	queue     []runs.Trigger
	queuedAt  time.Time
	lastKey   time.Time          // of the latest attempt
	dismissed map[time.Time]bool // keys that were once skipped or canceled; a scheduler need not return to them
	reported  map[[2]any]bool    // the hooks that have run, by key and attempt
	starts    map[time.Time]int
}

// keyOf returns a key's time. The ID of an extra run is a unique time long ago.
func keyOf(key string) time.Time {
	return runs.ScheduledTime(strings.TrimPrefix(key, runs.ManualPrefix))
}

func (m *model) inPause(at time.Time) bool {
	return slices.ContainsFunc(m.pauses, func(p [2]time.Time) bool { return at.After(p[0]) && !at.After(p[1]) })
}

func (m *model) manuallyPaused() bool { return m.inPause(m.now().Add(1)) }

// outcome returns what the list must show for a time.
func (m *model) outcome(key time.Time) runs.Outcome {
	switch k := m.keys[key]; {
	case k.outcome != "":
		return k.outcome
	case m.inPause(key):
		return runs.Skipped
	}
	return runs.Missed
}

// pending removes the triggers that are done from the front of the queue, and reports whether any are left.
func (m *model) pending() bool {
	for ; len(m.queue) > 0; m.queue = m.queue[1:] {
		k := m.keys[keyOf(m.queue[0].Key)]
		if k.outcome != runs.Completed && (k.trigger != m.queue[0].ID || !k.last) {
			return true
		}
	}
	return false
}

// checkControls checks a start for the trigger id, which may be empty. It returns the key's attempts so far.
func (m *model) checkControls(r runs.Run, id string) uint32 {
	key := keyOf(r.Key)
	m.require(!m.manuallyPaused(), "pause: %v starts", key)
	if m.lastKey = key; id == "" {
		m.require(m.outcome(key) != runs.Skipped, "skip: %v was due in a pause", key)
		m.require(m.outcome(key) != runs.Canceled, "cancel: %v starts again", key)
		return m.keys[key].attempts
	}
	// It continues its attempts.
	if m.keys[key].trigger == id && m.outcome(key) != runs.Canceled {
		return m.keys[key].attempts
	}
	m.require(m.pending() && m.queue[0].ID == id && m.queue[0].Key == r.Key,
		"trigger: %v is not first in %v", r, m.queue)
	return 0
}

// checkQueue checks that the scheduler c is not idle while a trigger waits.
func (m *model) checkQueue(c *caller) {
	if m.pending() {
		limit := promptly + min(c.startDelay, 10*time.Second)
		if k := m.keys[keyOf(m.queue[0].Key)]; k.trigger == m.queue[0].ID {
			limit += c.retryDelay << (k.attempts - 1)
		}
		m.require(time.Since(latest(m.queuedAt, c.started, m.excusedUntil)) <= limit,
			"liveness: %s does not start %v", c.name, m.queue[0])
	}
}

// hookStarted checks that a hook describes its key, and is the only one for that.
func (m *model) hookStarted(c *caller, command string, env []string) {
	key, outcome := keyOf(lookupEnv(env, "COORDD_RUN_KEY")), runs.Outcome(lookupEnv(env, "COORDD_RUN_OUTCOME"))
	m.logf("%s runs the %s hook for %v: %s", c.name, command, key, outcome)
	m.require((command == "success") == (outcome == runs.Completed), "hook: %s for %s", command, outcome)
	exitCode := lookupEnv(env, "COORDD_RUN_EXIT_CODE")
	m.require(command == "success" || exitCode != "0", "hook: exit code 0 for %s", outcome)
	id := [2]any{key, lookupEnv(env, "COORDD_RUN_ATTEMPT")}
	cutOff := m.down || c.interrupts() // a program then closes its client
	m.require(!m.reported[id] || cutOff || m.starts[key] > int(m.mostAttempts[key]), "hook: %v is repeated", id)
	m.require(outcome != runs.Missed || !m.inPause(key), "hook: %v was skipped", key)
	m.reported[id] = !cutOff
	if outcome != runs.Completed {
		m.failureReported(key, strings.Contains(lookupEnv(env, "COORDD_RUN_MESSAGE"), "other times"))
	}
}

// control makes one of the operator's calls.
func (s *simulation) control() {
	if s.table == nil || s.down {
		return
	}
	pick(s.rand, s.pause, s.trigger, s.trigger, s.cancel)()
	if s.sleep(s.upTo(20 * time.Second)); s.rand.IntN(3) == 0 {
		s.cancel()
	}
}

func (s *simulation) pause() {
	if s.manuallyPaused() {
		return
	}
	d := pick(s.rand, 0, s.upTo(6*time.Minute))
	_, err := s.store.Pause(s.t.Context(), "job", d, "")
	s.require(err == nil, "pause: %v", err)
	s.logf("pause for %v", d)
	s.pauses = append(s.pauses, [2]time.Time{s.now(), s.now().Add(cmp.Or(d, 10000*day))})
}

func (s *simulation) trigger() {
	req := runs.TriggerRequest{Lease: "job", ID: runs.ScheduledKey(time.Now().AddDate(-20, 0, 0))}
	if s.rand.IntN(3) > 0 {
		req.From, req.To = s.now().Add(-s.upTo(3*s.table.period)), s.now()
	}
	queued, err := s.store.Trigger(s.t.Context(), req)
	s.logf("trigger %v: %v", queued, err)
	s.require(errors.Is(err, runs.ErrPaused) == (s.paused || s.manuallyPaused()), "trigger: %v", err)
	live := slices.ContainsFunc(s.sites[:], func(p *simProcess) bool { return !p.gone && len(p.signals) == 0 })
	s.require(!errors.Is(err, leases.ErrInvalid) || !req.From.IsZero() || !live || s.excusedUntil.After(time.Now()),
		"trigger: %v", err)
	_, _ = s.store.Trigger(s.t.Context(), req) // a retry adds nothing
	s.queue, s.queuedAt = append(s.queue, queued...), time.Now()
}

func (s *simulation) cancel() {
	c, err := s.store.Cancel(s.t.Context(), "job")
	s.logf("cancel: %v, %v", c, err)
	s.queue = nil
	key, running := keyOf(c.Run.Key), s.holder != nil && s.holder.running
	open := func(k keyState) bool { return k.outcome == runs.Failed || k.outcome == runs.Interrupted }
	if k := s.keys[s.lastKey]; running || open(k) && !k.last {
		s.require(key.Equal(s.lastKey) && (c.Stopping || !running), "cancel: got %v, want %v", c, s.lastKey)
	}
	if k := s.keys[key]; !key.IsZero() {
		s.require(open(k) || c.Stopping, "cancel: %v was %s", key, k.outcome)
		k.outcome = runs.Canceled
		s.keys[key], s.dismissed[key] = k, true
	}
}

// breakLease is called by the store, so mu is held.
func (s *simulation) breakLease(_ context.Context, ref leases.Ref) error {
	s.broken, s.holder.canceledAt = ref.Token, time.Now()
	return nil
}
