package admincmd

import (
	"strings"
	"testing"

	"github.com/coordd/coordd/internal/health"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// TestStatusOutput covers further cases, and the exit codes.
func TestVerdict(t *testing.T) {
	type status = coorddv1.ClusterStatus
	leaderless := func(c *status) { c.Serving, c.Leader, c.Members[0].Reachable = false, "", false }
	for _, c := range []struct {
		name                string
		change              func(*status)
		health, cause, next string
	}{
		{"no arbiter", func(c *status) { c.Authority = nil }, health.Healthy, "", ""},
		{"permanent non-voter", func(c *status) { c.Members[0].Voter = false }, health.Healthy, "", ""},
		{
			"new member", func(c *status) {
				c.Members[0].CatchingUp = true
			}, health.Degraded, "n1 to catch up", "do not restart",
		},
		{
			"lost before a rebootstrap", func(c *status) {
				c.Members[0] = &coorddv1.Member{Name: "n1", Excluded: true}
			},
			health.Degraded, "cannot reach n1", "coordd member remove",
		},
		{
			"partition", func(c *status) { c.Members[0].Reachable, c.Authority.Partitioned = false, []string{"n1"} },
			health.Degraded, "network partition", "repair the network",
		},
		{
			"back after a rebootstrap", func(c *status) {
				c.Members[0].Excluded = true
			}, health.Degraded, "n1 to join", "log",
		},
		{
			"follower without the arbiter", func(c *status) { c.Members[0].NoArbiter = true },
			health.Degraded, "n1 cannot use the arbiter", "arbiter check",
		},
		{
			"duplicate comes first", func(c *status) {
				c.Members[0].Reachable, c.Members[1].Duplicates = false, []string{"a:1", "b:1"}
			},
			health.Degraded, "runs as n2, at a:1 and b:1", "stop the extra process",
		},
		{
			"bad root with an open window", func(c *status) {
				c.Authority.Arbiter.Error, c.Authority.Arbiter.NextStep = "it is gone", "restore it"
			},
			health.Degraded, "it is gone", "restore it",
		},
		{
			"restarted delegate", func(c *status) {
				c.Domains = []*coorddv1.Domain{{Name: "@jobs", Delegate: "n1", Blocked: true}}
			},
			health.Degraded, "no delegate serves @jobs", "lease get @jobs",
		},
		{"before a takeover", leaderless, health.Unavailable, "1 of 2 voters", "wait for an election or a takeover"},
		{
			"no candidate in reach", func(c *status) { leaderless(c); c.Authority.TakeoverCandidates = []string{"n9"} },
			health.Unavailable, "no leader", "check that n9 can be resolved and reached",
		},
		{
			"no quorum and no arbiter", func(c *status) { leaderless(c); c.Authority.Arbiter.Reachable = false },
			health.Unavailable, "cannot use the arbiter", "coordd arbiter check",
		},
		{
			"hung leader", func(c *status) {
				c.Serving, c.Node = false, "n1"
			}, health.Unavailable, "does not respond", "check that member",
		},
		{"fallback without the arbiter", func(c *status) {
			fallback(c)
			c.Authority.GraceDone, c.RenewError = true, "cannot reach the arbiter"
		}, health.Unavailable, "cannot reach the arbiter", "arbiter check"},
	} {
		got := health.Assess(arbiterStatus(c.change).Cluster)
		first := append(got.Problems, &coorddv1.Problem{})[0]
		if got.Health != c.health || !strings.Contains(first.Cause, c.cause) ||
			!strings.Contains(first.NextStep, c.next) {
			t.Errorf("%s: got %+v, want %s with %q and %q", c.name, got, c.health, c.cause, c.next)
		}
	}
}

func TestNextStepsInFallbackMode(t *testing.T) {
	for want, change := range map[string]func(*coorddv1.ClusterStatus){
		"resume Raft on their own": func(*coorddv1.ClusterStatus) {},
		"wait for the automatic":   func(v *coorddv1.ClusterStatus) { v.Leader = "n1" },
		"repair the network":       func(v *coorddv1.ClusterStatus) { v.Authority.Partitioned = []string{"n3"} },
		"start another member":     func(v *coorddv1.ClusterStatus) { v.Members[1].Reachable = false },
	} {
		v := &coorddv1.ClusterStatus{
			Serving: true, Node: "n1",
			Members: []*coorddv1.Member{
				{Name: "n1", Reachable: true}, {Name: "n2", Reachable: true}, {Name: "n3"}, {Name: "n4"},
			},
			Authority: &coorddv1.Authority{
				Mode: "fallback", GraceDone: true, Arbiter: &coorddv1.ArbiterHealth{Reachable: true},
			},
		}
		change(v)
		got := health.Assess(v).Problems
		if strings.Contains(got[0].NextStep, "remove") || !strings.Contains(got[len(got)-1].NextStep, want) {
			t.Errorf("got %+v, want %q and no removal", got, want)
		}
	}
}
