package locktable

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/leases"
)

// MaxListed is how many live locks, and how many names, Findings list; all are counted.
const MaxListed = 100

// Findings are what a table was found to hold.
type Findings struct {
	Locks            int    // items that are locks
	MaxToken         uint64 // token in the table, the counter included; 0: there is none
	MaxTokenKey      string // key of the item that has it
	Counter          uint64 // of the generator's item, read last
	IssuedDuringScan uint64 // tokens that were drawn while the table was read: workers run
	Units            []Unit // of the times, each once, the coarsest first

	Live        int // locks that are held as of now
	LiveList    []Lock
	Invalid     int // locks whose keys no lease can have as its name
	InvalidKeys []InvalidKey
}

// Lock is one lock.
type Lock struct {
	Key, Session string
	Token        uint64
	Expiry       time.Time // zero: for ever
	Unit         Unit      // in which the table has Until; 0 where it has none
}

// InvalidKey is a key that is no name of a lease.
type InvalidKey struct {
	Key string
	Err error
}

// ErrNotImportable is matched by errors about what the table holds: it is no table of locks, or by
// other names, or has tokens that a cluster's cannot exceed.
var ErrNotImportable = errors.New("the table is not one of locks that can be imported")

// itemError is one item that is not as a lock should be. It matches ErrNotImportable.
type itemError struct {
	Key, Attribute string
	Value          Value // of the attribute; no Type: it is missing
	Want           string
}

// Error says what is wrong, and what to do.
func (e *itemError) Error() string {
	if e.Value.Type == "" {
		return fmt.Sprintf("item %q has no attribute %s: %s", clip(e.Key), e.Attribute, e.Want)
	}
	return fmt.Sprintf("item %q: invalid %s %s (of type %s): %s", clip(e.Key), e.Attribute, clip(e.Value.Text), e.Value.Type, e.Want)
}

// Is makes it match ErrNotImportable.
func (e *itemError) Is(target error) bool { return target == ErrNotImportable }

// maxBad is how many bad items are told of.
const maxBad = 10

// analyzer takes the items of a table in any order, the generator's last, and says what is to
// be known of them. It does no I/O. It is not safe for concurrent use.
type analyzer struct {
	names Names
	now   time.Time
	found Findings
	seen  uint64 // the counter, when the generator's item came among the others
	known bool   // it did
	bad   []error
	more  int // bad ones that are not told of
}

// newAnalyzer returns a Judge of a table as of now, by the time of day: the table's own times
// are such.
func newAnalyzer(names Names, now time.Time) *analyzer { return &analyzer{names: names, now: now} }

// Add takes an item.
func (j *analyzer) Add(item Item) {
	key := item[j.names.Key].Text
	if key == j.names.Generator && key != "" {
		if n, err := token(item[j.names.Counter]); err == nil { // Generator says what is wrong
			j.seen, j.known = n, true
		}
		return
	}
	j.found.Locks++
	if n, ok := j.token(key, item, j.names.Token, "name the attribute of the lock's token by --token-attribute"); ok {
		j.lock(Lock{Key: key, Session: item[j.names.Session].Text, Token: n}, item)
	}
}

// token reads a token of an item. missing says what to do where it has none.
func (j *analyzer) token(key string, item Item, attribute, missing string) (uint64, bool) {
	v, ok := item[attribute]
	if !ok {
		j.refuse(&itemError{key, attribute, v, missing})
		return 0, false
	}
	n, err := token(v)
	if err != nil {
		j.refuse(&itemError{key, attribute, v, err.Error()})
		return 0, false
	}
	if n > j.found.MaxToken || j.found.MaxTokenKey == "" {
		j.found.MaxToken, j.found.MaxTokenKey = n, key
	}
	return n, true
}

// lock takes a lock whose token is known.
func (j *analyzer) lock(l Lock, item Item) {
	if err := leases.ValidateName(l.Key); err != nil {
		if j.found.Invalid++; j.found.Invalid <= MaxListed {
			j.found.InvalidKeys = append(j.found.InvalidKeys, InvalidKey{l.Key, err})
		}
	}
	if v, ok := item[j.names.Expiry]; ok {
		var err error
		if l.Expiry, l.Unit, err = expiry(v); err != nil {
			j.refuse(&itemError{l.Key, j.names.Expiry, v, err.Error()})
			return
		}
		if !slices.Contains(j.found.Units, l.Unit) {
			j.found.Units = append(j.found.Units, l.Unit)
		}
		// Free is a lock whose time is before now, both in whole units.
		if !l.Expiry.Add(time.Duration(l.Unit)).After(j.now) {
			return
		}
	}
	if j.found.Live++; j.found.Live <= MaxListed {
		j.found.LiveList = append(j.found.LiveList, l)
	}
}

// Generator takes the item that counts the tokens, as it was read after all others; nil:
// there is none.
func (j *analyzer) Generator(item Item) {
	if j.names.Generator == "" {
		return
	}
	if item == nil {
		j.refuse(&itemError{j.names.Generator, j.names.Counter, Value{}, "there is no such item. Name the one that counts the tokens by --generator, or say by --generator '' that there is none"})
		return
	}
	n, ok := j.token(j.names.Generator, item, j.names.Counter, "name the attribute that counts the tokens by --counter-attribute")
	if !ok {
		return
	}
	j.found.Counter = n
	if j.known && n > j.seen {
		j.found.IssuedDuringScan = n - j.seen
	}
}

func (j *analyzer) refuse(err error) {
	if len(j.bad) == maxBad {
		j.more++
		return
	}
	j.bad = append(j.bad, err)
}

// Findings are those of what it was given. Errors match ErrNotImportable.
func (j *analyzer) Findings() (Findings, error) {
	slices.SortFunc(j.found.Units, func(a, b Unit) int { return cmp.Compare(b, a) })
	switch {
	case len(j.bad) == 0 && j.names.Generator == "" && j.found.Locks == 0:
		return Findings{}, fmt.Errorf("%w: it is empty, and is said to have no item that counts tokens, so that nothing can be told of those that were handed out", ErrNotImportable)
	case len(j.bad) == 0:
		return j.found, nil
	}
	bad := j.bad
	if j.more > 0 {
		bad = append(slices.Clip(bad), fmt.Errorf("and %d more", j.more))
	}
	return Findings{}, errors.Join(bad...)
}

// clip shortens what is not the program's own for a message.
func clip(s string) string {
	const most = 60
	if len(s) > most {
		s = strings.ToValidUTF8(s[:most], "") + "…"
	}
	return s
}
