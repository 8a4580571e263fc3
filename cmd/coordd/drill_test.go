package main

import (
	"context"
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/drill"
	"github.com/coordd/coordd/internal/drill/report"
	"github.com/coordd/coordd/internal/testing/tier"
)

func TestDrillList(t *testing.T) {
	text := inProcess(t, "drill", "list")
	var view drillsView
	got := inProcess(t, "drill", "list", "-o", "json")
	if err := json.Unmarshal([]byte(got.stdout), &view); err != nil || got.code != 0 || text.code != 0 {
		t.Fatalf("got %+v and %+v (%v)", text, got, err)
	}
	if len(view.Drills) != len(drill.Scenarios()) {
		t.Errorf("got %d drills, want %d", len(view.Drills), len(drill.Scenarios()))
	}
	for _, d := range view.Drills {
		if d.Description == "" || d.Limit == "" || !strings.Contains(text.stdout, d.Name+"\n  "+d.Description+"\n") {
			t.Errorf("incomplete description of %+v", d)
		}
	}
}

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

func TestDrillUsage(t *testing.T) {
	for _, tt := range []struct {
		args     []string
		wantText string
	}{
		{nil, "missing argument"},
		{[]string{"nosuch"}, "want leader-killed, "},
		{[]string{"planned", "--rounds", "0"}, "want 1 to 1000"},
		{[]string{"planned", "--report", filepath.Join(t.TempDir(), "no", "such.html")}, "cannot write --report"},
		{[]string{"planned", "--arbiter", "none"}, "want memory or dynamodb"},
		{[]string{"planned", "--seed", "-1"}, "--seed"},
		{[]string{"planned", "--cluster", "127.0.0.1:1", "--arbiter", "memory"}, "--cluster and --arbiter are mutually exclusive"},
	} {
		got := inProcess(t, append([]string{"drill", "run"}, tt.args...)...)
		if got.code != exitUsage || !strings.Contains(got.stderr, tt.wantText) {
			t.Errorf("%q: got %+v, want code %d and %q", tt.args, got, exitUsage, tt.wantText)
		}
	}
}

func TestDrillFailsWithUnreachableArbiter(t *testing.T) {
	t.Setenv("AWS_ACCESS_KEY_ID", "x")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "y")
	got := inProcess(t, "drill", "run", "planned", "--arbiter", "dynamodb", "--arbiter-region", "local", "--arbiter-endpoint", "http://127.0.0.1:1")
	if got.code != exitUnavailable || got.stdout != "" {
		t.Errorf("got %+v, want code %d", got, exitUnavailable)
	}
}

// sampleResult returns a 10s round with a fault, a pause in grants and a rejected write.
func sampleResult(o drill.Outcome) drill.Result {
	return drill.Result{
		Scenario: "zombie-worker", Seed: 7, TookMS: 10_000, WithoutGrantsMS: 2500, StallMS: 400,
		Verdicts: []drill.Verdict{
			{Invariant: drill.Authority, Name: "one authority at a time", Outcome: drill.Passed, Detail: "looked"},
			{Invariant: drill.Exclusion, Name: "one holder at a time", Outcome: o, Detail: "a detail", Evidence: []string{"a\n\tb"}},
			{Invariant: drill.Tokens, Name: "tokens only grow", Outcome: drill.Passed},
			{Invariant: drill.Continuity, Name: "a lease that is renewed is kept", Outcome: drill.Passed},
		},
		Phases: []drill.Phase{{Name: "first phase", FromMS: 0, ToMS: 10_000, WithoutGrantsMS: 2500, Limit: &drill.Limit{MaxMS: 1000, Reason: "a reason"}}},
		Events: []drill.Event{{AtMS: 4000, Kind: drill.FaultEvent, Text: "something happens"}},
		Timeline: drill.Timeline{
			Authority: []drill.Span{{FromMS: 0, ToMS: 5000, Kind: drill.SpanRaft}, {FromMS: 5000, ToMS: 10_000, Kind: drill.SpanGrace}},
			Nodes:     []drill.Lane{{Name: "n1", Site: "east", Spans: []drill.Span{{FromMS: 0, ToMS: 10_000, Kind: drill.SpanWindow}}}},
			Holders:   []drill.Lane{{Name: "w1", Spans: []drill.Span{{FromMS: 0, ToMS: 5000, Kind: drill.SpanHeld, Text: "job, token 5"}}, Marks: []drill.Mark{{AtMS: 9999}}}},
			Faults:    []drill.Span{{FromMS: 2500, ToMS: 2501, Kind: drill.SpanFault, Text: "a fault"}},
			Gaps:      []drill.Span{{FromMS: 5000, ToMS: 7500, Kind: drill.SpanGap}},
		},
	}
}

