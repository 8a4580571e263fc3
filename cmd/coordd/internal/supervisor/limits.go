package supervisor

import (
	"math"
	"syscall"
	"time"

	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/leases/clock"
)

// cleanupGrace is the time between SIGTERM and SIGKILL for processes that outlive the command. It
// also replaces a longer Limits.Linger after a stop signal, and in lingerAfter.
const cleanupGrace = time.Second

// lingerWarningDelay is how long processes may outlive the command before a warning names them.
const lingerWarningDelay = 5 * time.Second

// Limits determine when a command is terminated.
type Limits struct {
	Margin     time.Duration // time between SIGKILL and the lease deadline
	Grace      time.Duration // time between SIGTERM and SIGKILL
	MaxRuntime time.Duration // send SIGTERM after this long; 0 means no limit
	Linger     time.Duration // time for the remaining processes to finish after the command exits
	Settle     time.Duration // how long after the exit a signal counts for Result.Signal; 0 disables that
}

// LimitsFor returns the default limits for a TTL.
func LimitsFor(ttl time.Duration) Limits {
	return Limits{Margin: timing.KillMargin(ttl), Grace: timing.KillAfter(ttl)}
}

// kill returns the time to send SIGKILL for a lease deadline.
func (l Limits) kill(deadline clock.Instant) clock.Instant { return deadline.Add(-l.Margin) }

// backstop returns the time at which the wrapper steps in if the supervisor has not acted.
func (l Limits) backstop(deadline clock.Instant) clock.Instant { return deadline.Add(-l.Margin / 2) }

// end returns the time at which a command reaches MaxRuntime.
func (l Limits) end(started clock.Instant) clock.Instant {
	if l.MaxRuntime == 0 {
		return math.MaxInt64
	}
	return started.Add(l.MaxRuntime)
}

// lingerAfter returns how long the other processes may outlive a command that has ended with status. Without a limit,
// they are part of the work whatever its exit code, as under cron.
func (l Limits) lingerAfter(status syscall.WaitStatus) time.Duration {
	unlimited := l.Linger == math.MaxInt64
	if status == 0 || unlimited && status.Exited() {
		return l.Linger
	}

	return min(l.Linger, cleanupGrace)
}

// step is the supervisor's next action.
type step int

const (
	wait step = iota
	term      // send SIGTERM
	kill      // send SIGKILL until no process remains
)

// plan decides when to send signals. It does not read the clock.
type plan struct {
	limits   Limits
	deadline clock.Instant
	end      clock.Instant // when MaxRuntime is reached
	termSent bool
	latest   clock.Instant // latest time for SIGKILL, regardless of renewals
}

func newPlan(l Limits, deadline clock.Instant) plan {
	return plan{limits: l, deadline: deadline, end: math.MaxInt64, latest: math.MaxInt64}
}

// markTermSent records SIGTERM and sets the latest time for SIGKILL. A later renewal does not undo
// this, because the command is already shutting down.
func (p *plan) markTermSent(by clock.Instant) {
	p.termSent = true
	p.latest = min(p.latest, by)
}

func (p plan) killAt() clock.Instant { return min(p.limits.kill(p.deadline), p.latest) }

// termAt returns the time to send SIGTERM unless the lease is renewed.
func (p plan) termAt() clock.Instant { return p.killAt().Add(-p.limits.Grace) }

// next returns the action that is due and, for wait, when to check again.
func (p plan) next(now clock.Instant) (step, clock.Instant) {
	at := p.killAt()
	if !now.Before(at) {
		return kill, now
	}
	if p.termSent {
		return wait, at
	}
	at = min(p.termAt(), p.end)
	if !now.Before(at) {
		return term, now
	}
	return wait, at
}

// tooLate reports whether the lease deadline is within Margin, so that the lease counts as lost.
func (p plan) tooLate(now clock.Instant) bool { return !now.Before(p.limits.kill(p.deadline)) }
