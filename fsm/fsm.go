// Package fsm replicates the lease table with hashicorp/raft. FSM applies log entries, and Proposer
// batches ops into them (group commit).
//
// It is not for applications, which use packages client and member. Its API has internal types, and
// may change in any release.
package fsm

import (
	"fmt"
	"io"
	"sync"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// Applied is the result of applying one log entry.
type Applied struct {
	// StaleTerm means that the entry was skipped because it was proposed in one term and appended
	// in another.
	StaleTerm bool
	// Results has one result per op.
	Results []table.Result
}

// FSM implements raft.FSM for the lease table. View, Capture, Position, WatchStart and Changes are
// safe for concurrent use.
type FSM struct {
	rules rules.Set
	fatal func(error)

	mu      sync.RWMutex // guards the fields below
	table   *table.Table
	feed    *feed
	haltErr error      // once set, no more entries are applied
	ops     []table.Op // reused decode buffer

	index, term uint64 // of the last entry applied since the table was replaced, or 0
}

var _ raft.FSM = (*FSM)(nil)

// New returns an empty state machine. If an entry or snapshot cannot be read, the FSM calls fatal
// from Raft's goroutine and applies nothing further. The node must then stop.
func New(set rules.Set, fatal func(error)) *FSM {
	return &FSM{rules: set, fatal: fatal, table: table.New(set), feed: newFeed(RetainedChanges)}
}

// NewLocal returns a state machine for a domain's table, which is not replicated. Change it only
// with ApplyOp and AddBlock. It keeps the given number of revisions for watchers, from 100 to RetainedChanges.
func NewLocal(t *table.Table, retained int) *FSM {
	f := &FSM{table: t, feed: newFeed(min(max(retained, 100), RetainedChanges))}
	f.restart()
	return f
}

// ApplyOp applies one op to a state machine from NewLocal.
func (f *FSM) ApplyOp(op table.Op) table.Result {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.apply(op)
}

// AddBlock adds tokens to a state machine from NewLocal.
func (f *FSM) AddBlock(b table.Block) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.table.AddBlock(b)
}

// View calls read with the current table. read must not retain the table or call the FSM.
func (f *FSM) View(read func(*table.Table)) {
	f.mu.RLock()
	defer f.mu.RUnlock()
	read(f.table)
}

// Apply applies one entry and returns an Applied.
func (f *FSM) Apply(l *raft.Log) any {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.haltErr != nil {
		return Applied{}
	}

	entry, err := decodeEntry(l.Data, f.ops)
	if err != nil {
		f.halt(fmt.Errorf("cannot apply log entry %d: %w", l.Index, err))
		return Applied{}
	}

	f.index = l.Index
	f.term = l.Term
	if f.rules.On(rules.DecidedTerm) && entry.Term != l.Term {
		return Applied{StaleTerm: true}
	}

	a := Applied{Results: make([]table.Result, len(entry.Ops))}
	for i, op := range entry.Ops {
		a.Results[i] = f.apply(op)
	}

	clear(entry.Ops)
	f.ops = entry.Ops
	return a
}

// apply requires mu to be held.
func (f *FSM) apply(op table.Op) table.Result {
	before := f.table.Revision()
	r := f.table.Apply(op)
	switch now := f.table.Revision(); {
	case r.Outcome == table.Imported: // an import replaces all leases
		f.restart()
	case now != before:
		f.feed.add(revision{f.table.Epoch(), r.Outcome, r.End.Reason, r.Lease, r.End.Token})
	}
	return r
}

// restart makes watchers fail with a MissedError after the table is replaced. The caller must hold
// mu.
func (f *FSM) restart() {
	f.feed.restart(leases.Position{Epoch: f.table.Epoch(), Revision: f.table.Revision()})
}

// halt requires mu to be held.
func (f *FSM) halt(err error) {
	f.haltErr = err
	f.fatal(err)
}

// Snapshot captures the table. Persisting the snapshot does not block Apply.
func (f *FSM) Snapshot() (raft.FSMSnapshot, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.haltErr != nil {
		return nil, f.haltErr
	}
	return snapshot{f.table.Snapshot()}, nil
}

// Capture returns the table with the index and term of the last applied entry. Both are 0 if no
// entry has been applied since New, Restore or Reset.
func (f *FSM) Capture() (s *table.Snapshot, index, term uint64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.table.Snapshot(), f.index, f.term
}

// Restore replaces the table with the contents of a snapshot.
func (f *FSM) Restore(r io.ReadCloser) error {
	defer r.Close()
	restored, err := table.Read(f.rules, r)
	f.mu.Lock()
	defer f.mu.Unlock()
	if err != nil {
		err = fmt.Errorf("cannot restore snapshot: %w", err)
		f.halt(err)
		return err
	}

	f.table = restored
	f.index = 0
	f.term = 0
	f.restart()
	return nil
}

type snapshot struct{ table *table.Snapshot }

func (s snapshot) Persist(sink raft.SnapshotSink) error {
	if _, err := s.table.WriteTo(sink); err != nil {
		sink.Cancel()
		return fmt.Errorf("write snapshot %s: %w", sink.ID(), err)
	}
	return sink.Close()
}

func (snapshot) Release() {}

// Reset empties the FSM for use by a new Raft group. The old group must have shut down.
func (f *FSM) Reset() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.table = table.New(f.rules)
	f.index = 0
	f.term = 0
	f.feed.restart(leases.Position{})
}
