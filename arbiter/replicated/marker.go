package replicated

import (
	"encoding/json"
	"slices"

	"github.com/coordd/coordd/arbiter"
)

// markerKey is the register of each store that holds its marker.
const markerKey = "replicated/marker"

// member is one store of a set.
type member struct {
	ID         string // random
	Name, Site string // as in Replica, for nodes that have no URL for the store
}

// marker says which set of stores a store belongs to (P6). A store that is about to be added has a
// marker with only Self. A removed one may have the marker of the set that replaced it.
type marker struct {
	Self       string // this store's ID
	Arbiter    string // a random ID that all generations share
	Generation uint64
	Members    []member
	// Earlier lists sets that may still have the only majority for some key. It is empty once a change
	// has finished (P9).
	Earlier [][]member

	// The state of the marker's register.
	version arbiter.Version
	nonce   arbiter.Nonce
}

// replaceWith returns the write that replaces m.
func (m marker) replaceWith(next marker) arbiter.Write {
	data, _ := json.Marshal(next) // cannot fail
	return arbiter.Write{Nonce: arbiter.NewNonce(), Replaces: m.nonce, Data: data}
}

// same reports whether two markers describe one set.
func (m marker) same(o marker) bool {
	return m.Generation != 0 && m.Generation == o.Generation && m.Arbiter == o.Arbiter &&
		slices.Equal(m.Members, o.Members)
}

// votesIn reports whether the store with this marker has a vote in a set.
func (m marker) votesIn(set marker) bool { return m.same(set) && set.has(m.Self) }

func (m marker) has(id string) bool {
	return slices.ContainsFunc(m.Members, func(o member) bool { return o.ID == id })
}

// voters returns the number of different stores that have a vote in set m.
func (m marker) voters(markers []marker) (n int) {
	for _, member := range m.Members {
		if slices.ContainsFunc(markers, func(o marker) bool { return o.Self == member.ID && o.same(m) }) {
			n++
		}
	}
	return n
}

// usable reports whether a majority of set m's stores are among the markers.
func (m marker) usable(markers []marker) bool { return m.voters(markers) >= majority(m.Members) }

// splitFrom reports whether the store with this marker has continued without the stores of a set. That
// happens if operators remove opposite stores during a partition.
func (m marker) splitFrom(set marker) bool {
	return m.Arbiter == set.Arbiter && m.has(m.Self) && shared(m.Members, set.Members) == 0
}

func majority(members []member) int { return len(members)/2 + 1 }

// shared returns the number of stores that are in both sets.
func shared(a, b []member) (n int) {
	for _, m := range a {
		if (marker{Members: b}).has(m.ID) {
			n++
		}
	}
	return n
}

// overlap reports whether every majority of a has a store in common with every majority of b.
func overlap(a, b []member) bool { return majority(a)+majority(b) > len(a)+len(b)-shared(a, b) }
