package runcmd

import (
	"strings"
	"testing"

	"github.com/coordd/coordd/leases/runs"
)

func TestRowOfAFailingJobShowsTheFailure(t *testing.T) {
	j := runs.Job{Lease: "job", Recent: []runs.Run{
		{Key: "today", Outcome: runs.Completed, Attempt: 1, Token: 1},
		{Key: "backfill", Outcome: runs.Failed, Attempt: 1, Token: 2, ExitCode: 3},
	}}
	got := strings.Join(jobRow(jobView{Job: j}), "|")
	if !strings.Contains(got, "|FAILING|-|backfill|failed (exit 3)|") {
		t.Errorf("got %q, want the failed backfill", got)
	}
}

func TestClearSaysThatUnsavedStateIsDropped(t *testing.T) {
	for _, code := range []uint8{0, runs.ExitUnsaved} {
		var out strings.Builder
		clearedView{runs.Run{Key: "key", Outcome: runs.Completed, Attempt: 1, ExitCode: code}}.WriteText(&out)
		if strings.Contains(out.String(), "starts from the state before it") != (code != 0) {
			t.Errorf("exit code %d: got %q", code, out.String())
		}
	}
}
