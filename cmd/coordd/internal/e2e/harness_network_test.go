package e2e

import (
	"context"
	"net"
	"sync"
	"testing"
)

// network proxies the TCP connections between nodes, and from nodes to the arbiter, so that a test
// can partition them without privileges. A partition silently holds data back. The data arrives
// after healing, even if its sender has exited.
type network struct {
	t   *testing.T
	ctx context.Context // ends with the test

	mu        sync.Mutex // guards the fields below
	processes map[string]int
	cut       map[link]bool
	changed   chan struct{} // closed and replaced when cut changes

	running sync.WaitGroup
}

// link is a pair of endpoints, sorted by name.
type link struct{ one, other string }

func linkOf(a, b string) link { return link{min(a, b), max(a, b)} }

// anyClient is the endpoint of all processes that setPID has not named.
const anyClient = ""

func newNetwork(t *testing.T) *network {
	t.Helper()
	ctx, stop := context.WithCancel(context.Background())
	n := &network{t: t, ctx: ctx, processes: map[string]int{}, cut: map[link]bool{}, changed: make(chan struct{})}
	t.Cleanup(func() {
		stop()
		n.running.Wait()
	})
	return n
}

func (n *network) setPID(node string, pid int) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.processes[node] = pid
}

// partition cuts all links between the two groups.
func (n *network) partition(group []string, from ...string) { n.set(true, group, from) }

// join undoes partition.
func (n *network) join(group []string, with ...string) { n.set(false, group, with) }

func (n *network) set(cut bool, group, other []string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, a := range group {
		for _, b := range other {
			if n.cut[linkOf(a, b)] = cut; !cut {
				delete(n.cut, linkOf(a, b))
			}
		}
	}
	close(n.changed)
	n.changed = make(chan struct{})
}

// heal removes all partitions.
func (n *network) heal() {
	n.mu.Lock()
	defer n.mu.Unlock()
	clear(n.cut)
	close(n.changed)
	n.changed = make(chan struct{})
}

// waitOpen blocks while the link is cut. It returns false when the test ends.
func (n *network) waitOpen(w link) bool {
	for n.ctx.Err() == nil {
		n.mu.Lock()
		cut, changed := n.cut[w], n.changed
		n.mu.Unlock()
		if !cut {
			return true
		}
		select {
		case <-changed:
		case <-n.ctx.Done():
		}
	}
	return false
}

// proxy returns an address that forwards to endpoint end at addr. source identifies the endpoint
// that opened a connection.
func (n *network) proxy(end, addr string, source func(net.Conn) (string, error)) string {
	n.t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		n.t.Fatal(err)
	}
	context.AfterFunc(n.ctx, func() { l.Close() })
	n.running.Go(func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			n.running.Go(func() {
				if from, err := source(conn); err != nil {
					conn.Close() // the sender has exited
				} else {
					n.forward(conn, addr, linkOf(from, end))
				}
			})
		}
	})
	return l.Addr().String()
}

// arbiterProxy returns one node's private address for the arbiter.
func (n *network) arbiterProxy(node, addr string) string {
	return n.proxy(theArbiter, addr, func(net.Conn) (string, error) { return node, nil })
}

const theArbiter = "arbiter"

// nodeProxy returns a node's public address.
func (n *network) nodeProxy(node, addr string) string { return n.proxy(node, addr, n.source) }

func (n *network) forward(from net.Conn, addr string, w link) {
	defer from.Close()
	if !n.waitOpen(w) {
		return
	}
	to, err := net.Dial("tcp", addr)
	if err != nil {
		_ = from.(*net.TCPConn).SetLinger(0) // reset, as the dead target would
		return
	}
	defer to.Close()
	defer context.AfterFunc(n.ctx, func() { from.Close(); to.Close() })()
	var both sync.WaitGroup
	both.Go(func() { n.pump(to.(*net.TCPConn), from, w) })
	both.Go(func() { n.pump(from.(*net.TCPConn), to, w) })
	both.Wait()
}

// pump copies data and then forwards the EOF.
func (n *network) pump(to *net.TCPConn, from net.Conn, w link) {
	buffer := make([]byte, 32<<10)
	for {
		count, err := from.Read(buffer)
		if !n.waitOpen(w) {
			return
		}
		if _, failed := to.Write(buffer[:count]); err != nil || failed != nil {
			_ = to.CloseWrite()
			return
		}
	}
}
