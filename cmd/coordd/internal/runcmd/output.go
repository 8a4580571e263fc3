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

// A command normally inherits the standard streams of this process. Its output goes through pipes
// instead in two cases: --keep-output stores the end of it with a failed attempt (see tail), and
// coordd cron --file labels each line with its job (see jobLog). In both cases, the reader of this
// process's output may stall, and that must not keep a job from recording its result.

const (
	maxLineBytes   = 16 << 10 // a longer line is split
	maxQueuedLines = 8192     // of all jobs together
	maxStreamLines = 16       // queued lines of one stream, so that a flood leaves room for other jobs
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

// waitAtMost calls wait, and leaves it running in the background if it takes longer than limit.
func waitAtMost(limit time.Duration, wait func()) {
	done := make(chan struct{})
	go func() {
		wait()
		close(done)
	}()

	select {
	case <-done:
	case <-time.After(limit):
	}
}

// startPiped copies a command's output to keep, and to the log or else the streams of this process.
func (j *job) startPiped(c supervisor.Command, keep *tail) (processTree, error) {
	t := new(pipedTree)
	key := lookupEnv(c.Env, "COORDD_RUN_KEY")

	// pipe starts to copy one stream, and returns the end that the command writes to.
	pipe := func(stream string, own *os.File) (*os.File, error) {
		r, w, err := os.Pipe()
		if err != nil {
			return nil, err
		}

		t.copies.Go(func() {
			defer r.Close() // after a failed write, the command gets SIGPIPE
			output := io.TeeReader(r, tailWriter{keep, own == os.Stderr})
			if j.log != nil {
				j.log.copy(output, key, stream)
			} else {
				_, _ = io.Copy(own, output)
			}
		})
		return w, nil
	}

	// This process closes its write ends on return, so the copies end when the command's are closed.
	var err error
	c.Stdout, err = pipe("stdout", os.Stdout)
	if err != nil {
		return nil, err
	}
	defer c.Stdout.Close()

	stdout, _ := os.Stdout.Stat()
	stderr, _ := os.Stderr.Stat()
	if j.log == nil && os.SameFile(stdout, stderr) {
		c.Stderr = c.Stdout // one pipe keeps the order
	} else {
		c.Stderr, err = pipe("stderr", os.Stderr)
		if err != nil {
			return nil, err
		}
	}
	defer c.Stderr.Close()

	j.copies.Go(t.copies.Wait)
	t.Tree, err = supervisor.Start(c)
	return t, err
}

// lookupEnv returns the last value of a variable in env.
func lookupEnv(env []string, name string) string {
	value := ""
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

// tailWriter appends to one of the two streams of a tail.
type tailWriter struct {
	*tail
	isStderr bool
}

func (w tailWriter) Write(p []byte) (int, error) {
	if w.tail == nil {
		return len(p), nil
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	text := &w.stdout
	if w.isStderr {
		text = &w.stderr
	}

	*text = lastBytes(*text+string(p), runs.MaxOutput)
	return len(p), nil
}

// String returns the end of stdout and then that of stderr. Each may have at least half of the space.
func (t *tail) String() string {
	if t == nil {
		return ""
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	stderrSpace := max(runs.MaxOutput/2, runs.MaxOutput-len(t.stdout))
	return lastBytes(t.stdout+lastBytes(t.stderr, stderrSpace), runs.MaxOutput)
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
	job     string      // empty for the process
	queue   chan func() // writes, which one goroutine performs in order; a nil one stops it
	print   func(logLine) error
	dropped *atomic.Int64 // lines that were dropped and not yet reported
}

// startLog returns the log of the process. stop writes what it can within a time limit.
func startLog(w io.Writer, asJSON bool) (_ *jobLog, stop func()) {
	l := &jobLog{queue: make(chan func(), maxQueuedLines), dropped: new(atomic.Int64)}
	l.print = func(line logLine) error {
		// Use a new encoder for each line, because an encoder keeps failing after one error.
		return cli.PrintLines[logLine](w, asJSON)(line)
	}

	var writer sync.WaitGroup
	writer.Go(func() {
		for write := <-l.queue; write != nil; write = <-l.queue {
			write()
			l.reportDropped()
		}
	})

	flush := func() {
		l.queue <- nil
		writer.Wait()
	}
	return l, func() { waitAtMost(maxOutputWait, flush) }
}

// reportDropped prints the number of dropped lines, if there are any. Only the writer calls it.
func (l *jobLog) reportDropped() {
	n := l.dropped.Load()
	if n <= 0 {
		return
	}

	message := fmt.Sprintf("dropped %d lines because the output was blocked or failing", n)
	if err := l.print(newLogLine("", "", "coordd", message)); err == nil {
		l.dropped.Add(-n)
	}
}

// forJob returns a log that shares the queue of l, and labels its lines with name.
func (l jobLog) forJob(name string) *jobLog {
	l.job = name
	return &l
}

// add does not block. It calls done once the line is written or dropped.
func (l *jobLog) add(line logLine, done func()) {
	write := func() {
		if l.print(line) != nil {
			l.dropped.Add(1)
		}
		done()
	}

	select {
	case l.queue <- write:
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
	queued := make(chan struct{}, maxStreamLines) // has an element for each of this stream's queued lines
	blocked := false                              // the last wait for room timed out
	for {
		text, _, err := lines.ReadLine()
		if err != nil {
			return
		}

		full := len(queued) == cap(queued)
		if full && blocked {
			l.dropped.Add(1)
			continue
		}

		var timeout <-chan time.Time
		if full {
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
