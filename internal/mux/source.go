package mux

import (
	"net"
	"net/netip"
)

// A source is known once one of its connections has authenticated. That protects clients that cannot present
// a reconnect ticket, such as curl, from floods with many addresses.
const (
	maxKnownSources = 1 << 16
	knownConns      = 16 // of each known source are evicted after those of strangers
)

// sourceOf returns the host of addr. For IPv6 it returns the /64 network, which one host often owns.
func sourceOf(addr net.Addr) string {
	host, _, _ := net.SplitHostPort(addr.String())
	if ip, err := netip.ParseAddr(host); err == nil && ip.Is6() {
		return netip.PrefixFrom(ip, 64).Masked().String()
	}
	return host
}

// rememberSource makes source known. The caller must hold mu.
func (g *Gate) rememberSource(source string) {
	for other := range g.sources {
		if len(g.sources) < maxKnownSources {
			break
		}
		delete(g.sources, other)
	}
	g.sources[source] = struct{}{}
}

// place returns where c waits until it has shown credentials. All strangers together get the turns of one
// known source.
func (c *gatedConn) place(backlog string) place {
	switch {
	case c.ticket.group != "":
		return place{c.ticket.group, c.ticket.client, backlog}
	case c.known:
		return place{source: c.source, backlog: backlog}
	}
	return place{source: "strangers", backlog: c.source + " " + backlog}
}
