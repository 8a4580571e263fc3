package checkpoints

import (
	"cmp"
	"slices"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
)

// Key identifies a checkpoint by its lease name and a name within that lease.
type Key struct{ Lease, Name string }

// Compare orders keys by lease, then name.
func (k Key) Compare(o Key) int {
	return cmp.Or(cmp.Compare(k.Lease, o.Lease), cmp.Compare(k.Name, o.Name))
}

// Writer is the random ID of one client handle.
type Writer [16]byte

// Value is the immutable content of one put or delete.
type Value struct {
	Token   tokens.Token // fencing token of the write
	Writer  Writer
	N       uint64 // higher than any N the writer had used or read under this token
	Deleted bool   // a tombstone, which has no Data
	Data    []byte

	// The member that accepted the write. PreferSites uses Site.
	Node, Site string
	At         int64 // Unix milliseconds on that member's clock, for display only
}

// Version is a Value and the dot that a member assigned to it. A Put that is retried at another
// member can produce two versions with the same token, writer and N.
type Version = vclock.Version[Value]

// State holds a key's versions and causal context.
type State = vclock.State[Value]

// Compare orders versions by token, N, writer and dot. The greatest version is the winner.
func Compare(a, b Version) int {
	return cmp.Or(
		cmp.Compare(a.Value.Token, b.Value.Token),
		cmp.Compare(a.Value.N, b.Value.N),
		slices.Compare(a.Value.Writer[:], b.Value.Writer[:]),
		a.Dot.Compare(b.Dot),
	)
}

// SamePut reports whether a and b come from the same Put.
func SamePut(a, b Value) bool { return a.Token == b.Token && a.Writer == b.Writer && a.N == b.N }

// View is the result of reading a key. Its data is shared and must not be modified.
type View struct {
	Key     Key
	Winner  *Version       // greatest version, possibly a tombstone; nil if there is none
	Others  []Version      // conflicting versions by other writers, greatest first, one per Put
	Context vclock.Context // what the reader's next Put replaces: every dot seen except Others
	N       uint64         // the winner's N; the next Put with the same token must exceed it
}

// NewView returns a reader's view of s.
func NewView(k Key, s State) View {
	v := View{Key: k, Context: s.Context}
	if len(s.Versions) == 0 {
		return v
	}

	all := slices.SortedFunc(slices.Values(s.Versions), func(a, b Version) int { return Compare(b, a) })
	v.Winner = &all[0]
	v.N = all[0].Value.N
	var others []vclock.Dot // includes duplicates
	for _, o := range all {
		if o.Value.Writer == v.Winner.Value.Writer {
			continue
		}
		others = append(others, o.Dot)
		if !slices.ContainsFunc(v.Others, func(p Version) bool { return SamePut(p.Value, o.Value) }) {
			v.Others = append(v.Others, o)
		}
	}

	v.Context = v.Context.Minus(vclock.Dots(others...))
	return v
}

// Put is a request to save or delete a checkpoint.
type Put struct {
	Key     Key
	Token   tokens.Token
	Proof   leases.Proof // from the grant of Token; never stored
	Writer  Writer
	N       uint64
	Delete  bool
	Data    []byte
	Context vclock.Context // versions that the writer has read, which this Put replaces
	Read    tokens.Token   // highest token that the writer has read; 0 if none
}

// Next returns the context for the writer's next Put, given the dot assigned to p.
func (p Put) Next(dot vclock.Dot) vclock.Context { return p.Context.Union(vclock.Dots(dot)) }

// Drop is a request to remove versions that conflict with the winner.
type Drop struct {
	Key   Key
	Token tokens.Token
	Proof leases.Proof // from the grant of Token
	Dots  []vclock.Dot
}

// ReadResult is the response to a read.
type ReadResult struct {
	View     View
	Complete bool     // the view reflects every confirmed write
	Missing  []string // names of members that did not respond or are not synced
	// Lost means that the arbiter records a save that no member has, or that its record is damaged.
	// View is then empty or out of date, and Complete is false.
	Lost bool
	// MinToken is the lowest token for which an incomplete read Orders a put, or 0 if none is known.
	MinToken tokens.Token
}

// Orders reports whether a put with token t and an N above View.N outranks every surviving write with
// that token that was confirmed before the read.
func (r ReadResult) Orders(t tokens.Token) bool {
	return r.Complete || r.Lost || r.MinToken != 0 && t >= r.MinToken
}

// Err returns nil if the read is complete, and otherwise ErrStateLost or an *IncompleteError.
func (r ReadResult) Err() error {
	switch {
	case r.Complete:
		return nil
	case r.Lost:
		return ErrStateLost
	}
	return &IncompleteError{Missing: r.Missing}
}
