package replicated

import (
	"encoding/json"
	"slices"

	"github.com/coordd/coordd/arbiter"
)

// markerKey is the register of each store that holds its marker.
const markerKey = "replicated/marker"

// marker says which set of stores a store belongs to (rule P6 in docs/design/protocol.md). It is
// stored as JSON.
//
// An arbiter needs a majority of its stores, so all nodes must agree on which those are. Their
// configurations cannot decide that: they change one by one, and a URL may lead to a store that was
// wiped. So the stores record the set themselves, and a store has a vote only in the set that its
// marker names.
//
// A store without a marker has the zero marker. One that is about to be added has a marker with only
// Self. A removed one may have the marker of the set that replaced it. A marker value is also used to
// describe a set. Only Arbiter, Generation, Members and Earlier matter then.
type marker struct {
	Self       string // this store's ID
	Arbiter    string // a random ID that all generations share
	Generation uint64 // from 1; rises with each change of Members
	Members    []member

	// Earlier lists sets that may still have the only majority for some key. It is empty once a change
	// has finished (P9).
	Earlier [][]member

	// The state of the marker's register, for the next conditional write.
	version arbiter.Version
	nonce   arbiter.Nonce
}

// member is one store of a set.
type member struct {
	ID         string // random, and new each time that the store is added (P10)
	Name, Site string // as in Replica, for nodes that have no URL for the store
}

// exists reports whether the store has a marker. A new or wiped one has none.
func (m marker) exists() bool { return m.version > 0 }

// hasSet reports whether the marker names a set.
func (m marker) hasSet() bool { return m.Generation > 0 }

// replaceWith returns the write that replaces m.
func (m marker) replaceWith(next marker) arbiter.Write {
	data, _ := json.Marshal(next) // cannot fail

	return arbiter.Write{Nonce: arbiter.NewNonce(), Replaces: m.nonce, Data: data}
}

// same reports whether two markers describe one set.
func (m marker) same(other marker) bool {
	return m.hasSet() &&
		m.Generation == other.Generation &&
		m.Arbiter == other.Arbiter &&
		slices.Equal(m.Members, other.Members)
}

// votesIn reports whether the store with this marker has a vote in a set.
func (m marker) votesIn(set marker) bool { return m.same(set) && set.has(m.Self) }

// has reports whether set m includes the store with the given ID.
func (m marker) has(id string) bool { return containsID(m.Members, id) }

// voters returns the number of different stores that have a vote in set m.
func (m marker) voters(markers []marker) int {
	count := 0
	for _, store := range m.Members {
		votes := func(found marker) bool { return found.Self == store.ID && found.same(m) }
		if slices.ContainsFunc(markers, votes) {
			count++
		}
	}

	return count
}

// usable reports whether the markers give a majority of set m's stores a vote in it.
func (m marker) usable(markers []marker) bool { return m.voters(markers) >= majority(m.Members) }

// beingAdded reports whether the store with this marker joined in a change that is unfinished, so
// that it may lack some registers.
func (m marker) beingAdded() bool {
	return slices.ContainsFunc(m.Earlier, func(earlier []member) bool { return !containsID(earlier, m.Self) })
}

// splitFrom reports whether the store with this marker has continued without the stores of a set.
// That happens if operators remove opposite stores of two during a partition.
func (m marker) splitFrom(set marker) bool {
	return m.Arbiter == set.Arbiter && m.has(m.Self) && shared(m.Members, set.Members) == 0
}

func containsID(members []member, id string) bool {
	return slices.ContainsFunc(members, func(m member) bool { return m.ID == id })
}

func majority(members []member) int { return len(members)/2 + 1 }

// shared returns the number of stores that are in both sets.
func shared(a, b []member) int {
	count := 0
	for _, m := range a {
		if containsID(b, m.ID) {
			count++
		}
	}

	return count
}

// overlap reports whether the sizes of two sets ensure that every majority of a has a store in
// common with every majority of b: together, the two majorities have more stores than there are.
// For {A, B, C} and {A, B}, that is 2+2 > 3. For {A, B, C} and {A}, 2+1 is not enough.
func overlap(a, b []member) bool {
	union := len(a) + len(b) - shared(a, b)

	return majority(a)+majority(b) > union
}
