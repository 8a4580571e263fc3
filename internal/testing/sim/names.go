package sim

import "slices"

// A run has a few nodes, clients and lease names, so that they collide often. The simulator refers
// to each by its index and keeps its state in arrays: iterating over a map would make runs
// irreproducible. The production code uses strings, and this file converts between the two.

const (
	maxNodes   = 4
	maxClients = 4

	// probeClient is left out of random schedules. It tests whether the cluster has recovered.
	probeClient = maxClients - 1
)

// numOrdinaryNames is how many lease names, at the start of leaseNames, have no special role.
const numOrdinaryNames = 3

// Indexes of the other names in leaseNames.
const (
	probe     = numOrdinaryNames + iota // acquired only by probeClient
	domain                              // held by the node that serves the delegated name
	delegated                           // a name in the domain; see delegate
	numNames
)

var (
	leaseNames = [numNames]string{"x", "y", "z", "probe", "@d", "@d/x"}
	nodeNames  = [maxNodes]string{"n0", "n1", "n2", "n3"}
)

// nameIndex returns the index of a lease name. It panics if there is no such name.
func nameIndex(name string) int {
	i := slices.Index(leaseNames[:], name)
	if i < 0 {
		panic("sim: no such lease: " + name)
	}
	return i
}

// nodeIndex returns the index of a node's name, which must be in nodeNames.
func nodeIndex(name string) int { return slices.Index(nodeNames[:], name) }

// nodeSet is a set of nodes, with one bit for each index.
type nodeSet uint32

func (set *nodeSet) add(id int) { *set |= 1 << id }

func (set *nodeSet) contains(id int) bool { return *set&(1<<id) != 0 }

// names returns the names of the nodes in order. The caller must not modify the slice.
func (set *nodeSet) names() []string { return nodeSetNames[*set] }

// nodeSetNames holds the names of every possible set, because each step of a node needs several
// such lists, and allocating them would slow a run down.
var nodeSetNames = func() [1 << maxNodes][]string {
	var all [1 << maxNodes][]string
	for set := range nodeSet(len(all)) {
		var names []string
		for id, name := range nodeNames {
			if set.contains(id) {
				names = append(names, name)
			}
		}
		all[set] = slices.Clip(names) // so that an append copies the shared slice
	}
	return all
}()
