package node

import (
	"cmp"
	"slices"

	"github.com/coordd/coordd/internal/mux"
	"github.com/coordd/coordd/node/internal/directory"
)

const (
	// Below minCPUs, a takeover uses much of a TTL even without clients, so the capacity falls faster than the CPU.
	minCPUs    = 0.25
	minClients = 20
)

// overridesCPUs reports whether MaxClients replaces the node's estimates.
func (c *Config) overridesCPUs() bool { return c.CPUs == 0 || c.MaxClients > int(c.CPUs*ClientsPerCPU) }

// clientCapacity returns how many clients a node can serve if it gets the given CPUs, or 0 if it does not know.
func (c *Config) clientCapacity(cpus float64) int {
	if c.overridesCPUs() {
		return c.MaxClients
	}
	capacity := cpus * ClientsPerCPU
	if c.CPUs < minCPUs {
		capacity = min(capacity, max(c.CPUs*ClientsPerCPU*c.CPUs/minCPUs, minClients))
	}
	return int(capacity)
}

// clusterCapacity returns the capacity for a node that gets the given CPUs, and has here of the clients.
func clusterCapacity(cfg *Config, cpus float64, here int, peers []directory.Peer) (c mux.Capacity) {
	nominal, capacity := cfg.clientCapacity(cfg.CPUs), cfg.clientCapacity(cpus)
	all, short := []int{capacity}, cpus < cfg.CPUs
	for _, p := range peers {
		short = short || p.ShortOfCPU
		c.Elsewhere, c.RulesElsewhere = c.Elsewhere+p.Clients, append(c.RulesElsewhere, p.RuleClients)
		all = append(all, cmp.Or(p.ClientCapacity, nominal))
	}
	// Any site may have to take all clients. But one slow follower must not block every job.
	if slices.Sort(all); len(all) > 1 && !cfg.overridesCPUs() {
		c.Shared = min(all[1], cmp.Or(cfg.MaxClients, all[1]))
		if here < capacity {
			capacity = all[1]
		}
	}
	limit := cmp.Or(cfg.MaxClients, nominal)
	c.Limit, c.Lowered = min(limit, capacity), short && capacity < limit
	return c
}
