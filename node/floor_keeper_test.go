package node_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/testing/backuptest"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
)

func TestOnlyMemberDetectsARestoreAfterItRestarts(t *testing.T) {
	t.Parallel()
	for name, damaged := range map[string]bool{"intact file": false, "damaged file": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			table := arbiter.NewMemory()
			cfg := node.Config{Name: "n1", DataDir: t.TempDir(), Listen: "127.0.0.1:0", Arbiter: table}
			// startAndRun starts the member, runs one key, and stops the member at once.
			startAndRun := func() (bool, error) {
				ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
				defer cancel()
				n := start(t, cfg)
				defer stop(t, n)
				conn, err := transport.Dial(transport.DialConfig{Addrs: []string{n.Address()}})
				if err != nil {
					t.Fatal(err)
				}
				defer conn.Close()
				c := client.New(conn)
				defer c.Close(ctx)
				_, ran, err := c.RunOnce(ctx, "billing", "monday", func(context.Context, runs.Run) error { return nil })
				return ran, err
			}
			if ran, err := startAndRun(); !ran || err != nil {
				t.Fatal(ran, err)
			}
			backuptest.Backup{}.Restore(table, "/runs/")
			backuptest.Backup{}.Restore(table, "/jobs/")
			want := runs.ErrPaused
			if path := filepath.Join(cfg.DataDir, "floors"); damaged { // a wrong floor would stop a healthy cluster
				data, _ := os.ReadFile(path)
				for i := 4 + 8; i < len(data); i += 24 {
					data[i] = 1
				}
				want = os.WriteFile(path, data, 0o600)
			}
			if ran, err := startAndRun(); ran != damaged || !errors.Is(err, want) {
				t.Errorf("got %v, %v, want %v", ran, err, want)
			}
		})
	}
}
