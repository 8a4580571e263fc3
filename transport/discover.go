package transport

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/connectivity"

	"github.com/coordd/coordd/leases"
)

const (
	// maxMembers limits the discovered addresses.
	maxMembers = 16
	// discoveryDelay is enough for most clients to get a session through their balancer.
	discoveryDelay = 5 * time.Second
)

// twinSuffix makes a second name for a load balancer's address. Each of these twins has its own link, so that
// one can be the standby of a session at the other.
const twinSuffix = "#2"

// twin returns the other name of addr.
func twin(addr string) string {
	if other, ok := strings.CutSuffix(addr, twinSuffix); ok {
		return other
	}
	return addr + twinSuffix
}

func dialAddr(addr string) string { return strings.TrimSuffix(addr, twinSuffix) }

func (c *Conn) isConfigured(addr string) bool { return slices.Contains(c.cfg.Addrs, dialAddr(addr)) }

// learnMembers replaces the discovered addresses with a list from the pinned cluster.
func (c *Conn) learnMembers(addrs []string) {
	addrs = slices.DeleteFunc(addrs, func(a string) bool { return a == "" })
	if len(addrs) == 0 || c.cfg.Direct {
		return
	}

	var dropped []*link
	c.mu.Lock()
	c.members = slices.Clone(addrs[:min(len(addrs), maxMembers)])
	for addr, l := range c.links {
		if l.refs == 0 && !c.knows(addr) {
			delete(c.links, addr)
			dropped = append(dropped, l)
		}
	}

	c.mu.Unlock()
	for _, l := range dropped {
		l.close()
	}
}

// learnBackend records which member a connection to addr has reached.
func (c *Conn) learnBackend(addr, member string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isConfigured(addr) {
		c.reconnect.backends[addr] = member
	}
}

// knows reports whether addr is configured or discovered. The caller must hold mu.
func (c *Conn) knows(addr string) bool {
	return c.isConfigured(addr) || slices.Contains(c.members, addr)
}

// leadsToMember reports whether addr is known to lead to the pinned cluster. The caller must hold mu.
func (c *Conn) leadsToMember(addr string) bool {
	return slices.Contains(c.members, addr) || slices.Contains(c.members, c.reconnect.backends[addr])
}

// isAdvertised reports whether a client has addr only from a member. In the client's network, such
// an address may be unreachable or belong to another cluster.
func (c *Conn) isAdvertised(addr string) bool {
	return addr != "" && !c.cfg.Direct && !c.isConfigured(addr)
}

// verifyUnknown checks the cluster before a call is sent to an advertised address, or to any address until the
// pinned cluster has responded. Another cluster could give the call a domain, or end the search with its own limits.
func (c *Conn) verifyUnknown(ctx context.Context, l *link) error {
	advertised := c.isAdvertised(l.addr)
	if !advertised && c.reached.Load() || c.pinnedCluster() == nil {
		return nil
	}
	if err := c.verifyCluster(ctx, l); advertised || errors.Is(err, leases.ErrWrongCluster) {
		return err
	}
	return nil // a member without a cluster can still explain why, and the call's response is verified too
}

// discovered returns the standby if it is a twin, and the members' addresses that are not configured. Behind a
// balancer those rarely respond, but take half of each try, and as much CPU as a handshake. If there are many
// clients, they are therefore dialed later and less often.
func (c *Conn) discovered(domain string) []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	o := c.reconnect.outages[domain]
	crowded := c.reconnect.estimate > 0 && o.link != nil && c.dependsOnBalancer(o.link.addr)
	early := crowded && time.Since(o.began) < discoveryDelay &&
		(c.reconnect.timedOut(o) || c.connected(o.link.addr))
	var addrs []string
	if addr := c.reconnect.twin; c.standbyReady(addr) {
		addrs = append(addrs, addr)
	}
	return append(addrs, slices.DeleteFunc(slices.Clone(c.members), func(a string) bool {
		l := c.links[a]
		dialing := l != nil && l.silence() >= directTimeout && l.cc.GetState() == connectivity.Connecting
		return slices.Contains(c.cfg.Addrs, a) || crowded && dialing || early && !c.connected(a)
	})...)
}

// mayBalance reports whether to dial addr again in order to reach another member. After a crash or
// restart, a delay is more likely due to the other clients' handshakes. The caller must hold mu.
func (c *Conn) mayBalance(addr string) bool {
	return c.isBalancer(addr) && time.Since(c.reconnect.redialed) > maxQueueTime
}

// isBalancer reports whether a new connection to addr may reach another member. Until the members
// are known, it assumes so only for a sole address. The caller must hold mu.
func (c *Conn) isBalancer(addr string) bool {
	return !c.cfg.Direct && c.isConfigured(addr) && !slices.Contains(c.members, dialAddr(addr)) &&
		(len(c.members) > 0 || len(c.cfg.Addrs) == 1)
}

// rebalance dials a replacement for l if it may lead through a load balancer, and reports whether
// that has connected. l stays in use until then, because the balancer may pick a lost member. lag is how late
// the caller's latest timer was.
func (c *Conn) rebalance(l *link, lag time.Duration) (ready bool) {
	c.mu.Lock()
	old := l.replacement.Load()
	ready = old != nil && old.ready()
	limit := directTimeout
	if old != nil && c.cfg.TLS != nil && old.conn.Load() != nil {
		limit = redialAfter // its handshake has reached a member
	}

	// On a busy machine, a dial is slow without any fault, and starting it again would keep the machine busy.
	slack := min(dialSteps*lag, c.reconnect.estimate, maxHandshakeWait)
	limit += slack
	if current := c.links[l.addr] == l; !current || ready || time.Since(l.created) < slack ||
		!c.mayBalance(l.addr) || l.queued() ||
		old != nil && (time.Since(old.created) < limit || old.queued()) {
		c.mu.Unlock()
		return current && ready
	}

	next, err := c.newLink(l.addr)
	if err == nil {
		next.cc.Connect()
	}

	l.replacement.Store(next)
	c.mu.Unlock()
	if old != nil {
		old.close()
	}
	return false
}
