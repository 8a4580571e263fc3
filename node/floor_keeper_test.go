package node_test

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/internal/testing/backuptest"
	"github.com/coordd/coordd/node"
)

func TestOnlyMemberDetectsARestoreAfterItRestarts(t *testing.T) {
	t.Parallel()
	for name, damaged := range map[string]bool{"intact file": false, "damaged file": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			table := setup.Memory(setup.Settings{})
			cfg := node.Config{Name: "n1", DataDir: t.TempDir(), Listen: "127.0.0.1:0", Arbiter: table}
			// awaitWrites lets the root register's version rise.
			awaitWrites := func() {
				version := func() arbiter.Version { return must(table.Load(t.Context(), "root")).Version }
				before := version()
				eventually(t, "the root is written", func() bool { return version() > before+1 })
			}
			n := start(t, cfg)
			eventually(t, "it serves", func() bool { return n.Status().Serving })
			awaitWrites()
			backup := backuptest.Take(table)
			awaitWrites()
			stop(t, n)
			if path := filepath.Join(cfg.DataDir, "arbiter.json"); damaged { // a wrong floor would stop the cluster
				data := bytes.Replace(must(os.ReadFile(path)),
					[]byte(`"floors":{"root":`), []byte(`"floors":{"root":9`), 1)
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
