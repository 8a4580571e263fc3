package gateway_test

import (
	"bytes"
	"context"
	"errors"
	"net"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/gatewaytest"
	"github.com/coordd/coordd/leases"
)

// worker is a process running examples/http-worker.
type worker struct {
	cmd    *exec.Cmd
	stdout lockedBuffer
	stderr bytes.Buffer
}

// startWorker starts the worker with a default TTL of 10s.
func startWorker(t *testing.T, urls string, flags ...string) *worker {
	t.Helper()
	gatewaytest.RequireTools(t, "python3")
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	w := new(worker)
	w.cmd = exec.CommandContext(ctx, "python3", slices.Concat([]string{"../../examples/http-worker/worker.py", "nightly", "--ttl", "10", "--seconds", "0.05"}, flags)...)
	w.cmd.Env = append(os.Environ(), "COORDD_URL="+urls, "PYTHONDONTWRITEBYTECODE=1", "http_proxy=http://127.0.0.1:1")
	w.cmd.Stdout, w.cmd.Stderr = &w.stdout, &w.stderr
	if err := w.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	return w
}

// expectExit waits for the worker and checks its exit code and stderr.
func (w *worker) expectExit(t *testing.T, code int, wantText string) {
	t.Helper()
	err := w.cmd.Wait()
	var exit *exec.ExitError
	if err != nil && !errors.As(err, &exit) {
		t.Fatal(err)
	}
	if got := w.cmd.ProcessState.ExitCode(); got != code || !strings.Contains(w.stderr.String(), wantText) || (wantText == "") != (w.stderr.Len() == 0) {
		t.Errorf("got the exit code %d and %q, want %d and %q; it has printed\n%s", got, w.stderr.String(), code, wantText, &w.stdout)
	}
}

// holder acquires the lease in-process.
func (b *memBackend) holder(t *testing.T) (leases.Session, leases.Ref) {
	t.Helper()
	s, err := b.Open(t.Context(), leases.NewID(), "", nil)
	if err != nil {
		t.Fatal(err)
	}
	g, err := s.Acquire(t.Context(), leases.AcquireRequest{Name: "nightly", Attempt: leases.NewID(), TTL: time.Minute, Owner: leases.Owner{Label: "the test"}})
	if err != nil {
		t.Fatal(err)
	}
	return s, leases.Ref{Name: "nightly", Token: g.Token}
}

// await waits until f, called with b.mu held, is true.
func (b *memBackend) await(t *testing.T, what string, f func() bool) {
	t.Helper()
	for deadline := time.Now().Add(20 * time.Second); ; {
		b.mu.Lock()
		ok, changed := f(), b.changed
		b.mu.Unlock()
		if ok {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting until %s", what)
		}
		select {
		case <-changed:
		case <-time.After(10 * time.Millisecond): // not every change is signaled
		}
	}
}

// renewals returns the number of successful renewals.
func (b *memBackend) renewals() int {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.renewed
}

// expectEnded checks that the name is free and why its last lease ended.
func (b *memBackend) expectEnded(t *testing.T, want leases.EndReason) {
	t.Helper()
	b.mu.Lock()
	defer b.mu.Unlock()
	_, held := b.table.Get("nightly")
	if last, _ := b.table.Last("nightly"); held || last.Reason != want || len(b.waiting) != 0 {
		t.Errorf("afterwards: got held %v, the last one %v, %d waiting; want it free and %v", held, last.Reason, len(b.waiting), want)
	}
}

func TestWorkerRunsStepsAndReleases(t *testing.T) {
	t.Parallel()
	b := newMemBackend()
	w := startWorker(t, serveBackend(t, b).url, "--steps", "3")
	w.expectExit(t, 0, "")
	const want = "step 0 under token 4294967297\nstep 1 under token 4294967297\nstep 2 under token 4294967297\n"
	if got := w.stdout.String(); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
	b.expectEnded(t, leases.ReasonReleased)
}

func TestWorkerRenews(t *testing.T) {
	t.Parallel()
	b := newMemBackend()
	w := startWorker(t, serveBackend(t, b).url, "--ttl", "4", "--steps", "100") // longer than its lease
	w.expectExit(t, 0, "")
	if n := b.renewals(); n < 2 {
		t.Errorf("got %d renewals, want at least 2", n)
	}
	b.expectEnded(t, leases.ReasonReleased)
}

