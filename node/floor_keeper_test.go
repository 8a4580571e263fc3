package node_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/testing/backuptest"
	"github.com/coordd/coordd/node"
)

func TestOnlyMemberDetectsARestoreAfterItRestarts(t *testing.T) {
	t.Parallel()
	for name, damaged := range map[string]bool{"intact file": false, "damaged file": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			table := arbiter.NewMemory()
			cfg := node.Config{Name: "n1", DataDir: t.TempDir(), Listen: "127.0.0.1:0", Arbiter: table}
			// awaitWrites lets the root register's version rise.
			awaitWrites := func() {
				version := func() arbiter.Version { return must(table.Load(t.Context(), "coordd/root")).Version }
				before := version()
				eventually(t, "the root is written", func() bool { return version() > before+1 })
			}
			n := start(t, cfg)
			eventually(t, "it serves", func() bool { return n.Status().Serving })
			awaitWrites()
			backup := backuptest.Take(table)
			awaitWrites()
			stop(t, n)
			if path := filepath.Join(cfg.DataDir, "floors"); damaged { // a wrong floor would stop a healthy cluster
				data := must(os.ReadFile(path))
				for i := 4 + 8; i < len(data); i += 24 {
					data[i] = 1
				}
				must(0, os.WriteFile(path, data, 0o600))
			} else {
				backup.Restore(table, "")
			}
			n = start(t, cfg)
			eventually(t, "it serves or reports the restore", func() bool {
				s := n.Status()
				return damaged && s.Serving || !damaged && strings.Contains(s.State, "rolled back")
			})
		})
	}
}
