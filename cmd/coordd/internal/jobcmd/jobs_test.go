package jobcmd

import (
	"slices"
	"strings"
	"testing"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

func TestRowOfAFailingJobShowsTheFailure(t *testing.T) {
	j := runs.Job{Lease: "job", Recent: []runs.Run{
		{Key: "today", Outcome: runs.Completed, Attempt: 1, Token: 1},
		{Key: "backfill", Outcome: runs.Failed, Attempt: 1, Token: 2, ExitCode: 3},
	}}
	got := strings.Join(jobsView{}.row(viewJob(runs.JobDetails{Job: j}, runs.JobList{})), "|")
	if !strings.Contains(got, "|FAILING|-|-|backfill|failed (exit 3)|") {
		t.Errorf("got %q, want the failed backfill", got)
	}
}

func TestShowQuotesAFailuresOutput(t *testing.T) {
	f := runs.Failure{Run: runs.Run{Key: "k"}, Output: "state  ok\n\x1b[2J"}
	var got strings.Builder
	viewJob(runs.JobDetails{LastFailure: f}, runs.JobList{}).WriteText(&got)
	if want := "\n  | state  ok\n  | \"\\x1b[2J\"\n"; !strings.HasSuffix(got.String(), want) {
		t.Errorf("got %q, want it to end with %q", &got, want)
	}
}

func TestOnlyASiteWithASchedulerIsUp(t *testing.T) {
	j := runs.Job{Sites: []runs.Site{
		{Name: "a", Live: true, Schedulers: []leases.Owner{{Site: "a"}}},
		{Name: "b", Live: true},
		{Name: "c"},
	}}

	got := jobsView{}.row(viewJob(runs.JobDetails{Job: j}, runs.JobList{}))
	if want := "a up, b external, c LOST"; !slices.Contains(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
