package node

import (
	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/node/internal/boltstore"
	"github.com/coordd/coordd/node/internal/raftlog"
	"github.com/coordd/coordd/node/internal/savefile"
	"github.com/coordd/coordd/node/internal/stall"
)

// storage holds Raft's stores, wrapped in the stall guard.
type storage struct {
	logs      raft.LogStore
	stable    raft.StableStore
	snapshots raft.SnapshotStore
	guard     *stall.Guard
	close     func() error
}

// release closes the storage after Raft has stopped, unless a hung write would block it.
func (s storage) release() error {
	if s.guard.Close() != nil {
		return nil
	}
	return s.close()
}

// wipe empties the log and the snapshots. The storage must be closed.
func (n *Node) wipe() error {
	switch t := n.cfg.hooks.Storage; {
	case t != nil:
		return t.Wipe()
	case n.cfg.InMemory:
		return nil // discarded on close
	}
	return boltstore.Renew(n.cfg.DataDir, raftlog.New(n.log))
}

func (n *Node) openStorage() (storage, error) {
	var s storage
	if t := n.cfg.hooks.Storage; t != nil {
		s = storage{logs: t.Logs, stable: t.Stable, snapshots: t.Snapshots, close: func() error { return nil }}
	} else {
		kept := boltstore.Memory()
		if !n.cfg.InMemory {
			var err error
			if kept, err = boltstore.Open(n.cfg.DataDir, raftlog.New(n.log)); err != nil {
				return s, err
			}
		}
		s = storage{logs: kept.Logs, stable: kept.Stable, snapshots: kept.Snapshots, close: kept.Close}
	}
	s.guard = stall.New(s.logs, s.stable, 2*n.cfg.ElectionTimeout, n.die)
	s.stable = s.guard.Stable()
	var err error
	s.logs, err = raft.NewLogCache(cachedEntries, s.guard.Logs())
	return s, err
}

// openSaved opens the file of checkpoints; nil: there is no data folder. That of a node which
// belongs to no cluster is of one that has lost its log, or of another cluster: what it has
// the members may have deleted and forgotten since.
func (n *Node) openSaved() (*savefile.File, savefile.Content, error) {
	if n.cfg.DataDir == "" || n.cfg.hooks.Storage != nil {
		return nil, savefile.Content{}, nil
	}
	if n.who().Cluster.IsZero() {
		if err := savefile.Remove(n.cfg.DataDir); err != nil {
			return nil, savefile.Content{}, err
		}
	}
	return savefile.Open(n.cfg.DataDir)
}
