// Package systemd tells systemd when a service has started, with the protocol of sd_notify(3).
package systemd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/retry"
)

const (
	socketVariable = "NOTIFY_SOCKET"
	sendTimeout    = 5 * time.Second
	readyPoll      = 200 * time.Millisecond

	// markerName is a file that exists from the stop of a process until a later one is ready. With
	// RuntimeDirectoryPreserve=restart, systemd deletes it unless the stop is part of a restart.
	markerName = "restarting"
)

// Service is this process as a service of Type=notify. Outside such a service, its methods do nothing.
// It is safe for concurrent use.
type Service struct {
	socket string
	marker string // empty without a runtime directory
}

// FromEnv returns the service of this process. It removes NOTIFY_SOCKET from the environment, so that
// child processes do not inherit it.
func FromEnv() Service {
	s := Service{socket: os.Getenv(socketVariable)}
	if s.socket == "" {
		return s
	}
	os.Unsetenv(socketVariable)

	if dir, _, _ := strings.Cut(os.Getenv("RUNTIME_DIRECTORY"), ":"); dir != "" {
		s.marker = filepath.Join(dir, markerName)
	}
	return s
}

// Started lets systemctl start or restart return.
func (s Service) Started() error { return s.send("READY=1\nSTATUS=") }

// StartedWhenReady is like Started, but during a restart it first waits until check returns nil, and
// shows check's error in systemctl status meanwhile. It returns nil if ctx ends first.
//
// Any other start does not wait. Readiness may depend on machines that have yet to be installed or
// to boot, and the units that are ordered after this one would wait too.
func (s Service) StartedWhenReady(ctx context.Context, check func(context.Context) error) error {
	if _, err := os.Stat(s.marker); errors.Is(err, fs.ErrNotExist) {
		return s.Started()
	}

	shown := ""
	for err := check(ctx); err != nil; err = check(ctx) {
		status := "STATUS=not ready: " + errs.OneLine(err)
		if status != shown && s.send(status) == nil {
			shown = status
		}

		if !retry.Sleep(ctx, readyPoll) {
			return nil
		}
	}

	return errors.Join(os.Remove(s.marker), s.Started())
}

// Stopping records that the service was asked to stop, so that the next process can recognize a
// restart. Any call of StartedWhenReady must have returned.
func (s Service) Stopping() error {
	if s.marker == "" {
		return nil
	}
	return os.WriteFile(s.marker, nil, 0o600)
}

func (s Service) send(message string) error {
	if s.socket == "" {
		return nil
	}

	conn, err := net.DialTimeout("unixgram", s.socket, sendTimeout)
	if err != nil {
		return fmt.Errorf("cannot notify systemd: %w", err)
	}
	defer conn.Close()

	conn.SetWriteDeadline(time.Now().Add(sendTimeout))
	if _, err := conn.Write([]byte(message)); err != nil {
		return fmt.Errorf("cannot notify systemd: %w", err)
	}
	return nil
}
