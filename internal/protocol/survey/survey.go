// Package survey finds every valid lease in the Raft logs that survive a takeover, so that the grace
// period can end early. It needs enough voters to intersect every majority (A3 in
// docs/design/protocol.md). Each replays one consistent state of its whole log (A5), and the most
// recent log wins (A6). The caller supplies the I/O.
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
	return p.Term > q.Term || p.Term == q.Term && p.Index > q.Index
}

// Response describes one voter's log.
type Response struct {
	Last   Position
	Leases []*leases.Lease // held after the last entry, whether or not that is committed
}

// Log is a voter's Raft log. It may change between calls.
type Log interface {
	// Deletions returns a counter that increases after entries are deleted, and before any entry
	// replaces them.
	Deletions() uint64
	// LastIndex returns the index of the last stored entry, or 0.
	LastIndex() (uint64, error)
	// Base returns a private copy of the table as of a committed entry, which is no older than the
	// latest snapshot.
	Base() (*table.Table, Position, error)
	// Entry returns an entry's term and the ops that applying it would execute.
	Entry(index uint64) (term uint64, ops []table.Op, err error)
}

// ErrLogChanged means that entries were deleted while the log was read.
var ErrLogChanged = errors.New("the Raft log changed while it was read")

// Read replays log to its end while Raft keeps running. The caller should retry after an error.
func Read(set rules.Set, log Log) (Response, error) {
	deletions := log.Deletions()
	end, err := log.LastIndex() // before Base, which then covers any entry that was compacted
	if err != nil {
		return Response{}, err
	}

	t, last, err := log.Base()
	if err != nil {
		return Response{}, err
	}

	for i := last.Index + 1; set.On(rules.SurveyTail) && i <= end; i++ {
		term, ops, err := log.Entry(i)
		if err != nil {
			return Response{}, fmt.Errorf("read log entry %d: %w", i, err)
		}
		if term < last.Term {
			break // hashicorp/raft can keep superseded entries after it installs a snapshot
		}
		for _, op := range ops {
			t.Apply(op)
		}
		last = Position{Term: term, Index: i}
	}
	if set.On(rules.SurveyConsistent) && log.Deletions() != deletions {
		return Response{}, ErrLogChanged
	}
	return Response{Last: last, Leases: slices.Collect(t.All())}, nil
}

// Needed returns how many of the voters must respond. Any set of that size intersects every
// majority.
func Needed(voters int) int { return voters - voters/2 }

// Tally collects the responses to one survey. It is not safe for concurrent use.
type Tally struct {
	rules     rules.Set
	voters    []string
	responded []string
	latest    Response
}

// NewTally returns a Tally for the server IDs in the root register's voter record.
func NewTally(set rules.Set, voters []string) *Tally { return &Tally{rules: set, voters: voters} }

// Add records a response that a server read after the takeover. It ignores duplicates and servers
// that are not voters, and uses r.Leases only if r.Last is after that of Latest.
func (t *Tally) Add(server string, r Response) {
	if slices.Contains(t.responded, server) {
		return
	}
	if t.rules.On(rules.SurveyVoters) && !slices.Contains(t.voters, server) {
		return // it may not have been part of any majority (S66)
	}

	t.responded = append(t.responded, server)
	later := r.Last.After(t.latest.Last)
	if !t.rules.On(rules.SurveyLastTerm) {
		later = r.Last.Index > t.latest.Last.Index
	}
	if later {
		t.latest = r
	}
}

// Done reports whether enough voters have responded. Latest then contains every valid lease.
func (t *Tally) Done() bool {
	n := len(t.responded)
	if t.rules.On(rules.SurveyQuorum) && n < Needed(len(t.voters)) {
		return false // the others could form a majority (S66)
	}
	return n > 0
}

// Latest returns the response from the most up-to-date log so far.
func (t *Tally) Latest() Response { return t.latest }
