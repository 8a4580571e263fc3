package admission

import (
	"cmp"
	"slices"
)

// MemberSize has the fields of node.Config that decide how many clients a member admits.
type MemberSize struct {
	CPUs       float64
	MaxClients int
}

// PeerLoad is what another member has reported about its clients.
type PeerLoad struct {
	Clients        int
	RuleClients    RuleClients
	ClientCapacity int // 0 if it has no estimate
	ShortOfCPU     bool
}

// overridesCPUs reports whether MaxClients replaces the member's estimates.
func (c MemberSize) overridesCPUs() bool {
	return c.CPUs == 0 || c.MaxClients > int(c.CPUs*ClientsPerCPU)
}

// ClientCapacity returns how many clients a member can serve if it gets the given CPUs, or 0 if it does not know.
func (c MemberSize) ClientCapacity(cpus float64) int {
	if c.overridesCPUs() {
		return c.MaxClients
	}
	capacity := cpus * ClientsPerCPU
	if c.CPUs < smallCPUs {
		capacity = min(capacity, max(c.CPUs*ClientsPerCPU*c.CPUs/smallCPUs, minClients))
	}
	return int(capacity)
}

// ClusterCapacity returns the capacity for a member that gets the given CPUs, and has here of the clients.
func ClusterCapacity(size MemberSize, cpus float64, here int, peers []PeerLoad) (c Capacity) {
	nominal := size.ClientCapacity(size.CPUs)
	capacity := size.ClientCapacity(cpus)
	all := []int{capacity}
	short := cpus < size.CPUs
	for _, p := range peers {
		short = short || p.ShortOfCPU
		c.Elsewhere, c.RulesElsewhere = c.Elsewhere+p.Clients, append(c.RulesElsewhere, p.RuleClients)
		all = append(all, cmp.Or(p.ClientCapacity, nominal))
	}

	// Any site may have to take all clients. But one slow follower must not block every job.
	slices.Sort(all)
	if len(all) > 1 && !size.overridesCPUs() {
		c.Shared = min(all[1], cmp.Or(size.MaxClients, all[1]))
		if here < capacity {
			capacity = all[1]
		}
	}

	limit := cmp.Or(size.MaxClients, nominal)
	c.Limit = min(limit, capacity)
	c.Lowered = short && capacity < limit
	return c
}
