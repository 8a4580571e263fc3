package runcmd

import (
	"context"
	"os"
	"os/signal"
	"path/filepath"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

func (o *outageJob) until(done func() bool) {
	o.t.Helper()
	for end, tick := time.Now().Add(time.Minute), time.Tick(10*time.Millisecond); !done(); <-tick {
		if time.Now().After(end) {
			o.t.Fatalf("timed out after %q", o.stderr.String())
		}
	}
}

// startPaused starts a command that exits with 0 at a stop signal, or after a call to resume.
func (o *outageJob) startPaused(name, flags string) (resume func()) {
	file := filepath.Join(o.t.TempDir(), "paused")
	o.script = "trap 'exit 0' TERM INT; : >" + file + "; while [ -e " + file + " ]; do sleep 0.05; done"
	o.start(name, flags)
	o.until(func() bool { return unix.Access(file, unix.F_OK) == nil })
	return func() { os.Remove(file) }
}

// drainDuringStart sends SIGTERM while the start cannot be recorded.
func (o *outageJob) drainDuringStart(name, flags string) {
	o.startDown.Store(true)
	o.start(name, "--drain forever --wait forever "+flags)
	o.until(func() bool { return o.holder.Load() != nil })
	o.job.signals <- unix.SIGTERM
}

func TestDrain(t *testing.T) {
	tier.Require(t, tier.Integration)
	n := startNode(t)
	other := client.New(n)
	defer other.Close(t.Context())
	if _, _, err := other.RunOnce(t.Context(),
		"ready", "key", func(context.Context, runs.Run) error { return nil }); err != nil {
		t.Fatal(err)
	}
	for name, f := range map[string]func(o *outageJob, name string){
		"completes-the-run": func(o *outageJob, name string) {
			resume := o.startPaused(name, "--drain forever")
			o.job.signals <- unix.SIGTERM
			o.job.signals <- unix.SIGTERM // as from timeout
			o.await("letting the run finish")
			resume()
			o.want(completed, 0)
		},
		"ends-at-a-second-signal": func(o *outageJob, name string) {
			o.startPaused(name, "--drain forever")
			o.until(func() bool {
				select {
				case o.job.signals <- unix.SIGTERM:
				default:
				}
				return len(o.ended) > 0
			})
			o.want(interrupted, cli.ExitUnsaved)
		},
		"ends-at-its-limit": func(o *outageJob, name string) {
			o.startPaused(name, "--drain 50ms")
			o.job.signals <- unix.SIGTERM
			o.want(interrupted, cli.ExitUnsaved)
		},
		"is-not-for-ctrl-c": func(o *outageJob, name string) {
			if signal.Ignored(unix.SIGINT) {
				o.t.Skip("SIGINT is ignored, as in the background of a script")
			}
			o.startPaused(name, "--drain forever")
			o.job.signals <- unix.SIGINT
			o.want(interrupted, cli.ExitUnsaved)
		},
		"includes-the-start": func(o *outageJob, name string) {
			o.drainDuringStart(name, "--timeout 1m")
			o.startDown.Store(false)
			o.want(completed, 0)
		},
		"does-not-wait-through-an-outage": func(o *outageJob, name string) {
			o.drainDuringStart(name, "")
			o.want(notStarted, 128+int(unix.SIGTERM))
		},
		"does-not-wait-for-the-lease": func(o *outageJob, name string) {
			if _, err := other.Acquire(o.t.Context(), name); err != nil {
				o.t.Fatal(err)
			}
			o.start(name, "--drain forever --wait forever")
			o.job.signals <- unix.SIGTERM
			o.want(notStarted, 128+int(unix.SIGTERM))
		},
	} {
		t.Run(name, func(t *testing.T) {
			o := &outageJob{Node: n, t: t, session: leases.NewID(), ended: make(chan term, 1)}
			if f(o, name); !o.job.stopping {
				t.Error("the job would start another run")
			}
		})
	}
}
