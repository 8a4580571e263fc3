package e2e

import (
	order "encoding/binary"
	"fmt"
	"maps"
	"math"
	"net"
	"os"

	"golang.org/x/sys/unix"
)

// source returns the node whose process owns the other end of conn. It fails if that end is closed.
func (n *network) source(conn net.Conn) (string, error) {
	inode, err := socketOf(conn.RemoteAddr().(*net.TCPAddr), conn.LocalAddr().(*net.TCPAddr))
	if err != nil {
		return "", err
	}
	n.mu.Lock()
	processes := maps.Clone(n.processes)
	n.mu.Unlock()
	for node, pid := range processes {
		if ownsSocket(pid, inode) {
			return node, nil
		}
	}
	return anyClient, nil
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
	req := make([]byte, header+request)
	order.NativeEndian.PutUint32(req, uint32(len(req)))
	order.NativeEndian.PutUint16(req[4:], byFamily)
	order.NativeEndian.PutUint16(req[6:], unix.NLM_F_REQUEST)
	req[16], req[17] = unix.AF_INET, unix.IPPROTO_TCP
	order.BigEndian.PutUint16(req[24:], uint16(local.Port))
	order.BigEndian.PutUint16(req[26:], uint16(remote.Port))
	copy(req[28:], local.IP.To4())
	copy(req[44:], remote.IP.To4())
	order.NativeEndian.PutUint64(req[64:], math.MaxUint64) // any cookie
	if err := unix.Sendto(kernel, req, 0, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}); err != nil {
		return 0, err
	}
	resp := make([]byte, 4096)
	count, _, err := unix.Recvfrom(kernel, resp, 0)
	if err != nil {
		return 0, err
	}
	if count >= inodeAt+4 && order.NativeEndian.Uint16(resp[4:]) == byFamily {
		inode = order.NativeEndian.Uint32(resp[inodeAt:])
	}
	if inode == 0 {
		return 0, fmt.Errorf("no socket has local address %v", local)
	}
	return inode, nil
}

func ownsSocket(pid int, inode uint32) bool {
	dir, err := os.Open(fmt.Sprintf("/proc/%d/fd", pid))
	if err != nil {
		return false // the process has exited
	}
	defer dir.Close()
	files, _ := dir.Readdirnames(-1)
	socket := fmt.Sprintf("socket:[%d]", inode)
	for _, file := range files {
		if to, err := os.Readlink(dir.Name() + "/" + file); err == nil && to == socket {
			return true
		}
	}
	return false
}
