package node

import (
	"context"
	"errors"
	"path/filepath"
	"sync"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/node/internal/await"
	"github.com/coordd/coordd/node/internal/disk/boltfile"
	"github.com/coordd/coordd/node/internal/disk/boltstore"
	"github.com/coordd/coordd/node/internal/disk/savefile"
	"github.com/coordd/coordd/node/internal/statesync"
)

// wipe empties the log and the snapshots. The storage must be closed.
func (lm *localMember) wipe() error {
	switch t := lm.cfg.hooks.Storage; {
	case t != nil:
		return t.Wipe()
	case lm.cfg.InMemory:
		return nil // discarded on close
	}
	return boltstore.Reset(lm.cfg.DataDir)
}

func (lm *localMember) openStorage() (boltstore.Storage, error) {
	switch s := lm.cfg.hooks.Storage; {
	case s != nil:
		return boltstore.Storage{
			Logs: s.Logs, Stable: s.Stable, Snapshots: s.Snapshots, Close: func() error { return nil },
		}, nil
	case lm.cfg.InMemory:
		return boltstore.Memory(), nil
	}

	storage, err := boltstore.Open(lm.cfg.DataDir)
	if err != nil {
		return storage, err
	}

	version, err := boltfile.Version(filepath.Join(lm.cfg.DataDir, identity.LogFile), lm.identity().Log)
	if err == nil {
		err = lm.updateIdentity(func(self *identity.Identity) { self.Log = version })
	}
	if err != nil {
		return storage, errors.Join(err, storage.Close())
	}
	return storage, nil
}

// checkFiles verifies that dir has the files that self refers to, and updates their versions in
// self. It skips files that the node is about to discard. The files must be closed.
func checkFiles(dir string, self *identity.Identity) (err error) {
	if self.HasLog() {
		self.Log, err = boltfile.Version(filepath.Join(dir, identity.LogFile), self.Log)
	}
	if err == nil && self.HasCheckpoints() {
		self.Checkpoints, err = boltfile.Version(filepath.Join(dir, savefile.Name), self.Checkpoints)
	}
	return err
}

// recordFiles saves the final versions of the files, so that the next start rejects older copies.
func (lm *localMember) recordFiles(ctx context.Context) error {
	var saving sync.WaitGroup
	saving.Go(func() {
		var checkErr error
		saveErr := lm.updateIdentity(func(self *identity.Identity) { checkErr = checkFiles(lm.cfg.DataDir, self) })
		if err := errors.Join(checkErr, saveErr); err != nil {
			lm.log.Warn("failed to record the versions of the data files", "err", err)
		}
	})
	return await.Group(ctx, &saving, "the identity file")
}

// restoreCheckpoints loads the checkpoint file. A node without a cluster deletes it first: the file
// may be another cluster's, or hold checkpoints that the members have since deleted and compacted.
func (lm *localMember) restoreCheckpoints(into *statesync.Syncer) error {
	if lm.cfg.DataDir == "" || lm.cfg.hooks.Storage != nil {
		return nil
	}
	if lm.identity().Cluster.IsZero() {
		if err := savefile.Remove(lm.cfg.DataDir); err != nil {
			return err
		}
	}

	file, content, err := savefile.Open(lm.cfg.DataDir)
	if err != nil {
		return err
	}

	into.Restore(file, content)
	version, err := boltfile.Version(filepath.Join(lm.cfg.DataDir, savefile.Name), identity.FileVersion{})
	lm.mu.Lock()
	defer lm.mu.Unlock()
	lm.self.Checkpoints = version // saved when the log is opened, before the node accepts checkpoints
	return err
}
