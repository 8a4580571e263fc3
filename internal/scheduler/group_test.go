package scheduler

import (
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

func TestIdleJobIsListedWhileAnotherDrains(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		g := NewGroup(nil, leases.Owner{})
		want := func(phase runs.Phase) {
			t.Helper()
			h, _ := g.nextHeartbeat(leases.ID{})
			if got := h.Reports["idle"]; got != (runs.Report{Phase: phase, Definition: 1}) {
				t.Errorf("got %+v, want the phase %d", got, phase)
			}
		}

		g.Add("idle", 1)
		g.Add("long", 2)
		want(runs.PhaseActive)

		g.Block("idle")
		want(runs.PhaseBlocked)

		g.Drain("long")
		g.Remove("idle")
		want(runs.PhaseStopping)

		time.Sleep(time.Hour)
		want(runs.PhaseDraining)

		g.Remove("long")
		time.Sleep(runs.SchedulerTimeout)
		if h, _ := g.nextHeartbeat(leases.ID{}); len(h.Leases) > 0 {
			t.Errorf("got %v, want no jobs", h.Leases)
		}
	})
}
