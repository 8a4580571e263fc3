// Package survey finds every valid lease in the Raft logs that survive a takeover (section 5a of
// docs/design/protocol.md).
//
// In a takeover, the members start to store leases in the arbiter because Raft has stopped serving.
// They do not know which leases Raft has granted, so they grant none during a grace period, in which
// the old ones expire or are reclaimed. A survey ends that period early.
//
// Every acknowledged grant is in the logs of a majority of the voters. So it is enough to ask a set of
// voters that intersects every majority (A3). Each replays one consistent state of its whole log with
// Read (A5). A Tally collects the responses, and the most up-to-date log wins (A6). The caller
// supplies the I/O.
package survey

import (
	"errors"
	"fmt"
	"slices"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// Position identifies a Raft log entry.
type Position struct{ Term, Index uint64 }

// After reports whether a log that ends at p is more up to date than one that ends at q, as in a
// Raft election.
func (p Position) After(q Position) bool {
	if p.Term != q.Term {
		return p.Term > q.Term
	}
	return p.Index > q.Index
}

// Response describes one voter's log.
type Response struct {
	Last   Position        // of the last entry
	Leases []*leases.Lease // held after the last entry, whether or not that is committed
}

// Log is a voter's Raft log. It may change between calls.
type Log interface {
	// Deletions returns a counter that increases after entries are deleted, and before any entry
	// replaces them.
	Deletions() uint64

	// LastIndex returns the index of the last stored entry, or 0.
	LastIndex() (uint64, error)

	// Base returns a private copy of the lease table as of a committed entry, which is no older than
	// the latest snapshot.
	Base() (*table.Table, Position, error)

	// Entry returns an entry's term and the ops that applying it would execute.
	Entry(index uint64) (term uint64, ops []table.Op, err error)
}

// ErrLogChanged means that entries were deleted while the log was read.
var ErrLogChanged = errors.New("the Raft log changed while it was read")

// Read replays log to its end, and returns the leases that result. Raft keeps running meanwhile, so
// the caller should retry after an error. set lets a test disable a safety rule.
func Read(set rules.Set, log Log) (Response, error) {
	deletions := log.Deletions()

	// Find the end first. If entries are compacted meanwhile, the base then covers them.
	end, err := log.LastIndex()
	if err != nil {
		return Response{}, err
	}
	leaseTable, last, err := log.Base()
	if err != nil {
		return Response{}, err
	}

	// An entry after the base may be committed and acknowledged without this voter knowing (S71).
	if set.On(rules.SurveyTail) {
		last, err = replay(log, leaseTable, last, end)
		if err != nil {
			return Response{}, err
		}
	}

	// If a new leader has replaced entries, the replay may have mixed two logs (S70).
	if set.On(rules.SurveyConsistent) && log.Deletions() != deletions {
		return Response{}, ErrLogChanged
	}
	return Response{Last: last, Leases: slices.Collect(leaseTable.All())}, nil
}

// replay applies the entries after base, up to the index end, to leaseTable. It returns the position
// of the last one that it applied, or base.
func replay(log Log, leaseTable *table.Table, base Position, end uint64) (Position, error) {
	last := base
	for index := base.Index + 1; index <= end; index++ {
		term, ops, err := log.Entry(index)
		if err != nil {
			return Position{}, fmt.Errorf("read log entry %d: %w", index, err)
		}
		if term < last.Term {
			break // hashicorp/raft can keep superseded entries after it installs a snapshot
		}

		for _, op := range ops {
			leaseTable.Apply(op)
		}
		last = Position{Term: term, Index: index}
	}
	return last, nil
}

// Needed returns how many of the voters must respond. Any set of that size intersects every
// majority.
func Needed(voters int) int { return voters - voters/2 }

// Tally collects the responses to one survey. It is not safe for concurrent use.
type Tally struct {
	rules     rules.Set
	voters    []string // the servers whose logs count
	responded []string // those that have responded
	latest    Response // from the most up-to-date log so far
}

// NewTally returns a Tally for the given server IDs. They must be the voters that the last leader
// recorded in the arbiter's root register (A4).
func NewTally(set rules.Set, voters []string) *Tally { return &Tally{rules: set, voters: voters} }

// Add records a response that a server read after the takeover. It ignores duplicates and servers
// that are not voters. It uses resp.Leases only if resp.Last is after that of Latest, so a server with
// an older log need not send them.
func (t *Tally) Add(server string, resp Response) {
	if slices.Contains(t.responded, server) {
		return
	}
	if t.rules.On(rules.SurveyVoters) && !slices.Contains(t.voters, server) {
		return // it may not have been part of any majority (S66)
	}
	t.responded = append(t.responded, server)

	// The longest log may end with entries that a later leader has replaced, so terms come first (S72).
	later := resp.Last.After(t.latest.Last)
	if !t.rules.On(rules.SurveyLastTerm) {
		later = resp.Last.Index > t.latest.Last.Index
	}
	if later {
		t.latest = resp
	}
}

// Done reports whether enough voters have responded. Latest then contains every valid lease.
func (t *Tally) Done() bool {
	responses := len(t.responded)
	if t.rules.On(rules.SurveyQuorum) && responses < Needed(len(t.voters)) {
		return false // the others could form a majority (S66)
	}
	return responses > 0 // without any recorded voters, no survey is possible
}

// Latest returns the response from the most up-to-date log so far.
func (t *Tally) Latest() Response { return t.latest }