func TestWorkerRenewsQueuedGrantBeforeUse(t *testing.T) {
	t.Parallel()
	b := newMemBackend()
	s := serveBackend(t, b)
	first, held := b.holder(t)
	w := startWorker(t, s.url, "--steps", "1", "--wait", "50")
	b.await(t, "the worker waits", func() bool { return len(b.waiting) == 1 })
	if err := first.Release(t.Context(), held); err != nil {
		t.Fatal(err)
	}
	w.expectExit(t, 0, "")
	if got := w.stdout.String(); got != "step 0 under token 4294967298\n" || b.renewals() < 1 {
		t.Errorf("got %q after %d renewals, want a step under the next token, after one", got, b.renewals())
	}
	b.expectEnded(t, leases.ReasonReleased)
}

func TestWorkerDoesNotUseExpiredGrant(t *testing.T) {
	t.Parallel()
	b := newMemBackend()
	s := serveBackend(t, b)
	first, held := b.holder(t)
	w := startWorker(t, s.url, "--wait", "50")
	b.await(t, "the worker waits", func() bool { return len(b.waiting) == 1 })
	b.mu.Lock()
	b.renewErr = &leases.NotHeldError{Name: "nightly", Token: held.Token + 1, Reason: leases.ReasonExpired}
	b.mu.Unlock()
	if err := first.Release(t.Context(), held); err != nil {
		t.Fatal(err)
	}
	w.expectExit(t, 76, "expired")
	if got := w.stdout.String(); got != "" {
		t.Errorf("got %q, want no step", got)
	}
}

func TestWorkerExitsIfLeaseIsHeld(t *testing.T) {
	t.Parallel()
	b := newMemBackend()
	s := serveBackend(t, b)
	_, held := b.holder(t)
	startWorker(t, s.url, "--wait", "0.2").expectExit(t, 75, "is held by the test")
	b.mu.Lock()
	defer b.mu.Unlock()
	if l, ok := b.table.Get("nightly"); !ok || l.Token != held.Token || len(b.waiting) != 0 {
		t.Errorf("afterwards: got %v and %d waiting, want the same holder and no waiters", l, len(b.waiting))
	}
}

func TestWorkerStopsAtDeadlineWithoutCluster(t *testing.T) {
	t.Parallel()
	b := newMemBackend()
	s := serveBackend(t, b)
	w := startWorker(t, s.url, "--ttl", "1.5", "--steps", "100000")
	b.await(t, "the worker has the lease", func() bool { return b.table.Len() == 1 })
	s.stop()
	w.expectExit(t, 76, "worker: ")
	if steps := strings.Count(w.stdout.String(), "\n"); steps > 30*(b.renewals()+1) {
		t.Errorf("got %d steps of 0.05 s each, want no more than fit into 1.5 s after each of %d responses", steps, b.renewals()+1)
	}
	if output := w.stderr.String(); !strings.Contains(output, "the lease was not renewed in time") && !strings.Contains(output, "the lease is about to expire") {
		t.Errorf("got %q, want why it stopped", output)
	}
}

// takeOver starts a grace period.
func (b *memBackend) takeOver(epoch uint32, remaining time.Duration) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.grace, b.reclaimed = &leases.GraceError{Epoch: epoch, Remaining: remaining}, nil
}

func TestWorkerKeepsTokenAcrossTakeovers(t *testing.T) {
	t.Parallel()
	b := newMemBackend()
	w := startWorker(t, serveBackend(t, b).url, "--ttl", "4", "--steps", "150") // for longer than its lease
	b.await(t, "the worker has the lease", func() bool { return b.table.Len() == 1 })
	for epoch := range uint32(2) {
		b.takeOver(epoch+2, time.Minute)
		b.await(t, "the lease is reclaimed", func() bool { return len(b.reclaimed) > 0 })
	}
	b.mu.Lock()
	held, _ := b.table.Get("nightly")
	got := b.reclaimed[0]
	b.mu.Unlock()
	if got.Name != held.Name || got.Token != held.Token || got.Proof != someProof || got.TTL != held.TTL || got.AcquiredAt.UnixMilli() != held.AcquiredAt.UnixMilli() {
		t.Errorf("got %+v reclaimed, want what was granted: %+v", got, held)
	}
	w.expectExit(t, 0, "")
	if output := w.stdout.String(); strings.Count(output, " under token 4294967297\n") != 150 {
		t.Errorf("got %q, want 150 steps under one token", output)
	}
	b.expectEnded(t, leases.ReasonReleased)
}

