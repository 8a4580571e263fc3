package e2e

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

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/drill"
	"github.com/coordd/coordd/cmd/coordd/internal/drillcmd"
	"github.com/coordd/coordd/internal/testing/tier"
)

func TestDrillList(t *testing.T) {
	text := inProcess(t, "drill", "list")
	var view drillcmd.DrillsView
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

func TestDrillUsage(t *testing.T) {
	for _, tt := range []struct {
		args     []string
		wantText string
	}{
		{nil, "missing argument"},
		{[]string{"nosuch"}, "want leader-killed, "},
		{[]string{"planned", "--rounds", "0"}, "want 1 to 1000"},
		{[]string{"planned", "--report", filepath.Join(t.TempDir(), "no", "such.html")}, "cannot write --report"},
		{[]string{"planned", "--arbiter", "none"}, "want dynamodb://TABLE"},
		{[]string{"planned", "--cluster", "127.0.0.1:1", "--default-timings"}, "has its own timings"},
		{[]string{"planned", "--seed", "-1"}, "--seed"},
		{
			[]string{"planned", "--cluster", "127.0.0.1:1", "--arbiter", "dynamodb://coordd"},
			"--cluster and --arbiter are mutually exclusive",
		},
	} {
		got := inProcess(t, append([]string{"drill", "run"}, tt.args...)...)
		if got.code != cli.ExitUsage || !strings.Contains(got.stderr, tt.wantText) {
			t.Errorf("%q: got %+v, want code %d and %q", tt.args, got, cli.ExitUsage, tt.wantText)
		}
	}
}

func TestDrillClusterOverridesArbiterVariable(t *testing.T) {
	t.Setenv("COORDD_ARBITER", "dynamodb://coordd")
	wantFailure(t, inProcess(t, "drill", "run", "planned", "--cluster", nowhere), cli.ExitUnavailable, nowhere)
	t.Setenv("COORDD_CLUSTER", nowhere)
	wantFailure(t, inProcess(t, "drill", "run", "planned"), cli.ExitUsage, "mutually exclusive")
}

func TestDrillFailsWithUnreachableArbiter(t *testing.T) {
	dead := "dynamodb://coordd?region=r&endpoint=http://" + nowhere
	line := []string{"drill", "run", "cloud-lost", "--arbiter", dead}
	wantFailure(t, inProcess(t, line...), cli.ExitUsage, "it needs three stores")
	got := inProcess(t, append(line, "--arbiter", dead+"&prefix=b", "--arbiter", dead+"&prefix=c")...)
	if got.code != cli.ExitUnavailable || got.stdout != "" {
		t.Errorf("got %+v, want code %d", got, cli.ExitUnavailable)
	}
}

func TestDrillInterrupted(t *testing.T) {
	integration(t, light)
	m := startProcess(t, soakRaceCommand(t, "drill", "run", "arbiter-out", "-v"))
	m.waitOutput("serving", 20*time.Second)
	m.signal(syscall.SIGINT)
	m.wait(20 * time.Second)
	if status := m.cmd.ProcessState.Sys().(syscall.WaitStatus); !status.Signaled() ||
		status.Signal() != syscall.SIGINT {
		t.Errorf("got %v, want death by SIGINT", status)
	}
}

// A pause above its limit is only logged, because the machine may be loaded.
func TestDrillsPass(t *testing.T) {
	t.Parallel()
	for _, s := range drill.Scenarios() {
		t.Run(s.Name, func(t *testing.T) {
			if s.Name == "delegate-paused" || s.Name == "delegate-partitioned" { // each waits out a domain's TTL
				tier.Require(t, tier.Soak)
			}
			integration(t, light)
			runLocalDrills(t, s.Name, 1)
		})
	}
}

func TestDrillsPassWithDefaultTimings(t *testing.T) {
	tier.Require(t, tier.Soak)
	for _, s := range drill.Scenarios() {
		t.Run(s.Name, func(t *testing.T) { runLocalDrills(t, s.Name, 1, "--default-timings") })
	}
}

func TestDrillsOnDynamoDB(t *testing.T) {
	tier.Require(t, tier.Soak)
	url := arbiterTable(t).url()
	runLocalDrills(t, "all", len(drill.Scenarios()), "--arbiter", url+" "+url+"&prefix=b "+url+"&prefix=c")
}

func runLocalDrills(t *testing.T, name string, count int, more ...string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 15*time.Minute)
	defer cancel()
	page := filepath.Join(t.TempDir(), "drills.html")
	cmd := soakRaceCommand(t, append([]string{"drill", "run", name, "--seed", "1", "--report", page, "-o", "json"},
		more...)...)
	var stdout, stderr strings.Builder
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	stop := context.AfterFunc(ctx, func() { _ = cmd.Process.Kill() })
	defer stop()
	err := cmd.Wait()
	var view drillcmd.DrillView
	if json.Unmarshal([]byte(stdout.String()), &view) != nil {
		t.Fatalf("got %v, %q and %q", err, stdout.String(), stderr.String())
	}
	if err != nil || stderr.Len() > 0 || !view.OK {
		t.Errorf("got %v, ok %v and %q, want all drills to pass", err, view.OK, stderr.String())
	}
	if len(view.Drills) != count {
		t.Errorf("got %d drills, want %d", len(view.Drills), count)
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
		t.Logf("%s, %s: grants paused for %d ms, limit %+v, within it %v (stalled for %d ms)",
			s.Name, p.Name, p.WithoutGrants.MaxMS, p.Limit, p.WithinLimit, r.StallMS)
	}
	minimum := map[string]int64{
		"quorum-lost":               s.Timings.AuthorityLeaseMS / 2,
		"cloud-lost":                s.Timings.AuthorityLeaseMS / 2,
		"partition-arbiter-neither": 2 * s.Timings.AuthorityLeaseMS,
		// Too few logs survive to end the grace period early.
		"partition-arbiter-minority": s.Timings.TTLCeilingMS / 2,
		"memory-lost":                s.Timings.TTLCeilingMS,
		"delegate-killed":            s.Timings.DomainTTLMS / 2,
		"delegate-paused":            s.Timings.DomainTTLMS / 2,
	}[s.Name]
	if s.WithoutGrants.MaxMS < minimum {
		t.Errorf("%s: grants paused for %d ms, want at least %d ms", s.Name, s.WithoutGrants.MaxMS, minimum)
	}
	if drifts := s.Name == "clock-drift"; (drifts || s.Name == "zombie-worker") && r.Counts.Rejected == 0 {
		t.Errorf("%s: no stale write was rejected", s.Name)
	} else if drifts && !slices.ContainsFunc(r.Verdicts, func(v drill.Verdict) bool {
		return v.Invariant == drill.Exclusion && len(v.Evidence) > 0
	}) {
		t.Errorf("%s: got %+v, want overlapping holders", s.Name, r.Verdicts)
	}
	if r.Counts.Grants < 50 {
		t.Errorf("%s: workload too small: %+v", s.Name, r.Counts)
	}
}
