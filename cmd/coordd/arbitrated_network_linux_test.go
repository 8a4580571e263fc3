package main

import (
	"context"
	order "encoding/binary"
	"fmt"
	"maps"
	"math"
	"net"
	"os"
	"sync"
	"testing"

	"golang.org/x/sys/unix"
)

// network proxies the TCP connections between nodes, and from nodes to the arbiter, so that a test
// can partition them without privileges. A partition silently holds data back. The data arrives
// after healing, even if its sender has exited.
type network struct {
	t   *testing.T
	ctx context.Context // ends with the test

	mu        sync.Mutex // guards the fields below
	processes map[string]int
	cut       map[way]bool
	changed   chan struct{} // closed and replaced when cut changes

	running sync.WaitGroup
}

// link is a pair of endpoints, sorted by name.
type way struct{ one, other string }

func wayOf(a, b string) way { return way{min(a, b), max(a, b)} }

// anyClient is the endpoint of all clients. It is never partitioned.
const anybody = ""

func newNetwork(t *testing.T) *network {
	t.Helper()
	ctx, stop := context.WithCancel(context.Background())
	n := &network{t: t, ctx: ctx, processes: map[string]int{}, cut: map[way]bool{}, changed: make(chan struct{})}
	t.Cleanup(func() {
		stop()
		n.running.Wait()
	})
	return n
}

func (n *network) lives(node string, pid int) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.processes[node] = pid
}

// partition cuts all links between the two groups.
func (n *network) part(group []string, from ...string) { n.set(true, group, from) }

// join undoes partition.
func (n *network) join(group []string, with ...string) { n.set(false, group, with) }

func (n *network) set(cut bool, group, other []string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, a := range group {
		for _, b := range other {
			if n.cut[wayOf(a, b)] = cut; !cut {
				delete(n.cut, wayOf(a, b))
			}
		}
	}
	close(n.changed)
	n.changed = make(chan struct{})
}

// heal removes all partitions.
func (n *network) mend() {
	n.mu.Lock()
	defer n.mu.Unlock()
	clear(n.cut)
	close(n.changed)
	n.changed = make(chan struct{})
}

// waitOpen blocks while the link is cut. It returns false when the test ends.
func (n *network) passes(w way) bool {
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
func (n *network) door(end, addr string, who func(net.Conn) (string, error)) string {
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
				if from, err := who(conn); err != nil {
					conn.Close() // the sender has exited
				} else {
					n.carry(conn, addr, wayOf(from, end))
				}
			})
		}
	})
	return l.Addr().String()
}

// arbiterProxy returns one node's private address for the arbiter.
func (n *network) arbiterDoor(node, addr string) string {
	return n.door(theArbiter, addr, func(net.Conn) (string, error) { return node, nil })
}

const theArbiter = "arbiter"

// nodeProxy returns a node's public address.
func (n *network) nodeDoor(node, addr string) string { return n.door(node, addr, n.who) }

func (n *network) carry(from net.Conn, addr string, w way) {
	defer from.Close()
	if !n.passes(w) {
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
func (n *network) pump(to *net.TCPConn, from net.Conn, w way) {
	buffer := make([]byte, 32<<10)
	for {
		count, err := from.Read(buffer)
		if !n.passes(w) {
			return
		}
		if _, failed := to.Write(buffer[:count]); err != nil || failed != nil {
			_ = to.CloseWrite()
			return
		}
	}
}

// source returns the node whose process owns the other end of conn. It fails if that end is closed.
func (n *network) who(conn net.Conn) (string, error) {
	inode, err := socketOf(conn.RemoteAddr().(*net.TCPAddr), conn.LocalAddr().(*net.TCPAddr))
	if err != nil {
		return "", err
	}
	n.mu.Lock()
	processes := maps.Clone(n.processes)
	n.mu.Unlock()
	for node, pid := range processes {
		if has(pid, inode) {
			return node, nil
		}
	}
	return anybody, nil
}

// socketOf returns the inode of a connection's socket, using sock_diag(7).
func socketOf(local, remote *net.TCPAddr) (inode uint32, err error) {
	const (
		header, request, inodeAt = 16, 56, 16 + 68 // bytes
		byFamily                 = 20              // SOCK_DIAG_BY_FAMILY
	)
	kernel, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, unix.NETLINK_INET_DIAG)
	if err != nil {
		return 0, err
	}
	defer unix.Close(kernel)
	ask := make([]byte, header+request)
	order.NativeEndian.PutUint32(ask, uint32(len(ask)))
	order.NativeEndian.PutUint16(ask[4:], byFamily)
	order.NativeEndian.PutUint16(ask[6:], unix.NLM_F_REQUEST)
	ask[16], ask[17] = unix.AF_INET, unix.IPPROTO_TCP
	order.BigEndian.PutUint16(ask[24:], uint16(local.Port))
	order.BigEndian.PutUint16(ask[26:], uint16(remote.Port))
	copy(ask[28:], local.IP.To4())
	copy(ask[44:], remote.IP.To4())
	order.NativeEndian.PutUint64(ask[64:], math.MaxUint64) // any cookie
	if err := unix.Sendto(kernel, ask, 0, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}); err != nil {
		return 0, err
	}
	answer := make([]byte, 4096)
	count, _, err := unix.Recvfrom(kernel, answer, 0)
	if err != nil {
		return 0, err
	}
	if count >= inodeAt+4 && order.NativeEndian.Uint16(answer[4:]) == byFamily {
		inode = order.NativeEndian.Uint32(answer[inodeAt:])
	}
	if inode == 0 {
		return 0, fmt.Errorf("no socket has local address %v", local)
	}
	return inode, nil
}

func has(pid int, inode uint32) bool {
	folder, err := os.Open(fmt.Sprintf("/proc/%d/fd", pid))
	if err != nil {
		return false // the process has exited
	}
	defer folder.Close()
	files, _ := folder.Readdirnames(-1)
	for _, file := range files {
		if to, err := os.Readlink(folder.Name() + "/" + file); err == nil && to == fmt.Sprintf("socket:[%d]", inode) {
			return true
		}
	}
	return false
}
