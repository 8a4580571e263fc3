// Package fsm replicates the lease table with hashicorp/raft. FSM applies log entries, and Proposer
// batches ops into them (group commit).
//
// This package is importable only because it is one of the project's fixed top-level packages. It is
// not for applications, which use packages client and member. It has no compatibility promise: its
// API uses internal types, and may change in any release.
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

// FSM implements raft.FSM for the lease table, the deterministic state machine that records who holds
// which lease. Each log entry has a batch of ops, the table's commands. Every member applies the same
// entries in the same order, and so builds the same table.
//
// Raft alone would need no lock, because it calls an FSM from one goroutine. But requests and watchers
// read the table meanwhile, so FSM guards it, and keeps its recent changes in a feed. The feed always
// ends at the table's revision, which counts the ops that have changed it.
//
// A domain, a group of names that one member grants from memory, needs the same reads and watches
// without Raft. NewLocal returns an FSM for that.
//
// Its methods are safe for concurrent use.
type FSM struct {
	rules rules.Set   // lets tests turn off a safety rule
	fatal func(error) // see New; nil after NewLocal

	mu      sync.RWMutex // guards the fields below
	table   *table.Table
	feed    *feed
	haltErr error      // once set, no more entries are applied
	ops     []table.Op // decode buffer, reused for each entry

	// index and term identify the last applied entry. They are 0 if there has been none since the FSM
	// was created, restored or reset.
	index, term uint64
}

var _ raft.FSM = (*FSM)(nil)

// Applied is the result of applying one log entry.
type Applied struct {
	// Results has one result per op. It is empty if the entry was skipped or the FSM has halted.
	Results []table.Result

	// staleTerm means that the entry was skipped because it was proposed in one term and appended in
	// another.
	staleTerm bool
}

// New returns an empty state machine. If an entry or snapshot cannot be read, the FSM calls fatal
// from Raft's goroutine and applies nothing further. fatal must not call the FSM. The node must then
// stop.
func New(set rules.Set, fatal func(error)) *FSM {
	return &FSM{rules: set, fatal: fatal, table: table.New(set), feed: newFeed(RetainedChanges)}
}

// NewLocal returns a state machine for a domain's table, which is not replicated. Change it only
// with ApplyOp and AddBlock. It keeps the given number of revisions for watchers, but at least 100
// and at most RetainedChanges.
func NewLocal(t *table.Table, retained int) *FSM {
	capacity := min(max(retained, minRetainedChanges), RetainedChanges)

	f := &FSM{table: t, feed: newFeed(capacity)}
	f.restartFeed()
	return f
}

// ApplyOp applies one op to a state machine from NewLocal.
func (f *FSM) ApplyOp(op table.Op) table.Result {
	f.mu.Lock()
	defer f.mu.Unlock()

	return f.apply(op)
}

// AddBlock adds a block of fencing tokens to a state machine from NewLocal.
func (f *FSM) AddBlock(block table.Block) {
	f.mu.Lock()
	defer f.mu.Unlock()

	f.table.AddBlock(block)
}

// View calls read with the current table. read must not change or retain the table, or call the FSM.
func (f *FSM) View(read func(*table.Table)) {
	f.mu.RLock()
	defer f.mu.RUnlock()

	read(f.table)
}

// Apply applies one committed entry and returns an Applied.
func (f *FSM) Apply(log *raft.Log) any {
	f.mu.Lock()
	defer f.mu.Unlock()

	if f.haltErr != nil {
		return Applied{}
	}

	entry, err := decodeEntry(log.Data, f.ops)
	if err != nil {
		f.halt(fmt.Errorf("cannot apply log entry %d: %w", log.Index, err))
		return Applied{}
	}

	f.index = log.Index
	f.term = log.Term

	// A node can lose leadership and regain it between deciding on an op and appending it. The decision
	// is then out of date: an expiry could end a lease that another leader has renewed since (S41).
	if f.rules.On(rules.DecidedTerm) && entry.Term != log.Term {
		return Applied{staleTerm: true}
	}

	results := make([]table.Result, len(entry.Ops))
	for i, op := range entry.Ops {
		results[i] = f.apply(op)
	}

	// Keep the buffer, but not the memory that its ops refer to.
	clear(entry.Ops)
	f.ops = entry.Ops

	return Applied{Results: results}
}

// apply applies op to the table, and records any change in the feed. The caller must hold mu.
func (f *FSM) apply(op table.Op) table.Result {
	before := f.table.Revision()
	result := f.table.Apply(op)

	switch {
	case result.Outcome == table.Imported: // an import replaces all leases
		f.restartFeed()

	case f.table.Revision() != before:
		f.feed.add(revision{
			epoch:   f.table.Epoch(),
			outcome: result.Outcome,
			reason:  result.End.Reason,
			lease:   result.Lease,
			ended:   result.End.Token,
		})
	}
	return result
}

// restartFeed starts the feed at the table's position, after the table's contents were replaced.
// Watchers at earlier positions fail with a MissedError. The caller must hold mu.
func (f *FSM) restartFeed() {
	f.feed.restart(leases.Position{Epoch: f.table.Epoch(), Revision: f.table.Revision()})
}

// halt permanently stops the FSM. Skipping what it cannot read would leave this member with a different
// table from the others. The caller must hold mu.
func (f *FSM) halt(err error) {
	f.haltErr = err
	f.fatal(err)
}

// Snapshot captures the table. Persisting the snapshot does not block Apply.
func (f *FSM) Snapshot() (raft.FSMSnapshot, error) {
	f.mu.Lock()
	defer f.mu.Unlock()

	// Raft would discard the entries that a halted FSM has not applied.
	if f.haltErr != nil {
		return nil, f.haltErr
	}
	return snapshot{table: f.table.Snapshot()}, nil
}

// Capture returns the table with the index and term of the last applied entry. Both are 0 if no
// entry has been applied since New, Restore or Reset.
func (f *FSM) Capture() (s *table.Snapshot, index, term uint64) {
	f.mu.Lock()
	defer f.mu.Unlock()

	return f.table.Snapshot(), f.index, f.term
}

// Restore replaces the table with the contents of a snapshot, and closes r.
func (f *FSM) Restore(r io.ReadCloser) error {
	defer r.Close()

	// Decode before locking, so that readers can use the old table meanwhile.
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
	f.restartFeed()
	return nil
}

// Reset empties the FSM for use by a new Raft group. The old group must have shut down.
func (f *FSM) Reset() {
	f.mu.Lock()
	defer f.mu.Unlock()

	f.table = table.New(f.rules)
	f.index = 0
	f.term = 0
	f.feed.restart(leases.Position{})
}

// snapshot implements raft.FSMSnapshot.
type snapshot struct{ table *table.Snapshot }

func (s snapshot) Persist(sink raft.SnapshotSink) error {
	if _, err := s.table.WriteTo(sink); err != nil {
		sink.Cancel()
		return fmt.Errorf("write snapshot %s: %w", sink.ID(), err)
	}
	return sink.Close()
}

func (snapshot) Release() {}
