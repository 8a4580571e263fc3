// Package links is TCP between named hosts whose links can be cut, for drills. A host
// stands for a machine. Either all of them are in this process, or one is, and the others
// are known by their addresses: then each process cuts its own end of a link.
package links

import (
	"context"
	"sync"
	"time"
)

// Network is what connects the hosts. It is safe for concurrent use.
//
// A cut link is like a cable that is pulled: what is written waits, until there is no room
// for more and the writer waits too, nothing that was sent arrives, and whoever dials over
// it hears nothing until its context ends. The ends of connections are not told either.
type Network struct {
	alone bool // what its hosts accept comes from other processes

	mu      sync.Mutex // guards what follows, and all that hosts and connections hold
	hosts   map[string]*Host
	homes   map[string]string // the host that listens at an address, or did
	cuts    map[pair]bool
	silent  map[string]bool // hosts that are cut off from everybody
	conns   map[*conn]struct{}
	changed chan struct{} // closed, and replaced, whenever somebody who waits may go on

	sending sync.WaitGroup // of what has waited at links that were cut
}

// pair is two hosts in the order of their names: a link has no direction.
type pair struct{ a, b string }

func between(a, b string) pair { return pair{min(a, b), max(a, b)} }

// New returns a network without hosts, and with no link cut.
func New() *Network {
	return &Network{
		hosts: map[string]*Host{}, homes: map[string]string{}, cuts: map[pair]bool{}, silent: map[string]bool{},
		conns: map[*conn]struct{}{}, changed: make(chan struct{}),
	}
}

// NewSingleHost returns a network for a process with one host. The others are called by the
// addresses at which they are dialled. A cut link holds back what the host has dialled,
// since nobody can tell whose an accepted connection is: the other end cuts its own.
// Silence holds back the accepted ones too, but for those that are spared.
func NewSingleHost() *Network {
	n := New()
	n.alone = true
	return n
}

// Register says that a host of another process listens at an address. The same address again
// replaces the host.
func (n *Network) Register(host, address string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.homes[address] = host
}

// Exempt leaves the connection from a remote address that a host has accepted alone from
// now on, whatever is cut: so whoever cuts links can mend them. It reports whether there
// is one.
func (n *Network) Exempt(host, remote string) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	for c := range n.conns {
		if c.host.name == host && c.to == "" && c.RemoteAddr().String() == remote {
			c.spared = true
			n.mended()
			return true
		}
	}
	return false
}

// Host returns the host of that name, and makes it first if there is none.
func (n *Network) Host(name string) *Host {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.hosts[name] == nil {
		n.hosts[name] = &Host{n: n, name: name, listeners: map[*listener]struct{}{}}
	}
	return n.hosts[name]
}

// Cut cuts every link between a host of one group and one of the other.
func (n *Network) Cut(one, other []string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.cut(one, other)
}

// Isolate cuts hosts off from every other, until Heal: so it is for a machine that
// hangs, or a process that is stopped.
func (n *Network) Isolate(hosts ...string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.silence(hosts)
}

// Reconnect undoes Silence for some hosts. What waited goes on.
func (n *Network) Reconnect(hosts ...string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, h := range hosts {
		delete(n.silent, h)
	}
	n.mended()
}

// Heal undoes every Cut and Silence. What waited goes on.
func (n *Network) Heal() {
	n.mu.Lock()
	defer n.mu.Unlock()
	clear(n.cuts)
	clear(n.silent)
	n.mended()
}

// Replace undoes every Cut and Silence, but for what it cuts and silences itself: what
// was cut before and still is lets nothing through meanwhile.
func (n *Network) Replace(silent, one, other []string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	clear(n.cuts)
	clear(n.silent)
	n.silence(silent)
	n.cut(one, other)
	n.mended()
}

// Kill ends a host as a killed process ends: nobody listens there any more, and its
// connections are reset. The *Host is dead for good; Host returns the next life.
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
	n.tell()
}

// Close ends everything that is left of all hosts.
func (n *Network) Close() {
	n.mu.Lock()
	names := make([]string, 0, len(n.hosts))
	for name := range n.hosts {
		names = append(names, name)
	}
	n.mu.Unlock()
	n.Heal()
	for _, name := range names {
		n.Kill(name)
	}
	n.sending.Wait()
}

// The methods below are called with mu held.

func (n *Network) cut(one, other []string) {
	for _, a := range one {
		for _, b := range other {
			n.cuts[between(a, b)] = true
		}
	}
}

func (n *Network) silence(hosts []string) {
	for _, h := range hosts {
		n.silent[h] = true
	}
}

// home is the host that is dialled at an address; empty: it is not known.
func (n *Network) home(address string) string {
	if host := n.homes[address]; host != "" || !n.alone {
		return host
	}
	return address
}

// blocked reports whether nothing passes between two hosts. A host always reaches itself.
func (n *Network) blocked(a, b string) bool {
	return n.cuts[between(a, b)] || a != b && (n.silent[a] || n.silent[b])
}

// mended lets go what was written while its link was cut, and ends the connections that
// were closed meanwhile: only now does the other end hear of that.
func (n *Network) mended() {
	for c := range n.conns {
		if !c.blocked() && (c.closed || len(c.unsent) > 0) {
			n.sending.Go(c.mended)
		}
	}
	n.tell()
}

func (n *Network) tell() {
	close(n.changed)
	n.changed = make(chan struct{})
}

// await waits until ready returns true or an error, deadline (zero: never) or ctx
// ends. ready is called with mu held; so is deadline, since it may move meanwhile.
func (n *Network) await(ctx context.Context, deadline func() time.Time, ready func() (bool, error)) error {
	for {
		n.mu.Lock()
		done, err := ready()
		at, changed := deadline(), n.changed
		n.mu.Unlock()
		if done || err != nil {
			return err
		}
		if err := rest(ctx, at, changed); err != nil {
			return err
		}
	}
}
