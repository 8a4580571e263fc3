package locktable

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/coordd/coordd/leases"
)

// MaxListed limits the lists of live locks and invalid keys in Findings. The counts are exact.
const MaxListed = 100

// Findings summarizes a lock table.
type Findings struct {
	Locks            int    // number of lock items
	MaxToken         uint64 // highest token, including the counter; 0 if there is none
	MaxTokenKey      string // key of the item with MaxToken
	Counter          uint64 // value of the token counter after the scan
	IssuedDuringScan uint64 // tokens issued during the scan, a sign that workers are running
	Units            []Unit // distinct units of the expiry times, coarsest first

	Live        int // number of locks that are currently held
	LiveList    []Lock
	Invalid     int // number of locks whose keys are not valid lease names
	InvalidKeys []InvalidKey
}

// Lock is one lock item.
type Lock struct {
	Key, Session string
	Token        uint64
	Expiry       time.Time // zero if the lock never expires
	Unit         Unit      // unit of the stored expiry time, or 0 if there is none
}

// InvalidKey is a lock key that is not a valid lease name.
type InvalidKey struct {
	Key string
	Err error
}

// ErrNotImportable means that the table is not a lock table, uses different attribute names, or has
// tokens too high for a cluster to exceed.
var ErrNotImportable = errors.New("cannot import the lock table")

// itemError describes a malformed item. It matches ErrNotImportable.
type itemError struct {
	Key, Attribute string
	Value          Value // zero if the attribute is missing
	Advice         string
}

func (e *itemError) Error() string {
	if e.Value.Type == "" {
		return fmt.Sprintf("item %.60q has no attribute %s: %s", e.Key, e.Attribute, e.Advice)
	}
	return fmt.Sprintf("item %.60q: invalid %s %.60s (of type %s): %s",
		e.Key, e.Attribute, e.Value.Text, e.Value.Type, e.Advice)
}

func (e *itemError) Is(target error) bool { return target == ErrNotImportable }

// maxErrors is the number of malformed items that are reported individually.
const maxErrors = 10

// analyzer computes Findings from a table's items. Call Add for each item in any order, then
// Generator. It is not safe for concurrent use.
type analyzer struct {
	names       Names
	now         time.Time
	found       Findings
	scanCounter uint64 // value of the counter during the scan
	sawCounter  bool   // whether the scan included the counter
	errs        []error
	omitted     int // errors beyond maxErrors
}

// newAnalyzer takes now as wall-clock time, because the table's expiry times are wall-clock times.
func newAnalyzer(names Names, now time.Time) *analyzer { return &analyzer{names: names, now: now} }

func (an *analyzer) Add(item Item) {
	key := item[an.names.Key].Text
	if key == an.names.Generator && key != "" {
		if n, err := token(item[an.names.Counter]); err == nil { // Generator reports a malformed counter
			an.scanCounter = n
			an.sawCounter = true
		}
		return
	}

	an.found.Locks++
	if n, ok := an.token(key, item, an.names.Token,
		"set --token-attribute to the attribute that holds the fencing token"); ok {
		an.addLock(Lock{Key: key, Session: item[an.names.Session].Text, Token: n}, item)
	}
}

// token parses a token attribute and tracks the highest. missing is the advice if it is absent.
func (an *analyzer) token(key string, item Item, attribute, missing string) (uint64, bool) {
	v, ok := item[attribute]
	if !ok {
		an.addError(&itemError{key, attribute, v, missing})
		return 0, false
	}

	n, err := token(v)
	if err != nil {
		an.addError(&itemError{key, attribute, v, err.Error()})
		return 0, false
	}
	if n > an.found.MaxToken || an.found.MaxTokenKey == "" {
		an.found.MaxToken = n
		an.found.MaxTokenKey = key
	}
	return n, true
}

func (an *analyzer) addLock(l Lock, item Item) {
	if err := leases.ValidateAcquirable(l.Key); err != nil {
		an.found.Invalid++
		if an.found.Invalid <= MaxListed {
			an.found.InvalidKeys = append(an.found.InvalidKeys, InvalidKey{l.Key, err})
		}
	}
	if v, ok := item[an.names.Expiry]; ok {
		var err error
		if l.Expiry, l.Unit, err = expiry(v); err != nil {
			an.addError(&itemError{l.Key, an.names.Expiry, v, err.Error()})
			return
		}
		if !slices.Contains(an.found.Units, l.Unit) {
			an.found.Units = append(an.found.Units, l.Unit)
		}
		// Workers compare whole units, so a lock stays held through the unit in which it expires.
		if !l.Expiry.Add(time.Duration(l.Unit)).After(an.now) {
			return
		}
	}

	an.found.Live++
	if an.found.Live <= MaxListed {
		an.found.LiveList = append(an.found.LiveList, l)
	}
}

// Generator records the counter item as read after the scan. item is nil if it does not exist.
func (an *analyzer) Generator(item Item) {
	if an.names.Generator == "" {
		return
	}
	if item == nil {
		an.addError(&itemError{
			an.names.Generator, an.names.Counter,
			Value{},
			"item not found; set --generator to the key of the token counter, or to '' if there is none",
		})
		return
	}

	n, ok := an.token(an.names.Generator, item, an.names.Counter,
		"set --counter-attribute to the attribute that holds the token counter")
	if !ok {
		return
	}

	an.found.Counter = n
	if an.sawCounter && n > an.scanCounter {
		an.found.IssuedDuringScan = n - an.scanCounter
	}
}

func (an *analyzer) addError(err error) {
	if len(an.errs) == maxErrors {
		an.omitted++
		return
	}
	an.errs = append(an.errs, err)
}

// Findings returns the result. Errors match ErrNotImportable.
func (an *analyzer) Findings() (Findings, error) {
	slices.SortFunc(an.found.Units, func(a, b Unit) int { return cmp.Compare(b, a) })
	switch {
	case len(an.errs) == 0 && an.names.Generator == "" && an.found.Locks == 0:
		return Findings{}, fmt.Errorf(
			"%w: it is empty and has no token counter, so the highest issued token is unknown", ErrNotImportable,
		)
	case len(an.errs) == 0:
		return an.found, nil
	}

	errs := an.errs
	if an.omitted > 0 {
		errs = append(slices.Clip(errs), fmt.Errorf("and %d more", an.omitted))
	}
	return Findings{}, errors.Join(errs...)
}