func TestDrillText(t *testing.T) {
	half := strings.Repeat
	var b strings.Builder
	drillView{Drills: []drill.Summary{drill.Summarize([]drill.Result{sampleResult(drill.Violated)})}}.writeText(&b)
	for _, want := range []string{
		"zombie-worker, seed 7\n", "   4.0 s  something happens\n",
		"      faults  " + half(" ", 18) + "#\n",
		"   authority  " + half("R", 36) + half("g", 36) + "\n",
		"lease grants  " + half("+", 36) + half("!", 18) + half("+", 18) + "\n",
		"     n1 east  " + half("L", 72) + "\n",
		"          w1  " + half("j", 36) + half(" ", 35) + "*\n",
		"first phase  2.50s        1.00s  exceeded: a reason\n",
		"I1  kept          one authority at a time: looked\n",
		"I2  broken        one holder at a time: a detail\n      a\n      \tb\n",
		"for up to 400 ms",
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
	drillView{Drills: []drill.Summary{drill.Summarize([]drill.Result{short, long})}}.writeText(&b)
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
		{drill.Passed, "", 0}, {drill.NotGuaranteed, "", 0}, {drill.Violated, "", exitViolated}, {drill.Inconclusive, "", exitViolated}, {drill.Passed, "stuck", exitViolated},
	} {
		r := sampleResult(tt.outcome)
		r.Failure = tt.failure
		view := drillView{Drills: []drill.Summary{drill.Summarize([]drill.Result{r})}}
		o := drillOptions{report: filepath.Join(t.TempDir(), "report.html"), out: output{format: newChoice("text", "json")}}
		page, err := o.openReport()
		if err != nil {
			t.Fatal(err)
		}
		var out strings.Builder
		if got := exitCode(o.finish(&out, page, report.Header{}, view, nil)); got != tt.code {
			t.Errorf("%s, %q: got code %d, want %d", tt.outcome, tt.failure, got, tt.code)
		}
		if written, err := os.ReadFile(o.report); err != nil || !strings.Contains(string(written), "zombie-worker") || out.Len() == 0 {
			t.Errorf("got a report of %d bytes (%v), and %d printed", len(written), err, out.Len())
		}
	}
}

func TestDrillInterrupted(t *testing.T) {
	m := startProcess(t, selfCommand(t, "drill", "run", "arbiter-out", "-v"))
	m.waitOutput("serving", 20*time.Second)
	m.signal(syscall.SIGINT)
	m.wait(20 * time.Second)
	if status := m.cmd.ProcessState.Sys().(syscall.WaitStatus); !status.Signaled() || status.Signal() != syscall.SIGINT {
		t.Errorf("got %v, want death by SIGINT", status)
	}
}

// A pause above its limit is only logged, because the machine may be loaded.
func TestDrillsPass(t *testing.T) {
	if testing.Short() {
		t.Skip("takes minutes")
	}
	runAllDrills(t)
}

func TestDrillsOnDynamoDB(t *testing.T) {
	tier.Require(t, tier.Integration)
	useDynamoDBLocal(t)
	if got := command(t, "arbiter", "create-table", "--emulator"); got.code != 0 {
		t.Fatalf("got %+v, want a table", got)
	}
	runAllDrills(t, "--arbiter", "dynamodb")
}

func runAllDrills(t *testing.T, more ...string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 4*time.Minute)
	defer cancel()
	page := filepath.Join(t.TempDir(), "drills.html")
	cmd := selfCommand(t, append([]string{"drill", "run", "all", "--seed", "1", "--report", page, "-o", "json"}, more...)...)
	var stdout, stderr strings.Builder
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	stop := context.AfterFunc(ctx, func() { _ = cmd.Process.Kill() })
	defer stop()
	err := cmd.Wait()
	var view drillView
	if json.Unmarshal([]byte(stdout.String()), &view) != nil {
		t.Fatalf("got %v, %q and %q", err, stdout.String(), stderr.String())
	}
	if err != nil || stderr.Len() > 0 || !view.OK {
		t.Errorf("got %v, ok %v and %q, want all drills to pass", err, view.OK, stderr.String())
	}
	if len(view.Drills) != len(drill.Scenarios()) {
		t.Errorf("got %d drills, want all", len(view.Drills))
	}
	for _, s := range view.Drills {
		checkDrill(t, s)
	}
	written, err := os.ReadFile(page)
	if err != nil || strings.Count(string(written), "<svg") != len(view.Drills) {
		t.Errorf("got %d bytes (%v), want a chart for each drill", len(written), err)
	}
}

// checkDrill checks that a drill passed and that its fault had the intended effect.
func checkDrill(t *testing.T, s drill.Summary) {
	t.Helper()
	r := s.Rounds[0]
	if s.Failed() {
		t.Errorf("%s: %q, %+v\n%+v", s.Name, r.Failure, r.Verdicts, r.Events)
	}
	for _, p := range s.Phases {
		t.Logf("%s, %s: grants paused for %d ms, limit %+v, within it %v (stalled for %d ms)", s.Name, p.Name, p.WithoutGrants.MaxMS, p.Limit, p.WithinLimit, r.StallMS)
	}
	if minimum := int64(drill.MinGracePeriod / time.Millisecond); strings.Contains(s.Limit, "ceiling") && s.WithoutGrants.MaxMS < minimum {
		t.Errorf("%s: grants paused for %d ms, want at least the grace period of %d ms", s.Name, s.WithoutGrants.MaxMS, minimum)
	}
	if drifts := s.Name == "clock-drift"; (drifts || s.Name == "zombie-worker") && r.Counts.Rejected == 0 {
		t.Errorf("%s: no stale write was rejected", s.Name)
	} else if drifts && !slices.ContainsFunc(r.Verdicts, func(v drill.Verdict) bool { return v.Invariant == drill.Exclusion && len(v.Evidence) > 0 }) {
		t.Errorf("%s: got %+v, want overlapping holders", s.Name, r.Verdicts)
	}
	if r.Counts.Grants < 50 {
		t.Errorf("%s: workload too small: %+v", s.Name, r.Counts)
	}
}
