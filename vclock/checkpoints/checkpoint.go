package checkpoints

import (
	"cmp"
	"slices"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
)

// Key names a checkpoint: a lease's name, and a name among those of the lease.
type Key struct{ Lease, Name string }

// Compare orders keys by lease, then name.
func (k Key) Compare(o Key) int {
	return cmp.Or(cmp.Compare(k.Lease, o.Lease), cmp.Compare(k.Name, o.Name))
}

// Writer is one handle of a client's: 16 bytes that it drew at random.
type Writer [16]byte

// Value is one Put, or a Delete. Its fields never change.
type Value struct {
	Token   tokens.Token // of the lease's grant under which it was put
	Writer  Writer
	N       uint64 // exceeds every n of its token that the writer had used or read
	Deleted bool   // a Delete: there are no Data
	Data    []byte

	// Where it was taken: for people, and for the policy of preferred sites.
	Node, Site string
	At         int64 // Unix milliseconds by that node's clock, for people only
}

// Version is a Value and the dot under which a member took it. A Put that was repeated
// at another member is two versions with the same token, writer and n.
type Version = vclock.Version[Value]

// State is all that a member knows of a key.
type State = vclock.State[Value]

// Compare orders versions by token, n, writer, dot: the greatest wins.
func Compare(a, b Version) int {
	return cmp.Or(
		cmp.Compare(a.Value.Token, b.Value.Token),
		cmp.Compare(a.Value.N, b.Value.N),
		slices.Compare(a.Value.Writer[:], b.Value.Writer[:]),
		a.Dot.Compare(b.Dot),
	)
}

// SamePut reports whether two versions are of one Put.
func SamePut(a, b Value) bool { return a.Token == b.Token && a.Writer == b.Writer && a.N == b.N }

// View is what a reader is told of a key. It owns nothing: the data are shared and
// not to be changed.
type View struct {
	Key     Key
	Winner  *Version       // the greatest of token, n, writer, dot, a Delete too; nil: the key was never put, or nothing is left of it
	Others  []Version      // in conflict with it: by other writers, the greatest first; a repeated Put is listed once
	Context vclock.Context // all that was seen, except the others: what the reader's next Put replaces
	N       uint64         // the winner's, the greatest under its token: that of a Put under the same token exceeds it, under a greater one it may begin again
}

// NewView is a state as a reader is told of it.
func NewView(k Key, s State) View {
	v := View{Key: k, Context: s.Context}
	if len(s.Versions) == 0 {
		return v
	}
	all := slices.SortedFunc(slices.Values(s.Versions), func(a, b Version) int { return Compare(b, a) })
	v.Winner, v.N = &all[0], all[0].Value.N
	var others []vclock.Dot // repeats included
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

// Put is what a client asks for.
type Put struct {
	Key     Key
	Token   tokens.Token
	Writer  Writer
	N       uint64
	Delete  bool
	Data    []byte
	Context vclock.Context // of what the writer has read of the key; empty: nothing
	Read    tokens.Token   // the greatest among what it has read, the winner's; 0: none
}

// Next is the context of the writer's next Put, once this one was taken as a dot. It has
// nothing that the writer has not read.
func (p Put) Next(taken vclock.Dot) vclock.Context { return p.Context.Union(vclock.Dots(taken)) }

// ReadResult is what a read is answered with.
type ReadResult struct {
	View     View
	Complete bool     // every confirmed version is in it
	Missing  []string // names of members that were not heard, or are not synced
}
