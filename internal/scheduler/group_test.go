package scheduler

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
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

// flakyCluster is a Client whose heartbeats fail while down is set.
type flakyCluster struct {
	Client
	down atomic.Bool
}

type flakyBackend struct {
	runs.Backend
	down *atomic.Bool
}

func (c *flakyCluster) Runs() (runs.Backend, error) { return flakyBackend{down: &c.down}, nil }

func (b flakyBackend) Heartbeat(context.Context, runs.Heartbeat) (map[string]uint32, error) {
	if b.down.Load() {
		return nil, errors.New("bad certificate")
	}
	return nil, nil
}

func TestFailingHeartbeatsAreLoggedOncePerOutage(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		var cluster flakyCluster
		g := NewGroup(&cluster, leases.Owner{})
		g.Add("job", 1)

		lines := make(chan string, 1000)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		go g.SendHeartbeats(ctx, func(format string, args ...any) { lines <- fmt.Sprintf(format, args...) })

		for _, outage := range []time.Duration{runs.HeartbeatInterval, time.Minute, time.Minute} {
			cluster.down.Store(true)
			time.Sleep(outage)
			cluster.down.Store(false)
			time.Sleep(time.Minute)
		}

		if len(lines) != 4 {
			t.Fatalf("got %d lines, want the start and the end of two outages", len(lines))
		}
		if got := <-lines; !strings.Contains(got, "bad certificate") {
			t.Errorf("got %q, want the cause", got)
		}
	})
}
