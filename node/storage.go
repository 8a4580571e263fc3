package node

import (
	"github.com/coordd/coordd/node/internal/boltstore"
	"github.com/coordd/coordd/node/internal/raftlog"
	"github.com/coordd/coordd/node/internal/savefile"
)

// wipe empties the log and the snapshots. The storage must be closed.
func (n *Node) wipe() error {
	switch t := n.cfg.hooks.Storage; {
	case t != nil:
		return t.Wipe()
	case n.cfg.InMemory:
		return nil // discarded on close
	}
	return boltstore.Reset(n.cfg.DataDir, raftlog.New(n.log))
}

func (n *Node) openStorage() (boltstore.Storage, error) {
	switch s := n.cfg.hooks.Storage; {
	case s != nil:
		return boltstore.Storage{Logs: s.Logs, Stable: s.Stable, Snapshots: s.Snapshots, Close: func() error { return nil }}, nil
	case n.cfg.InMemory:
		return boltstore.Memory(), nil
	}
	return boltstore.Open(n.cfg.DataDir, raftlog.New(n.log))
}

// restoreCheckpoints loads the checkpoint file. A node without a cluster deletes it first: the file
// may be another cluster's, or hold checkpoints that the members have since deleted and compacted.
func (n *Node) restoreCheckpoints() error {
	if n.cfg.DataDir == "" || n.cfg.hooks.Storage != nil {
		return nil
	}
	if n.identity().Cluster.IsZero() {
		if err := savefile.Remove(n.cfg.DataDir); err != nil {
			return err
		}
	}
	file, content, err := savefile.Open(n.cfg.DataDir)
	if err == nil {
		n.syncer.Restore(file, content)
	}
	return err
}
