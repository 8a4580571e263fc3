package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/coordd/coordd/bench/internal/harness"
	"github.com/coordd/coordd/internal/testing/ports"
)

// maxConns limits the connections that the workers share, for clients that multiplex.
const maxConns = 4

// memoryDir holds the data of servers whose disk is not measured.
const memoryDir = "/dev/shm"

// testbed is a running set of servers.
type testbed struct {
	settings
	open   func(*row) (*harness.Target, error)
	verify func(context.Context) error // fails if the leader has changed
	leader int                         // process ID; set only for coordd

	dir      string // for data and logs
	cleanups []func()

	mu        sync.Mutex // guards processes, which the proxies read
	processes map[string]*harness.Process
}

// start returns when the servers are ready. The caller must close b, even after an error.
func (b *testbed) start(ctx context.Context, s servers) error {
	ctx, cancel := context.WithTimeout(ctx, harness.StartTimeout+time.Duration(s.held)*100*time.Microsecond)
	defer cancel()
	parent := memoryDir
	if s.disk {
		parent = b.out
	}
	if err := b.init(parent); err != nil {
		return err
	}
	return map[string]func(context.Context, servers) error{
		"coordd": b.startCoordd, "etcd": b.startEtcd, "redis": b.startRedis, "echo": b.startEcho,
	}[s.program](ctx, s)
}

// init prepares b to launch servers, with their data and logs under parent.
func (b *testbed) init(parent string) (err error) {
	if b.dir, err = os.MkdirTemp(parent, "coordd-bench-"); err != nil {
		return err
	}
	b.onClose(func() { os.RemoveAll(b.dir) })
	b.processes = map[string]*harness.Process{}
	b.verify = func(context.Context) error { return nil }
	return nil
}

func (b *testbed) onClose(f func()) { b.cleanups = append(b.cleanups, f) }

func (b *testbed) close() {
	for _, f := range slices.Backward(b.cleanups) {
		f()
	}
}

// addresses reserves n loopback addresses.
func (b *testbed) addresses(n int) (addrs []string, err error) {
	first, release, err := ports.Reserve(n)
	if err != nil {
		return nil, err
	}
	b.onClose(release)
	for i := range n {
		addrs = append(addrs, ports.Loopback(first+i))
	}
	return addrs, nil
}

// launch starts a server. Its data is disposable, so close kills it.
func (b *testbed) launch(name, program string, args ...string) error {
	log, err := os.Create(filepath.Join(b.dir, name+".log"))
	if err != nil {
		return err
	}
	defer log.Close()
	cmd := exec.Command(program, args...)
	cmd.Stdout = log
	cmd.Stderr = log
	cmd.Env = slices.DeleteFunc(os.Environ(), func(v string) bool { // these would configure the server
		return strings.HasPrefix(v, "COORDD_") || strings.HasPrefix(v, "ETCD_")
	})

	b.mu.Lock()
	defer b.mu.Unlock()
	p, err := harness.StartProcess(cmd)
	if err != nil {
		return err
	}

	b.processes[name] = p
	b.onClose(func() { _ = p.Wait(0) })
	return nil
}

// kill sends SIGKILL to a server and waits for it to exit.
func (b *testbed) kill(name string) {
	b.mu.Lock()
	p := b.processes[name]
	delete(b.processes, name)
	b.mu.Unlock()

	_ = p.Wait(0)
}

// pid returns a server's process ID, or 0 if it was not launched.
func (b *testbed) pid(name string) int {
	b.mu.Lock()
	defer b.mu.Unlock()
	if p := b.processes[name]; p != nil {
		return p.PID
	}
	return 0
}

// exited returns an error with the end of the log if a server has exited.
func (b *testbed) exited() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	for name, p := range b.processes {
		select {
		case <-p.Ended:
			log, _ := os.ReadFile(filepath.Join(b.dir, name+".log"))
			return fmt.Errorf("%s exited (%v): %s", name, p.Wait(0), log[max(0, len(log)-500):])
		default:
		}
	}
	return nil
}

// await retries ready until it succeeds, a server exits or ctx ends.
func (b *testbed) await(ctx context.Context, ready func(context.Context) error) error {
	for {
		attempt, cancel := context.WithTimeout(ctx, time.Second)
		err := ready(attempt)
		cancel()
		if err == nil {
			return nil
		}
		if stop := errors.Join(b.exited(), harness.Pause(ctx, 50*time.Millisecond)); stop != nil {
			return fmt.Errorf("servers not ready: %w: %w", err, stop)
		}
	}
}

// awaitLeader waits until find returns a leader's index, and makes verify check that it stays.
func (b *testbed) awaitLeader(ctx context.Context, find func(context.Context) (int, error)) (leader int, err error) {
	b.verify = func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, harness.StopTimeout)
		defer cancel()
		now, err := find(ctx)
		if err == nil && now != leader {
			return errors.New("the leader changed during the measurement")
		}
		return err
	}

	err = b.await(ctx, func(ctx context.Context) (err error) {
		leader, err = find(ctx)
		return err
	})
	return leader, err
}

// cpu returns the CPU time that this process and the servers have used.
func (b *testbed) cpu() (d time.Duration) {
	b.mu.Lock()
	defer b.mu.Unlock()

	d = processCPU(os.Getpid())
	for _, p := range b.processes {
		d += processCPU(p.PID)
	}
	return d
}

// processCPU returns the CPU time that a process has used, or 0 if it has exited.
func processCPU(pid int) time.Duration {
	stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	_, rest, _ := strings.Cut(string(stat), ") ")

	fields := strings.Fields(rest)
	if len(fields) <= 12 {
		return 0
	}

	user, _ := strconv.Atoi(fields[11])
	system, _ := strconv.Atoi(fields[12])
	return time.Duration(user+system) * harness.Tick
}
