package runcmd

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spf13/pflag"
	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/savedir"
	"github.com/coordd/coordd/internal/testing/elapse"
	"github.com/coordd/coordd/internal/testing/syncbuf"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// outageJob is a job with --once, on a node whose run records can be made unavailable.
type outageJob struct {
	*node.Node
	t                     *testing.T
	job                   *job
	script                string // the job's command
	startDown, finishDown atomic.Bool
	savesDown             atomic.Bool
	holder                atomic.Pointer[runs.Holder] // of the latest call that failed
	session               leases.ID                   // of the job's client
	ended                 chan term
	stderr                syncbuf.Buffer
}

type outageRuns struct {
	runs.Backend
	o *outageJob
}

var errArbiterDown = &leases.UnavailableError{Reason: "the arbiter is down"}

// Open replaces the client's session ID with one that endLease knows.
func (o *outageJob) Open(
	ctx context.Context, _ leases.ID, domain string, on func(leases.Event),
) (leases.Session, error) {
	return o.Node.Open(ctx, o.session, domain, on)
}

func (o *outageJob) Runs() runs.Backend { return outageRuns{o.Node.Runs(), o} }

func (r outageRuns) Start(ctx context.Context, h runs.Holder, o runs.StartOptions) (runs.Run, bool, error) {
	if r.o.startDown.Load() {
		r.o.holder.Store(&h)
		return runs.Run{}, false, errArbiterDown
	}
	return r.Backend.Start(ctx, h, o)
}

func (r outageRuns) Finish(ctx context.Context, h runs.Holder, attempt uint32, result runs.Result) (runs.Run, error) {
	if r.o.finishDown.Load() {
		r.o.holder.Store(&h)
		return runs.Run{}, errArbiterDown
	}
	return r.Backend.Finish(ctx, h, attempt, result)
}

type outageCheckpoints struct {
	checkpoints.Backend
	o *outageJob
}

func (o *outageJob) Checkpoints() checkpoints.Backend {
	return outageCheckpoints{o.Node.Checkpoints(), o}
}

func (c outageCheckpoints) Put(ctx context.Context, p checkpoints.Put, want peers.Confirmation) (peers.Receipt, error) {
	if c.o.savesDown.Load() {
		c.o.holder.Store(&runs.Holder{Ref: leases.Ref{Name: p.Key.Lease, Token: p.Token}})
		return peers.Receipt{}, errArbiterDown
	}
	return c.Backend.Put(ctx, p, want)
}

// wantRecord checks that the key is completed, and whether the job is paused.
func (o *outageJob) wantRecord(paused bool) {
	o.t.Helper()
	page, err := o.Runs().List(o.t.Context(), runs.ListRequest{Lease: o.job.name, Limit: 1})
	if err != nil || len(page.Runs) != 1 || page.Runs[0].Outcome != runs.Completed {
		o.t.Errorf("got %#v, %v, want a completed run", page.Runs, err)
	}
	if (page.Pause.Err() != nil) != paused {
		o.t.Errorf("got %+v, want paused=%v", page.Pause, paused)
	}
}

func (o *outageJob) start(name, flags string) {
	o.job = &job{name: name, argv: []string{"sh", "-c", o.script}, stderr: &o.stderr, signals: make(chan os.Signal)}
	o.job.path, _ = lookPath("sh")
	fs := pflag.NewFlagSet("run", pflag.PanicOnError)
	o.job.register(fs)
	_ = fs.Parse(strings.Fields("--timeout 2s " + flags))
	if !fs.Changed("once") {
		_ = fs.Set("once", "key")
	}
	if err := o.job.validate(name, fs.Changed); err != nil {
		o.t.Fatal(err)
	}
	c := client.New(o)
	o.t.Cleanup(func() { o.job.closeClient(context.Background(), c) })
	go func() { o.ended <- o.job.term(o.t.Context(), c) }()
}

func (o *outageJob) await(text string) {
	o.t.Helper()
	for end, tick := time.Now().Add(time.Minute), time.Tick(10*time.Millisecond); !strings.Contains(o.stderr.String(),
		text); <-tick {
		if len(o.ended) > 0 || time.Now().After(end) {
			o.t.Fatalf("got %q, want %q before the term ends", o.stderr.String(), text)
		}
	}
}

// endLease ends the job's lease behind its back.
func (o *outageJob) endLease() {
	o.t.Helper()
	s, err := o.Open(o.t.Context(), o.session, "", func(leases.Event) {})
	if err != nil {
		o.t.Fatal(err)
	}
	defer s.Close()
	if err := s.Release(o.t.Context(), o.holder.Load().Ref); err != nil {
		o.t.Fatal(err)
	}
}

func (o *outageJob) want(outcome outcome, code int) {
	o.t.Helper()
	select {
	case got := <-o.ended:
		if got.outcome != outcome || cli.ExitCode(got.err) != code {
			o.t.Errorf("got %+v after %q, want outcome %d and code %d", got, o.stderr.String(), outcome, code)
		}
	case <-time.After(time.Minute):
		o.t.Fatalf("the term has not ended: %q", o.stderr.String())
	}
}

