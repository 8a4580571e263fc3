package runstore

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// report sends one heartbeat from a site, and waits until it is stored.
func (f *fixture) report(t *testing.T, site string, r runs.Report, h runs.Heartbeat) {
	t.Helper()
	h.Owner.Site = site
	h.Leases = []string{"job"}
	h.Reports = map[string]runs.Report{"job": r}
	copy(h.ID[:], site)

	if _, err := f.Heartbeat(t.Context(), h); err != nil {
		t.Fatal(err)
	}
	time.Sleep(time.Second)
}

func TestReportsDecideTheState(t *testing.T) {
	active := runs.Report{Definition: 1}
	stopping := runs.Report{Phase: runs.PhaseStopping, Definition: 2}
	draining := runs.Report{Phase: runs.PhaseDraining, Definition: 2}

	for _, c := range []struct {
		aws, azure   runs.Report
		reloadFailed bool
		want         runs.State
	}{
		{active, active, false, runs.StateOK},
		{active, runs.Report{}, false, runs.StateOK}, // an older release
		{active, runs.Report{Definition: 2}, false, runs.StateDiffer},
		{active, active, true, runs.StateReloadFailed},
		{active, runs.Report{Phase: runs.PhaseBlocked}, false, runs.StateSiteLost},
		{active, draining, true, runs.StateDraining},
		{stopping, stopping, false, runs.StateDraining},
		{draining, draining, false, runs.StateNoScheduler},
	} {
		inVirtualTime(t, func(t *testing.T, f *fixture) {
			f.callFrom(t, true, "aws", "azure")
			f.beat(t, time.Second, "aws", "azure")
			f.report(t, "aws", c.aws, runs.Heartbeat{})
			f.report(t, "azure", c.azure, runs.Heartbeat{ReloadFailed: c.reloadFailed})

			fine := c.want == runs.StateOK || c.want == runs.StateDraining
			if problems := f.wantState(t, c.want).Problems(); fine != (len(problems) == 0) {
				t.Errorf("%s: got the problems %q", c.want, problems)
			}
		})
	}
}

func TestJobAtOneSiteNeedsADeclaration(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, f *fixture) {
		members := []string{"aws", "AWS", ""}
		f.cfg.Sites = func() []string { return members }
		f.callFrom(t, true, "aws")
		f.beat(t, time.Second, "aws")
		f.wantState(t, runs.StateOK)

		members = append(members, "azure")
		if d := f.wantState(t, runs.StateOneSite); fmt.Sprint(d.MissingSites) != "[azure]" {
			t.Errorf("got the missing sites %v", d.MissingSites)
		}

		if removed, _ := f.RemoveJob(t.Context(), "job", "typo"); removed {
			t.Error("an unknown site was removed")
		}
		f.wantState(t, runs.StateOneSite)

		for _, misspelled := range []string{"awss", "AWS"} {
			f.callFrom(t, true, misspelled)
			if removed, err := f.RemoveJob(t.Context(), "job", misspelled); !removed {
				t.Error("not removed:", err)
			}
			f.wantState(t, runs.StateOneSite)
		}

		if removed, err := f.RemoveJob(t.Context(), "job", "azure"); !removed {
			t.Error("not removed:", err)
		}
		f.callFrom(t, true, "aws")
		f.wantState(t, runs.StateOK)
	})
}

func TestUnscheduledJobsAreListedByScheduler(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, f *fixture) {
		denied := runs.Heartbeat{Client: "cert:billing", Denied: []string{"a", "b", "c", "d"}}
		f.report(t, "aws", runs.Report{Phase: runs.PhaseBlocked}, denied)

		list, err := f.Jobs(t.Context(), "")
		if err != nil || len(list.Jobs) != 0 || len(list.Unscheduled) != 2 {
			t.Fatalf("got %+v, %v", list, err)
		}
		if u := list.Unscheduled[0]; !u.Denied || u.Client != denied.Client || u.Count != 4 || len(u.Names) != 3 {
			t.Errorf("got %#v, want the denied jobs", u)
		}
		if u := list.Unscheduled[1]; u.Denied || fmt.Sprint(u.Names) != "[job]" {
			t.Errorf("got %#v, want the blocked job", u)
		}
	})
}

func TestTriggerForASiteEndsWithItsSchedulers(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, f *fixture) {
		f.callFrom(t, true, "aws", "azure")
		f.beat(t, time.Second, "aws", "azure")

		_, err := f.Trigger(t.Context(), runs.TriggerRequest{Lease: "job", Site: "gcp"})
		if !errors.Is(err, leases.ErrInvalid) {
			t.Errorf("a site without a scheduler got %v", err)
		}
		if _, err := f.Trigger(t.Context(), runs.TriggerRequest{Lease: "job", Site: "azure"}); err != nil {
			t.Fatal(err)
		}

		f.callFrom(t, true, "aws")
		if d := f.wantState(t, runs.StateOK); len(d.Triggers) != 1 || d.Triggers[0].Site != "azure" {
			t.Errorf("got %v, want a trigger for azure", d.Triggers)
		}

		f.beat(t, time.Minute, "aws")
		f.callFrom(t, true, "aws")
		if d := f.wantState(t, runs.StateSiteLost); len(d.Triggers) != 0 {
			t.Errorf("got %v, want none", d.Triggers)
		}
	})
}

func TestTriggerForADrainingSiteDoesNotHoldUpOthers(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, f *fixture) {
		f.callFrom(t, true, "aws", "azure")
		f.beat(t, time.Second, "aws", "azure")
		if _, err := f.Trigger(t.Context(), runs.TriggerRequest{Lease: "job", Site: "azure"}); err != nil {
			t.Fatal(err)
		}

		f.report(t, "azure", runs.Report{Phase: runs.PhaseDraining}, runs.Heartbeat{})
		f.callFrom(t, true, "aws")
		if d := f.wantState(t, runs.StateDraining); len(d.Triggers) != 0 {
			t.Errorf("got %v, want none", d.Triggers)
		}
	})
}
