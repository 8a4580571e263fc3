package node

import (
	"cmp"
	"slices"

	"github.com/coordd/coordd/node/internal/directory"
)

// clientCapacity returns for how many clients the node gets enough CPU, or 0 if it does not know.
func (e *env) clientCapacity() int { return int(e.cpus.Sustained() * ClientsPerCPU) }

// clientLimit returns the number of clients in the cluster at which a node refuses new ones, or 0 for no limit.
// The node has the given capacity, and here of the clients.
func clientLimit(cfg *Config, capacity, here int, peers []directory.Peer) int {
	nominal := int(cfg.CPUs * ClientsPerCPU)
	if nominal == 0 || cfg.MaxClients > nominal { // the operator overrides the estimates
		return cfg.MaxClients
	}
	all := []int{capacity}
	for _, p := range peers {
		all = append(all, cmp.Or(p.ClientCapacity, nominal))
	}
	// Any site may have to take all clients. But a single slow member limits only its own, or it would block every job.
	if slices.Sort(all); len(all) > 1 && here < capacity {
		capacity = all[1]
	}
	return min(cmp.Or(cfg.MaxClients, nominal), capacity)
}
