package transport

import (
	"slices"
	"time"
)

// A client may be configured with only some of a cluster's addresses, and must keep its leases when
// those members fail. So it learns the addresses that all members advertise, from each new session
// and each check of the cluster ID. A search tries them after the configured ones.
//
// These addresses are less dependable. They are valid in the members' network, and in the client's
// they may be unreachable or belong to another cluster.
//
// A link is the gRPC connection to one address. A domain is a group of names that one member grants,
// and has its own session. The empty domain stands for all other names.

const (
	// maxMembers limits the discovered addresses.
	maxMembers = 16
	// discoveryDelay is enough for most clients to get a session through their balancer.
	discoveryDelay = 5 * time.Second
)

// learnMembers replaces the discovered addresses with a list from the pinned cluster, which is the
// only one that c uses, and closes the unused links to former members. It may modify addrs.
func (c *Conn) learnMembers(addrs []string) {
	addrs = without(addrs, "")
	if len(addrs) == 0 || c.cfg.Direct {
		return
	}

	var dropped []*link
	c.mu.Lock()
	c.members = slices.Clone(addrs[:min(len(addrs), maxMembers)])
	for key, l := range c.links {
		if l.refs == 0 && !c.knows(key) {
			delete(c.links, key)
			dropped = append(dropped, l)
		}
	}
	c.mu.Unlock()

	for _, l := range dropped {
		l.close()
	}
}

// learnBackend records the advertised address of the member that a connection to addr has reached.
// The two differ if addr is a load balancer or another name for the member.
func (c *Conn) learnBackend(addr, member string) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.isConfigured(addr) {
		c.reconnect.backends[addr] = member
	}
}

// isConfigured reports whether addr is in DialConfig.Addrs, or is the twin name of such an address.
func (c *Conn) isConfigured(addr string) bool { return slices.Contains(c.cfg.Addrs, dialAddr(addr)) }

// isAdvertised reports whether a client has addr only from a member. It is false for a member's own
// Conn, which is in the members' network.
func (c *Conn) isAdvertised(addr string) bool {
	return addr != "" && !c.cfg.Direct && !c.isConfigured(addr)
}

// knows reports whether addr is configured or discovered. The caller must hold mu.
func (c *Conn) knows(addr string) bool {
	return c.isConfigured(addr) || slices.Contains(c.members, addr)
}

// leadsToMember reports whether addr is known to lead to the pinned cluster. The caller must hold mu.
func (c *Conn) leadsToMember(addr string) bool {
	return slices.Contains(c.members, addr) || slices.Contains(c.members, c.reconnect.backends[addr])
}

// discovered returns the addresses that a search for domain tries after the configured ones. Those
// are the second connection to the client's load balancer (see twin), if that is ready, and the
// members' addresses that are not configured.
func (c *Conn) discovered(domain string) []string {
	c.mu.Lock()
	defer c.mu.Unlock()

	// Behind a balancer, the members' addresses rarely respond. Yet they take half of each attempt's
	// time, and as much CPU as a handshake. If many clients have lost their sessions there, they
	// therefore give the balancer discoveryDelay first, and skip dials that are already overdue.
	r := &c.reconnect
	o := r.outages[domain]
	crowded := r.manyClients() && o.link != nil && c.dependsOnBalancer(o.link.addr)

	// Within that time, the balancer comes first if it is connected again, or if the session timed
	// out. The outage o is the time since the domain's session ended, and o.link is the link that it
	// used.
	balancerFirst := false
	if crowded && time.Since(o.began) < discoveryDelay {
		balancerFirst = r.timedOut(o) || c.connected(o.link.addr)
	}

	var addrs []string
	if c.standbyReady(r.twin) {
		addrs = append(addrs, r.twin)
	}

	for _, addr := range c.members {
		switch {
		case slices.Contains(c.cfg.Addrs, addr): // the search has it already
		case crowded && c.dialIsOverdue(addr): // probably unreachable from here
		case balancerFirst && !c.connected(addr): // it would need a dial
		default:
			addrs = append(addrs, addr)
		}
	}
	return addrs
}

// dialIsOverdue reports whether a dial to addr is still unanswered after directTimeout. The caller
// must hold mu.
func (c *Conn) dialIsOverdue(addr string) bool {
	l := c.links[addr]
	return l != nil && l.silence() >= directTimeout && l.connecting()
}
