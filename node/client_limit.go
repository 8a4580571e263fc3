package node

import (
	"cmp"
	"slices"

	"github.com/coordd/coordd/node/internal/directory"
)

// clientCapacity returns for how many clients the node gets enough CPU, or 0 if it does not know.
func (e *env) clientCapacity() int { return int(e.cpus.Available() * ClientsPerCPU) }

// clientLimit returns the number of clients in the cluster at which a node refuses new ones, or 0 for no limit.
// The node has the given capacity, and here of the clients.
func clientLimit(cfg *Config, capacity, here int, peers []directory.Peer) (limit int, lowered bool) {
	nominal := int(cfg.CPUs * ClientsPerCPU)
	if nominal == 0 || cfg.MaxClients > nominal { // the operator overrides the estimates
		return cfg.MaxClients, false
	}
	all := []int{capacity}
	for _, p := range peers {
		all = append(all, cmp.Or(p.ClientCapacity, nominal))
	}
	// Any site may have to take all clients. But one slow follower must not block every job.
	if slices.Sort(all); len(all) > 1 && here < capacity {
		capacity = all[1]
	}
	limit = cmp.Or(cfg.MaxClients, nominal)
	return min(limit, capacity), capacity < limit
}