// failFinalSave starts the job while saves fail, and waits until it retries the final one.
func (o *outageJob) failFinalSave(name string) {
	o.t.Helper()
	o.savesDown.Store(true)
	o.start(name, "--ttl 9s --checkpoint-dir "+o.t.TempDir())
	o.await("keeping the lease")
}

// startNode starts a cluster of one member with an arbiter.
func startNode(t *testing.T) *node.Node {
	t.Helper()
	n, err := node.New(node.Config{
		Name: "n1", InMemory: true, Listen: "127.0.0.1:0", Arbiter: setup.Memory(setup.Settings{}),
		ElectionTimeout: 300 * time.Millisecond,
		AdminSocket:     filepath.Join(t.TempDir(), "admin"),
	})
	if err != nil {
		t.Fatal(err)
	}
	if err := n.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { n.Close(context.Background()) })
	return n
}

func TestTermOutlastsArbiterOutage(t *testing.T) {
	tier.Require(t, tier.Integration)
	n := startNode(t)
	ready := client.New(n)
	defer ready.Close(t.Context())
	if _, _, err := ready.RunOnce(t.Context(),
		"ready", "key", func(context.Context, runs.Run) error { return nil }); err != nil {
		t.Fatal(err)
	}
	var all sync.WaitGroup // the cases mostly wait, so t.Parallel's limit would only slow them down
	defer all.Wait()
	for name, f := range map[string]func(o *outageJob, name string){
		"start": func(o *outageJob, name string) {
			o.startDown.Store(true)
			o.start(name, "--wait forever --ttl 9s")
			o.await("the arbiter is down")
			o.endLease()
			o.startDown.Store(false)
			o.want(completed, 0)
		},
		"restore": func(o *outageJob, name string) {
			path := o.t.TempDir()
			dir, err := savedir.Open(path)
			if err != nil || dir.Lock(o.t.Context()) != nil {
				o.t.Fatal("cannot lock the directory:", err)
			}
			o.start(name, "--wait forever --restore-wait 1s --checkpoint-dir "+path)
			o.await("; retrying")
			dir.Close()
			o.want(completed, 0)
		},
		"start-too-late": func(o *outageJob, name string) {
			o.startDown.Store(true)
			o.start(name, "--wait 4s")
			o.want(notStarted, cli.ExitUnavailable)
		},
		"finish": func(o *outageJob, name string) {
			o.finishDown.Store(true)
			o.start(name, "--ttl 9s")
			o.await("keeping the lease")
			o.job.signals <- unix.SIGTERM
			o.job.signals <- unix.SIGTERM // as from timeout
			o.endLease()                  // fails unless it is held
			o.await("lease lost; still trying")
			o.finishDown.Store(false)
			o.want(completed, 0)
		},
		"final-save": func(o *outageJob, name string) {
			o.failFinalSave(name)
			o.job.signals <- unix.SIGTERM
			o.await("saving the final state first")
			elapse.For(finalSaveTimeout+saveRetryDelay, "the job must keep trying beyond the timeout of one save")
			o.savesDown.Store(false)
			o.want(completed, 0)
			o.wantRecord(false)
		},
		"final-save-loses-the-lease": func(o *outageJob, name string) {
			o.failFinalSave(name)
			o.endLease()
			o.want(interrupted, cli.ExitUnsaved)
			page, err := o.Runs().List(o.t.Context(), runs.ListRequest{Lease: name, Limit: 1})
			if err != nil || page.Pause.Err() != nil || page.Runs[0].Outcome != runs.Interrupted {
				o.t.Errorf("got %+v, %v, want a key that another site may retry", page, err)
			}
		},
		"final-save-abandoned": func(o *outageJob, name string) {
			o.failFinalSave(name)
			o.job.signals <- unix.SIGTERM
			o.await("repeat the signal")
			elapse.For(2*duplicateSignal, "an earlier signal would count as a duplicate")
			o.job.signals <- unix.SIGTERM
			o.want(completed, cli.ExitUnsaved)
			o.wantRecord(true)
		},
		"finish-abandoned": func(o *outageJob, name string) {
			o.finishDown.Store(true)
			o.start(name, "")
			o.await("keeping the lease")
			o.job.signals <- unix.SIGTERM
			o.await("repeat the signal")
			for end, tick := time.Now().Add(time.Minute), time.Tick(50*time.Millisecond); len(o.ended) == 0 &&
				time.Now().Before(end); <-tick {
				select {
				case o.job.signals <- unix.SIGTERM:
				default:
				}
			}
			o.want(interrupted, cli.ExitUnsaved)
		},
	} {
		all.Go(func() {
			t.Run(name, func(t *testing.T) {
				f(&outageJob{Node: n, t: t, session: leases.NewID(), ended: make(chan term, 1)}, name)
			})
		})
	}
}
