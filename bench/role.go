package main

import (
	"errors"
	"fmt"
	"io"
	"net/rpc"
	"os"
	"os/signal"
	"path/filepath"
	"runtime"
	"runtime/pprof"
	"syscall"
	"time"

	"github.com/coordd/coordd/bench/internal/harness"
)

// roleVariable is the environment variable that selects a child's role. The child serves RPCs on
// its standard input and output and exits at EOF, so it cannot outlive the parent.
const roleVariable = "COORDD_BENCH_ROLE"

var roles = map[string]func() role{
	"driver":   func() role { return new(Driver) },
	"echo":     func() role { return new(Echo) },
	"leader":   func() role { return new(Replicator) },
	"stream":   func() role { return new(Streamer) },
	"raft":     func() role { return new(Applier) },
	"member":   func() role { return new(Member) },
	"measurer": func() role { return new(Measurer) },
}

// role is the net/rpc receiver of a child process.
type role interface{ close() }

// None is an empty RPC argument or reply.
type None struct{}

const closeTimeout = 5 * time.Second

// serveRole runs this process's role. It returns false if the process has none.
func serveRole() bool {
	name, ok := os.LookupEnv(roleVariable)
	if !ok {
		return false
	}
	signal.Ignore(os.Interrupt) // the parent stops its children
	in, out := &input{File: os.Stdin, role: name}, os.Stdout
	os.Stdout = os.Stderr // keeps stray output out of the RPC stream
	r := roles[name]()
	server := rpc.NewServer()
	if err := server.RegisterName("Role", r); err != nil {
		fmt.Fprintf(os.Stderr, "role %s: %v\n", name, err)
		os.Exit(1)
	}
	server.ServeConn(stdio{in, out}) // returns after EOF, once pending calls have finished
	r.close()
	if in.timer != nil {
		in.timer.Stop()
	}
	return true
}

// input wraps standard input and forces an exit closeTimeout after EOF.
type input struct {
	*os.File
	role  string
	timer *time.Timer
}

func (i *input) Read(p []byte) (int, error) {
	n, err := i.File.Read(p)
	if err != nil && i.timer == nil {
		i.timer = time.AfterFunc(closeTimeout, func() {
			fmt.Fprintf(os.Stderr, "role %s: shutdown timed out after %v\n", i.role, closeTimeout)
			os.Exit(1)
		})
	}
	return n, err
}

// stdio combines two pipes into an io.ReadWriteCloser.
type stdio struct {
	io.ReadCloser
	out io.WriteCloser
}

func (s stdio) Write(p []byte) (int, error) { return s.out.Write(p) }
func (s stdio) Close() error                { return errors.Join(s.out.Close(), s.ReadCloser.Close()) }

// Usage is a process's resource usage since it started.
type Usage struct {
	At      time.Duration // monotonic time
	CPU     time.Duration // user and system
	Mallocs uint64        // heap objects
}

var started = time.Now()

func usage() Usage {
	var r syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &r); err != nil {
		panic(err) // fails only on invalid arguments
	}
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return Usage{At: time.Since(started), CPU: time.Duration(r.Utime.Nano() + r.Stime.Nano()), Mallocs: m.Mallocs}
}

// Sample is a process's activity between Begin and End.
type Sample struct {
	harness.Sample // of this process's load
	Took           time.Duration
	CPU            time.Duration
	Mallocs        uint64
	Failure        string // the error that aborted the load, if any
}

// Base provides load control and sampling for all roles. The parent makes one call at a time.
type Base struct {
	began   Usage
	profile *os.File // the CPU profile in progress
	load    *harness.Load
}

// Begin starts a sample. If path is not empty, it also starts a CPU profile in path.cpu.pprof.
func (b *Base) Begin(path string, _ *None) error {
	if path != "" {
		if err := os.MkdirAll(filepath.Dir(path), 0o777); err != nil {
			return err
		}
		f, err := os.Create(path + ".cpu.pprof")
		if err != nil {
			return err
		}
		if err := pprof.StartCPUProfile(f); err != nil {
			return err
		}
		b.profile = f
	}
	if b.load != nil {
		b.load.Begin()
	}
	b.began = usage()
	return nil
}

// End finishes the sample once it has a step. When profiling, it writes all allocations since the
// process started to path.allocs.pprof.
func (b *Base) End(path string, s *Sample) error {
	if b.load != nil {
		var err error
		if s.Sample, err = b.load.End(); err != nil {
			s.Failure = err.Error()
		}
	}
	now := usage()
	s.Took, s.CPU, s.Mallocs = now.At-b.began.At, now.CPU-b.began.CPU, now.Mallocs-b.began.Mallocs
	if b.profile == nil {
		return nil
	}
	pprof.StopCPUProfile()
	err := b.profile.Close()
	b.profile = nil
	if err != nil {
		return err
	}
	f, err := os.Create(path + ".allocs.pprof")
	if err != nil {
		return err
	}
	defer f.Close()
	return pprof.Lookup("allocs").WriteTo(f, 0)
}

// begin starts a load on t unless err is set. Stopping the load closes t.
func (b *Base) begin(workers int, t harness.Target, err error) error {
	if err != nil {
		return err
	}
	b.load, err = harness.StartLoad(workers, t)
	return err
}

// Unload stops the load.
func (b *Base) Unload(None, *None) error {
	if b.load == nil {
		return nil
	}
	l := b.load
	b.load = nil
	return l.Stop()
}

func (b *Base) close() { _ = b.Unload(None{}, nil) }
