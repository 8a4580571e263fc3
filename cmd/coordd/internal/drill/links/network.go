// Package links provides TCP connections between named hosts, with links that a drill can cut.
// Either all hosts are in one process, or each process has one host and cuts its own end of a link.
package links

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"
)

// Network connects the hosts. It is safe for concurrent use.
//
// A cut link behaves like an unplugged cable. Writes are buffered and then block, no data arrives,
// dials hang, and neither end sees an error.
type Network struct {
	singleHost bool // accepted connections come from other processes

	mu         sync.Mutex // guards the fields below and the state of all hosts and connections
	hosts      map[string]*Host
	hostByAddr map[string]string // the host that last listened on each address
	cuts       map[pair]bool
	isolated   map[string]bool // hosts that are cut off from all others
	conns      map[*conn]struct{}
	changed    chan struct{} // closed and replaced to wake blocked calls

	sending sync.WaitGroup // flushes of healed links
}

// pair identifies an undirected link by its host names in sorted order.
type pair struct{ a, b string }

func between(a, b string) pair { return pair{min(a, b), max(a, b)} }

// New returns an empty network.
func New() *Network {
	return &Network{
		hosts: map[string]*Host{}, hostByAddr: map[string]string{}, cuts: map[pair]bool{}, isolated: map[string]bool{},
		conns: map[*conn]struct{}{}, changed: make(chan struct{}),
	}
}

// NewSingleHost returns a network for a process with one host. Remote hosts are named by their
// addresses. Cut affects only dialed connections, because the origin of an accepted connection is
// unknown. Isolate also affects accepted connections, unless they are exempt.
func NewSingleHost() *Network {
	n := New()
	n.singleHost = true
	return n
}

// Register records that a host in another process listens on address, replacing any earlier one.
func (n *Network) Register(host, address string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.hostByAddr[address] = host
}

// Exempt excludes the connection that host accepted from the remote address from all faults, so
// that a drill can still heal them. It reports whether the connection exists.
func (n *Network) Exempt(host, remote string) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	for c := range n.conns {
		if c.host.name == host && c.to == "" && c.RemoteAddr().String() == remote {
			c.exempt = true
			n.resume()
			return true
		}
	}
	return false
}

// Host returns the named host, creating it if necessary.
func (n *Network) Host(name string) *Host {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.hosts[name] == nil {
		n.hosts[name] = &Host{n: n, name: name, listeners: map[*listener]struct{}{}}
	}
	return n.hosts[name]
}

// Cut cuts every link between the two groups of hosts.
func (n *Network) Cut(one, other []string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.cut(one, other)
}

// Isolate cuts hosts off from all others, as if they hung, until Reconnect or Heal.
func (n *Network) Isolate(hosts ...string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.isolate(hosts)
}

// Reconnect undoes Isolate for the given hosts and delivers their buffered data.
func (n *Network) Reconnect(hosts ...string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, h := range hosts {
		delete(n.isolated, h)
	}
	n.resume()
}

// Heal undoes every Cut and Isolate and delivers the buffered data.
func (n *Network) Heal() {
	n.mu.Lock()
	defer n.mu.Unlock()
	clear(n.cuts)
	clear(n.isolated)
	n.resume()
}

// Replace is an atomic Heal, Isolate and Cut. No data crosses a link that stays cut.
func (n *Network) Replace(isolated, one, other []string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	clear(n.cuts)
	clear(n.isolated)
	n.isolate(isolated)
	n.cut(one, other)
	n.resume()
}

// Kill closes a host's listeners and resets its connections, as if its process was killed. The old
// *Host stays dead, and the next call to Host creates a new one.
func (n *Network) Kill(name string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	h := n.hosts[name]
	if h == nil {
		return
	}

	delete(n.hosts, name)
	h.dead = true
	for l := range h.listeners {
		_ = l.Listener.Close()
	}

	for c := range n.conns {
		if c.host == h {
			c.reset()
		}
	}

	n.notify()
}

// Close kills all hosts and waits for pending flushes.
func (n *Network) Close() {
	n.mu.Lock()
	names := slices.Collect(maps.Keys(n.hosts))
	n.mu.Unlock()
	n.Heal()
	for _, name := range names {
		n.Kill(name)
	}
	n.sending.Wait()
}

// The methods below, except await, require mu.

func (n *Network) cut(one, other []string) {
	for _, a := range one {
		for _, b := range other {
			n.cuts[between(a, b)] = true
		}
	}
}

func (n *Network) isolate(hosts []string) {
	for _, h := range hosts {
		n.isolated[h] = true
	}
}

// hostAt returns the name of the host at address, or "" if it is unknown.
func (n *Network) hostAt(address string) string {
	if host := n.hostByAddr[address]; host != "" || !n.singleHost {
		return host
	}
	return address
}

// blocked reports whether the link between two hosts is down. An isolated host still reaches
// itself.
func (n *Network) blocked(a, b string) bool {
	return n.cuts[between(a, b)] || a != b && (n.isolated[a] || n.isolated[b])
}

// resume flushes buffered data and completes deferred closes on all links that are up.
func (n *Network) resume() {
	for c := range n.conns {
		if !c.blocked() && (c.closed || len(c.unsent) > 0) {
			n.sending.Go(c.resume)
		}
	}
	n.notify()
}

func (n *Network) notify() {
	close(n.changed)
	n.changed = make(chan struct{})
}

// await blocks until ready returns true or an error, the deadline (if not zero) passes, or ctx
// ends. It calls ready and deadline with mu held on every wakeup, because the deadline can change.
func (n *Network) await(ctx context.Context, deadline func() time.Time, ready func() (bool, error)) error {
	for {
		n.mu.Lock()
		done, err := ready()
		at := deadline()
		changed := n.changed
		n.mu.Unlock()
		if done || err != nil {
			return err
		}
		if err := waitForChange(ctx, at, changed); err != nil {
			return err
		}
	}
}
