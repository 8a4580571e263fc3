package logqueue

import (
	"fmt"
	"io"
	"log/slog"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
)

// output records each write, unless its before function fails.
type output struct {
	before func() error
	lines  []string
}

func (o *output) Write(p []byte) (int, error) {
	if err := o.before(); err != nil {
		return 0, err
	}
	o.lines = append(o.lines, strings.TrimSpace(string(p)))
	return len(p), nil
}

func (o *output) wantSuffix(t *testing.T, line int, want string) {
	t.Helper()
	if got := o.lines[line]; !strings.HasSuffix(got, want) {
		t.Errorf("line %d is %q, want the suffix %q", line, got, want)
	}
}

func textHandler(w io.Writer) slog.Handler { return slog.NewTextHandler(w, nil) }

func TestBlockedOutputDropsOldestLinesAndReportsTheGap(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		unblock := make(chan error)
		out := &output{before: func() error { return <-unblock }}
		log, flush := Wrap(slog.New(textHandler(out)))
		log.Info("first")
		synctest.Wait()
		derived, _ := Wrap(log.With("node", "n1").WithGroup("g"))
		reused := []int{0}
		for reused[0] = range maxLines + 7 {
			derived.Info("next", "i", reused)
		}
		if got := Dropped(log); got != 7 {
			t.Errorf("dropped %d lines, want 7", got)
		}
		close(unblock)
		flush(t.Context())
		out.wantSuffix(t, 0, "first")
		out.wantSuffix(t, 1, "lines=7")
		out.wantSuffix(t, 2, "node=n1 g.i=[7]")
		out.wantSuffix(t, maxLines+1, fmt.Sprint(reused))
	})
}

func TestFailedWritesAreReportedLater(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		out := new(output)
		w := NewWriter(out)
		log := w.Logger(textHandler)
		for i, before := range []func() error{
			func() error { return syscall.ENOSPC },
			func() error { panic("broken handler") },
			func() error { return nil },
		} {
			out.before = before
			log.Info("line", "i", i)
			w.Flush(t.Context())
		}
		out.wantSuffix(t, 0, "lines=2")
		out.wantSuffix(t, 1, "i=2")
	})
}

func TestFlushDeliversTheLastLineToASlowOutput(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		out := &output{before: func() error { <-time.After(50 * time.Millisecond); return nil }}
		w := NewWriter(out)
		for range 2 * maxLines {
			fmt.Fprintln(w, "backlog")
		}
		fmt.Fprintln(w, "fatal error")
		w.Flush(t.Context())
		out.wantSuffix(t, len(out.lines)-1, "fatal error")
	})
}

func TestFlushGivesUpOnABlockedOutput(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		unread, out := io.Pipe()
		defer unread.Close()
		w, start := NewWriter(out), time.Now()
		fmt.Fprintln(w, "line")
		w.Flush(t.Context())
		if took := time.Since(start); took != time.Second {
			t.Errorf("Flush took %v, want 1s", took)
		}
	})
}
