package node

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/disk/boltstore"
	"github.com/coordd/coordd/node/internal/disk/savefile"
	"github.com/coordd/coordd/node/internal/raftgroup"
	"github.com/coordd/coordd/tokens"
)

// Recovery rebuilds a cluster from one member's log after a majority of the logs are permanently
// lost. It locks the data directory until Close and changes the log only in Apply. It is not safe
// for concurrent use.
type Recovery struct {
	Name      string
	Cluster   leases.ID
	LastIndex uint64   // of the log; recover the member with the highest term, then index
	LastTerm  uint64   // of that entry
	Leases    int      // held as of the end of the log
	Epoch     uint32   // as of the end of the log
	NewEpoch  uint32   // the epoch after recovery; see SetEpoch
	Members   []string // names in the log's last configuration, including this node

	CheckpointsLost bool // the checkpoint file is missing; the member will start with an empty one

	log     *slog.Logger
	dir     *identity.Dir
	storage boltstore.Storage
	self    identity.Identity
}

// OpenRecovery reads the data directory of a stopped member. log receives Raft's output and may be
// nil.
func OpenRecovery(dir string, log *slog.Logger) (*Recovery, error) {
	log = cmp.Or(log, slog.New(slog.DiscardHandler))
	self, known, err := identity.Peek(dir)
	if err != nil {
		return nil, err
	}
	if !known || self.Log.ID == "" {
		return nil, errs.Errorf(leases.ErrInvalid,
			"%s has no identity.json and raft.db; use a member's data directory", dir)
	}

	r := &Recovery{Name: self.Name, Cluster: self.Cluster, log: log}
	if r.dir, err = identity.Open(dir, self.Name); err != nil {
		return nil, err
	}
	if err := r.open(dir); err != nil {
		return nil, errors.Join(err, r.dir.Close())
	}
	if err := r.read(); err != nil {
		return nil, errors.Join(err, r.Close())
	}
	return r, nil
}

// open verifies the data directory and opens the log. It allows a missing checkpoint file, so that
// the last member can be recovered without it.
func (r *Recovery) open(dir string) (err error) {
	if r.self, _, err = r.dir.Load(); err != nil {
		return err
	}
	if _, err := os.Stat(filepath.Join(dir, savefile.Name)); errors.Is(err, fs.ErrNotExist) {
		r.CheckpointsLost = true
		r.self.Checkpoints = identity.FileVersion{}
	} else if file, _, err := savefile.Open(dir); err != nil {
		return fmt.Errorf("%w; to recover without checkpoints, move only this file away", err)
	} else if err := file.Close(); err != nil {
		return err
	}
	if err := checkFiles(dir, &r.self); err != nil {
		return err
	}

	r.storage, err = boltstore.Open(dir)
	return err
}

// read replays the snapshot and the log into a temporary FSM.
func (r *Recovery) read() error {
	var fatal error
	f := fsm.New(rules.Set{}, func(err error) { fatal = err })
	members, err := r.restore(f)
	if err != nil {
		return err
	}

	last, err := r.storage.Logs.LastIndex()
	if err != nil {
		return fmt.Errorf("read the log: %w", err)
	}

	for i := r.LastIndex + 1; i <= last; i++ {
		var entry raft.Log
		if err := r.storage.Logs.GetLog(i, &entry); err != nil {
			return fmt.Errorf("read entry %d of the log: %w", i, err)
		}
		switch entry.Type {
		case raft.LogCommand:
			f.Apply(&entry)
		case raft.LogConfiguration:
			members = raft.DecodeConfiguration(entry.Data)
		}
		if fatal != nil {
			return fatal
		}
		r.LastIndex = i
		r.LastTerm = entry.Term
	}

	for _, s := range members.Servers {
		r.Members = append(r.Members, identity.NameOf(string(s.ID)))
	}

	f.View(func(t *table.Table) { r.Leases, r.Epoch = t.Len(), t.Epoch() })
	r.NewEpoch = r.Epoch + authority.RecoveryEpochs
	if before := r.self.Recovered; before != nil { // an earlier recovery has not completed
		r.NewEpoch = max(r.NewEpoch, before.Epoch)
	}
	if r.NewEpoch > tokens.MaxEpoch {
		return &leases.ExhaustedError{Resource: "epochs", Limit: uint64(tokens.MaxEpoch)}
	}
	return nil
}

// restore reads the newest snapshot, if there is one.
func (r *Recovery) restore(f *fsm.FSM) (raft.Configuration, error) {
	list, err := r.storage.Snapshots.List()
	if err != nil || len(list) == 0 {
		return raft.Configuration{}, err
	}
	newest := list[0]
	var content io.ReadCloser
	if _, content, err = r.storage.Snapshots.Open(newest.ID); err != nil {
		return raft.Configuration{}, fmt.Errorf("open snapshot %s: %w", newest.ID, err)
	}
	r.LastIndex = newest.Index
	r.LastTerm = newest.Term
	return newest.Configuration, f.Restore(content)
}

// SetEpoch overrides NewEpoch. The epoch must exceed every epoch that the cluster has used, which
// this log may not show if the cluster was recovered from another log before. The error matches
// leases.ErrInvalid.
func (r *Recovery) SetEpoch(epoch uint32) error {
	if epoch < r.NewEpoch || epoch > tokens.MaxEpoch {
		return leases.Invalidf("epoch", epoch, "%d to %d", r.NewEpoch, uint32(tokens.MaxEpoch))
	}
	r.NewEpoch = epoch
	return nil
}

// Apply makes the member the only one in its cluster. It gets a new incarnation, so former members
// that return with their old logs learn that they were removed. At its next start the node waits
// for all leases that the lost majority may have granted to expire, unless holdersStopped is set.
// It then raises the epoch and serves. If Apply is interrupted, call it again.
func (r *Recovery) Apply(holdersStopped bool) error {
	next := identity.New(r.Name)
	next.Cluster = r.Cluster
	next.Group = r.self.Group
	next.ProofKey = r.self.ProofKey
	next.Log = r.self.Log
	next.Checkpoints = r.self.Checkpoints
	next.HasArbiter = r.self.HasArbiter // the log may end before the op that records the arbiter
	next.RaiseLevels(r.self.AcceptedLevel, r.self.Level)
	next.Recovered = &identity.Recovered{Epoch: r.NewEpoch, HoldersStopped: holdersStopped}
	if err := r.dir.Save(next); err != nil {
		return err
	}

	id := raft.ServerID(next.ServerID())
	_, network := raft.NewInmemTransport(raft.ServerAddress(id))
	defer network.Close()
	config := raft.DefaultConfig()
	config.LocalID, config.Logger, config.NoLegacyTelemetry = id, raftgroup.NewLogger(r.log), true
	var fatal error
	f := fsm.New(rules.Set{}, func(err error) { fatal = err })
	alone := raft.Configuration{Servers: []raft.Server{{ID: id, Address: raft.ServerAddress(id)}}}
	err := raft.RecoverCluster(config, f, r.storage.Logs, r.storage.Stable, r.storage.Snapshots, network, alone)
	if err := errors.Join(err, fatal); err != nil {
		return fmt.Errorf("recover the log: %w", err)
	}
	return nil
}

// Close unlocks the data directory.
func (r *Recovery) Close() error { return errors.Join(r.storage.Close(), r.dir.Close()) }
