package runcmd

import (
	"bufio"
	"cmp"
	"fmt"
	"io"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/supervisor"
	"github.com/coordd/coordd/leases/runs"
)

const (
	maxLineBytes   = 16 << 10 // a longer line is split
	maxQueuedLines = 8192
	maxStreamLines = 16 // in the queue, so that a flood leaves room for other jobs
	// maxOutputWait is how long a job waits for a reader that has stopped.
	maxOutputWait = 2 * time.Second
)

// pipedTree is a command whose output this process copies.
type pipedTree struct {
	*supervisor.Tree
	copies sync.WaitGroup
}

// Wait also waits for the rest of the output, but does not let its reader hold up the result.
func (t *pipedTree) Wait() supervisor.Result {
	defer waitAtMost(maxOutputWait, t.copies.Wait)
	return t.Tree.Wait()
}

func waitAtMost(limit time.Duration, wait func()) {
	done := make(chan struct{})
	go func() { wait(); close(done) }()
	select {
	case <-done:
	case <-time.After(limit):
	}
}

// startPiped copies a command's output to keep, and to the log or else the streams of this process.
func (j *job) startPiped(c supervisor.Command, keep *tail) (_ processTree, err error) {
	t := new(pipedTree)
	key := lookupEnv(c.Env, "COORDD_RUN_KEY")
	pipe := func(stream string, own *os.File) (*os.File, error) {
		r, w, err := os.Pipe()
		if err == nil {
			t.copies.Go(func() {
				defer r.Close() // after a failed write, the command gets SIGPIPE
				if j.log != nil {
					j.log.copy(io.TeeReader(r, tailWriter{keep, own == os.Stderr}), key, stream)
				} else {
					_, _ = io.Copy(own, io.TeeReader(r, tailWriter{keep, own == os.Stderr}))
				}
			})
		}
		return w, err
	}
	if c.Stdout, err = pipe("stdout", os.Stdout); err != nil {
		return nil, err
	}
	defer c.Stdout.Close()
	stdout, _ := os.Stdout.Stat()
	if stderr, _ := os.Stderr.Stat(); j.log == nil && os.SameFile(stdout, stderr) {
		c.Stderr = c.Stdout // one pipe keeps the order
	} else if c.Stderr, err = pipe("stderr", os.Stderr); err != nil {
		return nil, err
	}
	defer c.Stderr.Close()
	j.copies.Go(t.copies.Wait)
	t.Tree, err = supervisor.Start(c)
	return t, err
}

// lookupEnv returns the last value of a variable in env.
func lookupEnv(env []string, name string) (value string) {
	for _, variable := range env {
		if v, ok := strings.CutPrefix(variable, name+"="); ok {
			value = v
		}
	}
	return value
}

// tail keeps the end of a command's output. Two pipes have no common order, so earlier lines of stdout could evict
// the final error if they shared a buffer. A nil tail keeps nothing.
type tail struct {
	mu             sync.Mutex // guards the fields below
	stdout, stderr string
}

type tailWriter struct {
	*tail
	isStderr bool
}

func (w tailWriter) Write(p []byte) (int, error) {
	if w.tail != nil {
		w.mu.Lock()
		defer w.mu.Unlock()
		text := &w.stdout
		if w.isStderr {
			text = &w.stderr
		}
		*text = lastBytes(*text+string(p), runs.MaxOutput)
	}
	return len(p), nil
}

// String returns the end of stdout and then that of stderr. Each may have at least half of the space.
func (t *tail) String() string {
	if t == nil {
		return ""
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	return lastBytes(t.stdout+lastBytes(t.stderr, max(runs.MaxOutput/2, runs.MaxOutput-len(t.stdout))), runs.MaxOutput)
}

func lastBytes(s string, n int) string { return s[max(len(s)-n, 0):] }

// logLine is a line of output from coordd cron --file.
type logLine struct {
	Time    string `json:"time"`
	Job     string `json:"job,omitempty"`
	Key     string `json:"key,omitempty"`
	Stream  string `json:"stream"` // stdout, stderr or coordd
	Message string `json:"message"`
}

func newLogLine(job, key, stream, message string) logLine {
	return logLine{time.Now().UTC().Format("2006-01-02T15:04:05.000Z"), job, key, stream, message}
}

func (l logLine) WriteText(w io.Writer) {
	fmt.Fprintln(w, l.Time, cmp.Or(l.Job, "-"), cmp.Or(l.Key, "-"), l.Stream+":", l.Message)
}

// jobLog labels the lines of one job, or of the process, and queues them with those of all other jobs. It is safe
// for concurrent use.
type jobLog struct {
	job     string
	queue   chan func()
	print   func(logLine) error
	dropped *atomic.Int64 // not yet reported
}

// startLog returns the log of the process. stop writes what it can within a time limit.
func startLog(w io.Writer, asJSON bool) (_ *jobLog, stop func()) {
	l := &jobLog{queue: make(chan func(), maxQueuedLines), dropped: new(atomic.Int64)}
	l.print = func(line logLine) error { return cli.PrintLines[logLine](w, asJSON)(line) } // an encoder keeps errors
	var writer sync.WaitGroup
	writer.Go(func() {
		for write := <-l.queue; write != nil; write = <-l.queue {
			write()
			if n := l.dropped.Load(); n > 0 && l.print(newLogLine("", "", "coordd",
				fmt.Sprintf("dropped %d lines because the output was blocked or failing", n))) == nil {
				l.dropped.Add(-n)
			}
		}
	})
	return l, func() { waitAtMost(maxOutputWait, func() { l.queue <- nil; writer.Wait() }) }
}

func (l jobLog) forJob(name string) *jobLog {
	l.job = name
	return &l
}

// add does not block. It calls done once the line is written or dropped.
func (l *jobLog) add(line logLine, done func()) {
	select {
	case l.queue <- func() {
		if l.print(line) != nil {
			l.dropped.Add(1)
		}
		done()
	}:
	default:
		l.dropped.Add(1)
		done()
	}
}

// Write logs one of coordd's own messages, without the prefixes that the labels replace. It does not block.
func (l *jobLog) Write(p []byte) (int, error) {
	message := strings.TrimSpace(string(p))
	for _, prefix := range []string{"coordd", "cron " + l.job, "run " + l.job} {
		message = strings.TrimPrefix(message, prefix+": ")
	}
	l.add(newLogLine(l.job, "", "coordd", message), func() {})
	return len(p), nil
}

// copy logs the lines of r. It waits for a slow destination, but drops lines while that is blocked.
func (l *jobLog) copy(r io.Reader, key, stream string) {
	lines := bufio.NewReaderSize(r, maxLineBytes)
	queued := make(chan struct{}, maxStreamLines)
	for blocked := false; ; {
		text, _, err := lines.ReadLine()
		if err != nil {
			return
		}
		var timeout <-chan time.Time
		if full := len(queued) == cap(queued); full && blocked {
			l.dropped.Add(1)
			continue
		} else if full {
			timeout = time.After(maxOutputWait)
		}
		select {
		case queued <- struct{}{}:
			blocked = false
			l.add(newLogLine(l.job, key, stream, string(text)), func() { <-queued })
		case <-timeout:
			blocked = true
			l.dropped.Add(1)
		}
	}
}