func TestWorkerDoesNotReclaimUnconfirmedGrant(t *testing.T) {
	t.Parallel()
	b := newMemBackend()
	first, held := b.holder(t)
	w := startWorker(t, serveBackend(t, b).url, "--ttl", "1.5", "--wait", "50")
	b.await(t, "the worker waits", func() bool { return len(b.waiting) == 1 })
	b.takeOver(2, time.Minute)
	if err := first.Release(t.Context(), held); err != nil {
		t.Fatal(err)
	}
	w.expectExit(t, 76, "the lease was not renewed in time")
	if got := w.stdout.String(); got != "" || len(b.reclaimed) != 0 {
		t.Errorf("got %q and %v reclaimed, want no step and no reclaim", got, b.reclaimed)
	}
	b.expectEnded(t, leases.ReasonReleased)
}

func TestWorkerWaitsOutGracePeriod(t *testing.T) {
	t.Parallel()
	b := newMemBackend()
	s := serveBackend(t, b)
	b.takeOver(2, time.Minute)
	startWorker(t, s.url, "--wait", "0.2").expectExit(t, 69, "grace period after the takeover in epoch 2")
	b.takeOver(2, 100*time.Millisecond)
	rejected := b.rejected
	w := startWorker(t, s.url, "--wait", "50", "--steps", "1")
	b.await(t, "the worker is rejected", func() bool { return b.rejected > rejected })
	b.mu.Lock()
	b.grace = nil
	b.mu.Unlock()
	w.expectExit(t, 0, "")
	b.expectEnded(t, leases.ReasonReleased)
}

func TestWorkerReleasesBrokenLease(t *testing.T) {
	t.Parallel()
	b := newMemBackend()
	w := startWorker(t, serveBackend(t, b).url, "--steps", "100000")
	b.await(t, "the worker has the lease", func() bool { return b.table.Len() == 1 })
	b.mu.Lock()
	b.renewErr = &leases.NotHeldError{Name: "nightly", Token: 1, Reason: leases.ReasonBroken}
	b.mu.Unlock()
	w.expectExit(t, 76, b.renewErr.Error())
	b.expectEnded(t, leases.ReasonReleased)
}

func TestWorkerCleansUpOnInterrupt(t *testing.T) {
	t.Parallel()
	b := newMemBackend()
	s := serveBackend(t, b)
	w := startWorker(t, s.url, "--steps", "100000")
	b.await(t, "the worker works", func() bool { return w.stdout.String() != "" })
	w.cmd.Process.Signal(os.Interrupt)
	w.cmd.Wait()
	if !strings.Contains(w.stderr.String(), "KeyboardInterrupt") {
		t.Errorf("got %q, want KeyboardInterrupt", &w.stderr)
	}
	b.expectEnded(t, leases.ReasonReleased)

	_, held := b.holder(t) // now interrupt a queued worker
	w = startWorker(t, s.url, "--wait", "50")
	b.await(t, "the worker waits", func() bool { return len(b.waiting) == 1 })
	w.cmd.Process.Signal(os.Interrupt)
	w.cmd.Wait()
	b.await(t, "the queue is empty", func() bool { return len(b.waiting) == 0 })
	if l, ok := b.table.Get("nightly"); !ok || l.Token != held.Token {
		t.Errorf("got %v, want the same holder", l)
	}
}

func TestWorkerFindsANode(t *testing.T) {
	t.Parallel()
	b := newMemBackend()
	s := serveBackend(t, b)
	closing, err := net.Listen("tcp", "127.0.0.1:0") // closes every connection
	if err != nil {
		t.Fatal(err)
	}
	defer closing.Close()
	go func() {
		for {
			c, err := closing.Accept()
			if err != nil {
				return
			}
			c.Close()
		}
	}()
	startWorker(t, "http://"+closing.Addr().String()+",http://127.0.0.1:1,"+s.url, "--steps", "1").expectExit(t, 0, "")
	b.expectEnded(t, leases.ReasonReleased)
	startWorker(t, "http://"+closing.Addr().String(), "--wait", "0.5").expectExit(t, 69, "worker: ")
	startWorker(t, s.url, "--ttl", "0.5").expectExit(t, 64, "ttl_ms")
}
