package surveyor

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/survey"
	"github.com/coordd/coordd/internal/protocol/table"
)

// Storage is the part of a raftgroup.Group that a survey reads.
type Storage interface {
	Stores() (raft.LogStore, raft.SnapshotStore)
	Deletions() uint64
}

// Read returns this node's response to a survey. It works without a leader, even after a restart.
func Read(set rules.Set, storage Storage, f *fsm.FSM) (survey.Response, error) {
	logs, snapshots := storage.Stores()
	r, err := survey.Read(set, raftLog{Storage: storage, LogStore: logs, snapshots: snapshots, fsm: f, rules: set})
	if err == nil && r.Last.Index == 0 { // a voter's log is never empty unless it was lost
		err = errors.New("the Raft log is empty")
	}
	return r, err
}

// raftLog implements survey.Log.
type raftLog struct {
	Storage
	raft.LogStore
	snapshots raft.SnapshotStore
	fsm       *fsm.FSM
	rules     rules.Set
}

// Base copies the FSM's table, unless the latest snapshot is ahead of it. That happens after a
// restore, and because the FSM sees neither barriers nor configuration changes.
func (l raftLog) Base() (*table.Table, survey.Position, error) {
	stored, err := l.snapshots.List()
	if err != nil {
		return nil, survey.Position{}, fmt.Errorf("list snapshots: %w", err)
	}

	captured, index, term := l.fsm.Capture()
	switch {
	case len(stored) > 0 && stored[0].Index > index:
		return l.restore(stored[0].ID)
	case index == 0:
		return table.New(l.rules), survey.Position{}, nil
	}

	var encoded bytes.Buffer
	if _, err := captured.WriteTo(&encoded); err != nil {
		return nil, survey.Position{}, err
	}

	t, err := table.Read(l.rules, &encoded)
	return t, survey.Position{Term: term, Index: index}, err
}

func (l raftLog) restore(id string) (*table.Table, survey.Position, error) {
	meta, content, err := l.snapshots.Open(id)
	if err != nil {
		return nil, survey.Position{}, fmt.Errorf("open snapshot %s: %w", id, err)
	}
	defer content.Close()
	t, err := table.Read(l.rules, content)
	return t, survey.Position{Term: meta.Term, Index: meta.Index}, err
}

func (l raftLog) Entry(index uint64) (uint64, []table.Op, error) {
	var stored raft.Log
	if err := l.GetLog(index, &stored); err != nil || stored.Type != raft.LogCommand {
		return stored.Term, nil, err
	}
	entry, err := fsm.DecodeEntry(stored.Data)
	if err != nil || entry.Term != stored.Term { // the FSM also skips an entry decided in another term (S41)
		return stored.Term, nil, err
	}
	return stored.Term, entry.Ops, nil
}
