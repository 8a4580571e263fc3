package supervisor

import (
	"math"
	"testing"
	"time"

	"github.com/coordd/coordd/leases/clock"
)

func TestLimitsScaleWithTTL(t *testing.T) {
	for _, c := range []struct {
		ttl  time.Duration
		want Limits
	}{
		{3 * time.Second, Limits{Margin: 250 * time.Millisecond, Grace: 750 * time.Millisecond}},
		{5 * time.Second, Limits{Margin: 250 * time.Millisecond, Grace: 1250 * time.Millisecond}},
		{20 * time.Second, Limits{Margin: time.Second, Grace: 3 * time.Second}},
		{5 * time.Minute, Limits{Margin: 15 * time.Second, Grace: 3 * time.Second}},
	} {
		if got := LimitsFor(c.ttl); got != c.want {
			t.Errorf("LimitsFor(%v): got %+v, want %+v", c.ttl, got, c.want)
		}
	}
}

func TestPlanSchedulesTermAndKill(t *testing.T) {
	limits := Limits{Margin: 10, Grace: 20}
	termSent := func(deadline, by clock.Instant) plan {
		p := newPlan(limits, deadline)
		p.markTermSent(by)
		return p
	}
	ending := func(deadline, end clock.Instant) plan {
		p := newPlan(limits, deadline)
		p.end = end
		return p
	}
	extended := func(p plan, deadline clock.Instant) plan {
		p.deadline = deadline
		return p
	}
	for _, c := range []struct {
		name   string
		plan   plan
		now    clock.Instant
		step   step
		wakeAt clock.Instant
	}{
		{"long before", newPlan(limits, 100), 5, wait, 70},
		{"just before TERM", newPlan(limits, 100), 69, wait, 70},
		{"TERM is due", newPlan(limits, 100), 70, term, 70},
		{"TERM is overdue", newPlan(limits, 100), 89, term, 89},
		{"KILL is due without TERM", newPlan(limits, 100), 90, kill, 90},
		{"long after", newPlan(limits, 100), 1000, kill, 1000},
		{"the lease is lost", newPlan(limits, 0), 5, kill, 5},
		{"TERM sent", termSent(100, 90), 75, wait, 90},
		{"TERM sent, KILL is due", termSent(100, 90), 90, kill, 90},
		{"renewed in time", extended(newPlan(limits, 100), 200), 75, wait, 170},
		{"renewed after TERM", extended(termSent(100, 90), 200), 75, wait, 90},
		{"renewed after TERM, KILL is due", extended(termSent(100, 90), 200), 90, kill, 90},
		{"leftover processes", termSent(100, 40), 30, wait, 40},
		{"leftovers near the deadline", termSent(100, 140), 89, wait, 90},
		{"leftovers, renewed", extended(termSent(100, 140), 200), 100, wait, 140},
		{"leftovers, KILL is due", extended(termSent(100, 140), 200), 140, kill, 140},
		{"leftovers, lease lost", extended(termSent(100, 140), 0), 50, kill, 50},
		{"before MaxRuntime", ending(100, 40), 39, wait, 40},
		{"at MaxRuntime", ending(100, 40), 40, term, 40},
		{"the deadline comes first", ending(100, 75), 60, wait, 70},
		{"at MaxRuntime, lease lost", ending(0, 40), 40, kill, 40},
	} {
		step, wakeAt := c.plan.next(c.now)
		if step != c.step || wakeAt != c.wakeAt {
			t.Errorf("%s: got (%v, %v), want (%v, %v)", c.name, step, wakeAt, c.step, c.wakeAt)
		}
	}
}

func TestMaxRuntimeDoesNotOverflow(t *testing.T) {
	for _, c := range []struct {
		maxRuntime time.Duration
		started    clock.Instant
		want       clock.Instant
	}{
		{0, 5, math.MaxInt64},
		{7, 5, 12},
		{math.MaxInt64, 5, math.MaxInt64},
	} {
		if got := (Limits{MaxRuntime: c.maxRuntime}).end(c.started); got != c.want {
			t.Errorf("MaxRuntime %v from %d: got %d, want %d", c.maxRuntime, c.started, got, c.want)
		}
	}
}

func TestTooLateDependsOnlyOnLeaseDeadline(t *testing.T) {
	p := newPlan(Limits{Margin: 10, Grace: 20}, 100)
	p.markTermSent(50) // killing leftover processes does not mean that the lease is lost
	for now, want := range map[clock.Instant]bool{0: false, 60: false, 89: false, 90: true, math.MaxInt64: true} {
		if got := p.tooLate(now); got != want {
			t.Errorf("at %d: got %v, want %v", now, got, want)
		}
	}
}
