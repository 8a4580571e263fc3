package runcmd

import (
	"context"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/spf13/pflag"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/node"
)

// fullNode is a node whose list of jobs is full.
type fullNode struct{ *node.Node }

type fullRuns struct{ runs.Backend }

func (n fullNode) Runs() runs.Backend { return fullRuns{n.Node.Runs()} }

func (fullRuns) SetSchedule(context.Context, string, *runs.Schedule) (runs.Job, error) {
	return runs.Job{Unlisted: "the list is full"}, nil
}

func TestFullListOfJobsStopsNoRun(t *testing.T) {
	tier.Require(t, tier.Integration)
	n := startNode(t)
	c := client.New(fullNode{n})
	defer c.Close(t.Context())
	if _, ran, err := c.RunScheduled(t.Context(), "go", mustParse(t, "@daily"),
		func(context.Context, runs.Run) error { return nil }); !ran || err != nil {
		t.Errorf("RunScheduled: got %v and %v, want a run", ran, err)
	}

	var stderr strings.Builder
	j := &job{name: "command", argv: []string{"true"}, stderr: &stderr, signals: make(chan os.Signal)}
	j.path, _ = lookPath("true")
	fs := pflag.NewFlagSet("run", pflag.PanicOnError)
	j.register(fs)
	_ = fs.Parse([]string{"--schedule", "@daily"})
	if err := j.validate(j.name, fs.Changed); err != nil {
		t.Fatal(err)
	}
	if err := j.runScheduled(t.Context(), c); err != nil || j.attempt.Attempt != 1 ||
		!strings.Contains(stderr.String(), "are not reported: the list is full") {
		t.Errorf("got %v, attempt %d and %q, want a run and a warning", err, j.attempt.Attempt, &stderr)
	}
}

// The key's record may have expired during a long suspend. The nil client shows that nothing starts.
func TestStaleChoiceDoesNotStart(t *testing.T) {
	j := &scheduler{staleAt: clock.System().Now().Add(-time.Second)}
	if _, started, err := j.startWithinLimits(t.Context(), nil, nil); started || err == nil {
		t.Errorf("got %v and %v, want an error", started, err)
	}
}
