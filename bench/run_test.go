package main

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/tier"
)

const testTimeout = 60 * time.Second

// run also fails if a child process leaks a goroutine.
func TestQuickRunWritesAllOutputs(t *testing.T) {
	tier.Require(t, tier.Integration)
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	dir := t.TempDir()
	file, profiles := filepath.Join(dir, "report.json"), filepath.Join(dir, "profiles")
	var out bytes.Buffer
	args := []string{"-quick", "-only", "^(baseline/replication/1|remote/memory/1|renew/1x1000|leases/1000)$", "-json", file, "-pprof", profiles, "-dir", dir}
	if err := run(ctx, args, &out, t.Output()); err != nil {
		t.Fatalf("%v\n%s", err, &out)
	}
	for _, want := range []string{"| remote/memory/1", "remote/memory/1: p50 with 1 worker ÷ client + replication", "| 1000 "} {
		if !strings.Contains(strings.ReplaceAll(out.String(), "~", ""), want) {
			t.Errorf("missing %q in:\n%s", want, &out)
		}
	}
	b, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	var r Report
	if err := json.Unmarshal(b, &r); err != nil {
		t.Fatal(err)
	}
	if len(r.Scenarios) != 3 || len(r.Sizes) != 1 || len(r.Verdicts) != 1 {
		t.Fatalf("got %d scenarios, %d sizes, %d verdicts; want 3, 1, 1", len(r.Scenarios), len(r.Sizes), len(r.Verdicts))
	}
	for _, c := range r.Scenarios {
		m := c.Median
		if m.P50 <= 0 || m.P99 < m.P50 || m.P999 < m.P99 || m.Rate <= 0 || m.ServerCPU <= 0 || m.ClientCPU <= 0 || m.ServerAllocs <= 0 {
			t.Errorf("%s: got %+v", c.Name, m)
		}
	}
	if s := r.Sizes[0]; s.TableEach < 100 || s.NodeEach < s.TableEach || s.Encoded < 50 || s.TakeUS <= 0 || s.WriteMS <= 0 || s.RestoreMS <= 0 {
		t.Errorf("sizes: got %+v", s)
	}
	for _, pattern := range []string{"remote-memory-1/member-*.cpu.pprof", "remote-memory-1/driver-*.allocs.pprof"} {
		if found, err := filepath.Glob(filepath.Join(profiles, pattern)); err != nil || len(found) == 0 {
			t.Errorf("profiles %s: got %v, %v", pattern, found, err)
		}
	}
	if left, err := filepath.Glob(filepath.Join(dir, "coordd-bench-*")); err != nil || len(left) > 0 {
		t.Errorf("data directory was not removed: %v, %v", left, err)
	}
}

func TestEmbeddedOnDisk(t *testing.T) {
	tier.Require(t, tier.Integration)
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	var out bytes.Buffer
	if err := run(ctx, []string{"-quick", "-only", "^(embedded/disk|baseline/raft)/1$", "-dir", t.TempDir()}, &out, t.Output()); err != nil {
		t.Fatalf("%v\n%s", err, &out)
	}
	for _, want := range []string{"embedded/disk/1", "baseline/raft/1"} {
		if !strings.Contains(out.String(), want) {
			t.Errorf("missing %q in:\n%s", want, &out)
		}
	}
}

// All children inherit the parent's standard error, so EOF on it shows that all have exited.
func TestChildrenExitWithParent(t *testing.T) {
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	for _, signal := range []syscall.Signal{syscall.SIGKILL, syscall.SIGINT} {
		t.Run(signal.String(), func(t *testing.T) {
			bench := exec.Command(self, "-time", "100ms", "-rounds", "1000", "-only", "^baseline/replication/1$", "-dir", t.TempDir())
			bench.Env = append(os.Environ(), benchVariable+"=1")
			read, write, err := os.Pipe()
			if err != nil {
				t.Fatal(err)
			}
			defer read.Close()
			bench.Stderr = write
			if err := bench.Start(); err != nil {
				t.Fatal(err)
			}
			defer func() {
				_ = bench.Process.Kill() // usually it has already exited
				_ = bench.Wait()
			}()
			write.Close()
			_ = read.SetReadDeadline(time.Now().Add(testTimeout))
			var output []byte
			for b := make([]byte, 1024); !measured.Match(output); {
				n, err := read.Read(b)
				if err != nil {
					t.Fatalf("%v after %s", err, output)
				}
				output = append(output, b[:n]...)
			}
			if err := bench.Process.Signal(signal); err != nil {
				t.Fatal(err)
			}
			rest, err := io.ReadAll(read)
			if err != nil {
				t.Errorf("a child is still running: %v; output:\n%s%s", err, output, rest)
			}
		})
	}
}

var measured = regexp.MustCompile(`(?m)^round 1 of 1000, +1 of 1: baseline/replication/1 .*/s`)
