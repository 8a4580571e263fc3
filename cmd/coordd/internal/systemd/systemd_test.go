package systemd

import (
	"context"
	"errors"
	"net"
	"os"
	"slices"
	"testing"
	"time"
)

// listen sets the environment of a service, and returns a function that reads n messages.
func listen(t *testing.T) (read func(n int) []string) {
	t.Chdir(t.TempDir()) // a socket's path must be short
	conn, err := net.ListenPacket("unixgram", "notify")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })

	t.Setenv(socketVariable, "notify")
	t.Setenv("RUNTIME_DIRECTORY", t.TempDir())

	return func(n int) (messages []string) {
		t.Helper()
		conn.SetReadDeadline(time.Now().Add(time.Minute))

		buffer := make([]byte, 1024)
		for range n {
			size, _, err := conn.ReadFrom(buffer)
			if err != nil {
				t.Fatal(err)
			}
			messages = append(messages, string(buffer[:size]))
		}
		return messages
	}
}

func TestOnlyARestartWaitsUntilReady(t *testing.T) {
	const ready, waiting = "READY=1\nSTATUS=", "STATUS=not ready: no leader; wait"
	read := listen(t)
	service := FromEnv()

	// start runs a process whose first two checks fail.
	start := func(ctx context.Context, what string, want ...string) {
		t.Helper()

		checks := 0
		err := service.StartedWhenReady(ctx, func(context.Context) error {
			if checks++; checks <= 2 {
				return errors.New("no leader\nwait")
			}
			return nil
		})
		if err != nil {
			t.Fatalf("%s: %v", what, err)
		}

		if got := read(len(want)); !slices.Equal(got, want) {
			t.Fatalf("%s: got %q, want %q", what, got, want)
		}
	}

	start(t.Context(), "first start", ready)
	if err := service.Stopping(); err != nil {
		t.Fatal(err)
	}

	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	start(canceled, "restart that ends early", waiting)
	start(t.Context(), "next attempt", waiting, ready)
	start(t.Context(), "start after a crash", ready)
}

func TestChildrenDoNotInheritTheSocket(t *testing.T) {
	listen(t)
	FromEnv()

	if socket, set := os.LookupEnv(socketVariable); set {
		t.Errorf("%s is still %q", socketVariable, socket)
	}
}
