package node_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/internal/nodehook"
	"github.com/coordd/coordd/internal/scheduler/clienthook"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/node"
)

const year = 365 * 24 * time.Hour

// skewedCluster has a member for each offset, whose clock is ahead by that much.
type skewedCluster struct {
	*secured
	offsets []atomic.Int64
	configs []node.Config
}

func startSkewed(t *testing.T, offsets ...time.Duration) skewedCluster {
	s := skewedCluster{offsets: make([]atomic.Int64, len(offsets))}
	s.set(offsets...)
	table := setup.Memory(setup.Settings{})
	s.secured = startSecured(t, len(offsets), allowCerts, withArbiter(table), func(cfg *node.Config) {
		offset := &s.offsets[len(s.configs)]
		nodehook.Set(cfg, nodehook.Hooks{Now: func() time.Time { return time.Now().Add(time.Duration(offset.Load())) }})
		cfg.Metrics = nil
		s.configs = append(s.configs, *cfg)
	})
	return s
}

func (s skewedCluster) set(offsets ...time.Duration) {
	for i, offset := range offsets {
		s.offsets[i].Store(int64(offset))
	}
}

// awaitOffsets waits until every member reports these offsets from the cluster's time.
func (s skewedCluster) awaitOffsets(want ...time.Duration) {
	s.t.Helper()
	eventually(s.t, "the members have compared their clocks", func() bool {
		for _, n := range s.nodes {
			var got []time.Duration
			members := n.Status().Members
			slices.SortFunc(members, func(a, b node.Member) int { return strings.Compare(a.Name, b.Name) })
			for _, m := range members {
				got = append(got, m.ClockOffset.Round(time.Minute))
			}
			if !slices.Equal(got, want) {
				return false
			}
		}
		return true
	})
}

func TestJobsFollowMostMembersClocks(t *testing.T) {
	t.Parallel()
	s := startSkewed(t, year, 0, 0, 0)
	c, daily := s.dial(s.cert("job"), s.nodes[0]), must(runs.ParseSchedule("@daily"))
	for _, offsets := range [][]time.Duration{{year, 0, 0, 0}, {-year, 0, 0, 0}, {-year, -year, 0, 0}, {year, year, 0, 0}} {
		s.set(offsets...)
		s.awaitOffsets(offsets...)
		job := must(clienthook.Of(c).SetSchedule(timeout(t), "a", daily, time.Now()))
		run, _, err := c.RunOnce(timeout(t), "b", offsets[0].String()+offsets[1].String(),
			func(context.Context, runs.Run) error { return nil })
		if err != nil || max(time.Since(job.Now).Abs(), time.Since(run.StartedAt).Abs()) > time.Minute {
			t.Errorf("%v: got the times %v and %v, and %v", offsets, job.Now, run.StartedAt, err)
		}
	}
}

func TestRestartedMemberKeepsToTheLastMajority(t *testing.T) {
	t.Parallel()
	s := startSkewed(t, 0, 0, 0, 0)
	s.awaitCandidates()
	s.set(-year, -year, 0, 0)
	s.awaitOffsets(-year, -year, 0, 0)
	i := 0
	if s.nodes[0].Status().Serving {
		i = 1
	}
	stop(t, s.nodes[i])
	s.nodes[i] = start(t, s.configs[i])
	s.awaitOffsets(-year, -year, 0, 0)
}

func TestMemberThatCannotTellTheTimeRecordsNoRuns(t *testing.T) {
	t.Parallel()
	s := startSkewed(t, -year, 0)
	s.awaitOffsets(0, year)
	records := must(s.dial(s.cert("job"), s.nodes[0]).Runs())
	ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
	defer cancel()
	if _, err := records.Jobs(ctx, ""); err == nil {
		t.Error("a member has listed the jobs")
	}
	s.set(0, 0)
	s.awaitOffsets(0, 0)
	must(records.Jobs(timeout(t), ""))
}

func TestSchedulerWithAWrongClock(t *testing.T) {
	t.Parallel()
	s := startSkewed(t, year)
	c, daily := s.dial(s.cert("job"), s.nodes[0]), must(runs.ParseSchedule("@daily"))
	work := func(context.Context, runs.Run) error { return nil }
	if _, ran, err := c.RunScheduled(timeout(t), "a", daily, work); ran || !errors.Is(err, leases.ErrInvalid) {
		t.Errorf("a year behind: ran is %v, and got %v", ran, err)
	}

	s.set(-year)
	ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
	defer cancel()
	if _, ran, err := c.RunScheduled(ctx, "b", daily, work); ran || !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("a year ahead: ran is %v, and got %v", ran, err)
	}
	if state := must(c.Get(timeout(t), "b")); state.Held || state.Last.Token != 0 {
		t.Errorf("the scheduler has waited under the lease: %+v", state)
	}
}
