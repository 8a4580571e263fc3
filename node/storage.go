package node

import (
	"context"
	"errors"
	"path/filepath"
	"sync"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/node/internal/await"
	"github.com/coordd/coordd/node/internal/boltfile"
	"github.com/coordd/coordd/node/internal/boltstore"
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
	return boltstore.Reset(n.cfg.DataDir)
}

func (n *Node) openStorage() (boltstore.Storage, error) {
	switch s := n.cfg.hooks.Storage; {
	case s != nil:
		return boltstore.Storage{Logs: s.Logs, Stable: s.Stable, Snapshots: s.Snapshots, Close: func() error { return nil }}, nil
	case n.cfg.InMemory:
		return boltstore.Memory(), nil
	}
	storage, err := boltstore.Open(n.cfg.DataDir)
	if err != nil {
		return storage, err
	}
	version, err := boltfile.Version(filepath.Join(n.cfg.DataDir, identity.LogFile), n.identity().Log)
	if err == nil {
		err = n.updateIdentity(func(self *identity.Identity) { self.Log = version })
	}
	if err != nil {
		return storage, errors.Join(err, storage.Close())
	}
	return storage, nil
}

// checkFiles verifies that dir has the files that self refers to, and updates their versions in
// self. It skips files that the node is about to discard. The files must be closed.
func checkFiles(dir string, self *identity.Identity) (err error) {
	if self.Log.ID != "" && !self.Discard && !self.Bootstrapping {
		self.Log, err = boltfile.Version(filepath.Join(dir, identity.LogFile), self.Log)
	}
	if err == nil && self.Checkpoints.ID != "" && !self.Cluster.IsZero() {
		self.Checkpoints, err = boltfile.Version(filepath.Join(dir, savefile.Name), self.Checkpoints)
	}
	return err
}

// recordFiles saves the final versions of the files, so that the next start rejects older copies.
func (n *Node) recordFiles(ctx context.Context) error {
	var saving sync.WaitGroup
	saving.Go(func() {
		var checkErr error
		saveErr := n.updateIdentity(func(self *identity.Identity) { checkErr = checkFiles(n.cfg.DataDir, self) })
		if err := errors.Join(checkErr, saveErr); err != nil {
			n.log.Warn("failed to record the versions of the data files", "err", err)
		}
	})
	return await.Group(ctx, &saving, "the identity file")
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
	if err != nil {
		return err
	}
	n.syncer.Restore(file, content)
	version, err := boltfile.Version(filepath.Join(n.cfg.DataDir, savefile.Name), identity.FileVersion{})
	n.mu.Lock()
	defer n.mu.Unlock()
	n.self.Checkpoints = version // saved when the log is opened, before the node accepts checkpoints
	return err
}
