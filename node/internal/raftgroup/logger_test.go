package raftgroup

import (
	"bytes"
	"errors"
	"log/slog"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/testing/bubble"
)

// recordLog returns a logger and what it has written so far, without times.
func recordLog(level slog.Level) (hclog.Logger, func() string) {
	var b bytes.Buffer
	h := slog.NewTextHandler(&b,
		&slog.HandlerOptions{Level: level, ReplaceAttr: func(_ []string, a slog.Attr) slog.Attr {
			if a.Key == slog.TimeKey {
				return slog.Attr{}
			}
			return a
		}})
	return NewLogger(slog.New(h)), func() string { defer b.Reset(); return b.String() }
}

func TestLogLines(t *testing.T) {
	l, written := recordLog(slog.LevelDebug)
	l.Trace("hidden")
	l.Debug("m", "k", "v")
	l.With("a", 1).Info("m", "s", hclog.Fmt("%d of %d", 1, 3))
	l.Error("m", "error", errors.New("bad"))
	want := `level=DEBUG msg=m component=raft k=v
level=DEBUG msg=m component=raft a=1 s="1 of 3"
level=ERROR msg=m component=raft error=bad
`
	if got := written(); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestLongOutageGivesBoundedLog(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		l, written := recordLog(slog.LevelInfo)
		const outage = 3 * time.Hour
		for n := range outage / time.Second {
			l.Error("failed to heartbeat to", "peer", "n2", "backoff time", n)
			l.Error("failed to heartbeat to", "peer", "n3", "backoff time", n)
			time.Sleep(time.Second)
		}
		log := written()
		for _, peer := range []string{"peer=n2", "peer=n3"} {
			if got, want := strings.Count(log, peer), int(outage/(10*time.Second)); got != want {
				t.Errorf("got %d lines with %s, want %d", got, peer, want)
			}
		}
	})
}

func TestRoutineWarningsBecomeDebug(t *testing.T) {
	for _, c := range []struct {
		msg  string
		arg  any
		want string
	}{
		{"failed to heartbeat to", &net.OpError{Op: "dial", Err: errors.New("refused")}, "DEBUG"},
		{"failed to heartbeat to", errors.New("wrong group"), "WARN"},
		{"heartbeat timeout reached, starting election", raft.ServerID("n1"), "DEBUG"},
		{"failed to get previous log", raft.ErrLogNotFound, "DEBUG"},
		{"failed to get previous log", errors.New("bad disk"), "WARN"},
	} {
		l, written := recordLog(slog.LevelDebug)
		l.Warn(c.msg, "key", c.arg)
		if got := written(); !strings.HasPrefix(got, "level="+c.want) {
			t.Errorf("got %q, want level %s", got, c.want)
		}
	}
}
