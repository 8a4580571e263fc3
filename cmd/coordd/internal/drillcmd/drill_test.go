package drillcmd

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/drill"
	"github.com/coordd/coordd/cmd/coordd/internal/drill/report"
	"github.com/coordd/coordd/internal/config/flagset"
)

func TestSelectDrillsRemovesDuplicates(t *testing.T) {
	all := drillNames()
	for _, tt := range []struct{ args, want []string }{
		{[]string{"planned"}, []string{"planned"}},
		{[]string{"planned", "leader-killed", "planned"}, []string{"planned", "leader-killed"}},
		{[]string{"planned", "all"}, all},
	} {
		if got, err := selectDrills(tt.args); err != nil || !slices.Equal(got, tt.want) {
			t.Errorf("%q: got %q (%v), want %q", tt.args, got, err, tt.want)
		}
	}
}

// sampleResult returns a 10s round with a fault, a pause in grants and a rejected write.
func sampleResult(o drill.Outcome) drill.Result {
	return drill.Result{
		Scenario: "zombie-worker", Seed: 7, TookMS: 10_000, WithoutGrantsMS: 2500, StallMS: 400,
		Verdicts: []drill.Verdict{
			{Invariant: drill.Authority, Name: "one authority at a time", Outcome: drill.Passed, Detail: "sampled"},
			{
				Invariant: drill.Exclusion, Name: "one holder at a time", Outcome: o, Detail: "a detail",
				Evidence: []string{"a\n\tb"},
			},
			{Invariant: drill.Tokens, Name: "tokens only grow", Outcome: drill.Passed},
			{Invariant: drill.Continuity, Name: "a lease that is renewed is kept", Outcome: drill.Passed},
		},
		Phases: []drill.Phase{
			{
				Name: "first phase", FromMS: 0, ToMS: 10_000, WithoutGrantsMS: 2500,
				Limit: &drill.Limit{MaxMS: 1000, Reason: "a reason"},
			},
		},
		Events: []drill.Event{{AtMS: 4000, Kind: drill.FaultEvent, Text: "something happens"}},
		Timeline: drill.Timeline{
			Authority: []drill.Span{
				{FromMS: 0, ToMS: 5000, Kind: drill.SpanRaft}, {FromMS: 5000, ToMS: 10_000, Kind: drill.SpanGrace},
			},
			Nodes: []drill.Lane{
				{Name: "n1", Site: "east", Spans: []drill.Span{{FromMS: 0, ToMS: 10_000, Kind: drill.SpanWindow}}},
			},
			Holders: []drill.Lane{
				{
					Name: "w1", Spans: []drill.Span{
						{FromMS: 0, ToMS: 5000, Kind: drill.SpanHeld, Text: "job, token 5"},
					}, RejectedWrites: []drill.RejectedWrite{{AtMS: 9999}},
				},
			},
			Faults: []drill.Span{{FromMS: 2500, ToMS: 2501, Kind: drill.SpanFault, Text: "a fault"}},
			Gaps:   []drill.Span{{FromMS: 5000, ToMS: 7500, Kind: drill.SpanGap}},
		},
	}
}

func TestDrillText(t *testing.T) {
	repeat := strings.Repeat
	var b strings.Builder
	DrillView{Drills: []drill.Summary{drill.Summarize([]drill.Result{sampleResult(drill.Violated)})}}.WriteText(&b)
	for _, want := range []string{
		"zombie-worker, seed 7\n", "   4.0 s  something happens\n",
		"      faults  " + repeat(" ", 18) + "#\n",
		"   authority  " + repeat("R", 36) + repeat("g", 36) + "\n",
		"lease grants  " + repeat("+", 36) + repeat("!", 18) + repeat("+", 18) + "\n",
		"     n1 east  " + repeat("L", 72) + "\n",
		"          w1  " + repeat("j", 36) + repeat(" ", 35) + "*\n",
		"first phase  2.50s        1.00s  exceeded: a reason\n",
		"passed          one authority at a time: sampled\n",
		"violated        one holder at a time: a detail\n      a\n      \tb\n",
		"for up to 400 ms", "\nTimings (not the defaults): election timeout ",
	} {
		if !strings.Contains(b.String(), want) {
			t.Errorf("output lacks %q:\n%s", want, b.String())
		}
	}
}

func TestDrillShowsWorstRound(t *testing.T) {
	short, long, bad := sampleResult(drill.Passed), sampleResult(drill.Passed), sampleResult(drill.Inconclusive)
	short.WithoutGrantsMS, short.Seed, long.Seed, bad.Seed, bad.WithoutGrantsMS = 10, 1, 2, 3, 5
	if got := worst([]drill.Result{short, long}).Seed; got != 2 {
		t.Errorf("got seed %d, want the longest", got)
	}
	if got := worst([]drill.Result{short, bad, long}).Seed; got != 3 {
		t.Errorf("got seed %d, want the failed round", got)
	}
	var b strings.Builder
	DrillView{Drills: []drill.Summary{drill.Summarize([]drill.Result{short, long})}}.WriteText(&b)
	for _, want := range []string{"zombie-worker, seed 2, the worst of 2 rounds\n", "MAX GRANT PAUSE  MEDIAN"} {
		if !strings.Contains(b.String(), want) {
			t.Errorf("output lacks %q:\n%s", want, b.String())
		}
	}
}

// The report must be written for every outcome.
func TestDrillOutcomeSetsExitCode(t *testing.T) {
	for _, tt := range []struct {
		outcome drill.Outcome
		failure string
		code    int
	}{
		{drill.Passed, "", 0},
		{drill.NotGuaranteed, "", 0},
		{drill.Violated, "", exitViolated},
		{drill.Inconclusive, "", exitViolated},
		{drill.Passed, "stuck", exitViolated},
	} {
		r := sampleResult(tt.outcome)
		r.Failure = tt.failure
		view := DrillView{Drills: []drill.Summary{drill.Summarize([]drill.Result{r})}}
		o := drillOptions{
			report: filepath.Join(
				t.TempDir(),
				"report.html",
			),
			out: cli.Output{Format: flagset.NewChoice("text", "json")},
		}
		page, err := o.openReport()
		if err != nil {
			t.Fatal(err)
		}
		var out strings.Builder
		if got := cli.ExitCode(o.finish(&out, page, report.Header{}, view, nil)); got != tt.code {
			t.Errorf("%s, %q: got code %d, want %d", tt.outcome, tt.failure, got, tt.code)
		}
		if written, err := os.ReadFile(o.report); err != nil || !strings.Contains(string(written), "zombie-worker") ||
			out.Len() == 0 {
			t.Errorf("got a report of %d bytes (%v), and %d printed", len(written), err, out.Len())
		}
	}
}
