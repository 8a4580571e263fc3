package main

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/coordd/coordd/transport"
)

// siteDelay is half of the round trip between the sites.
const siteDelay = 10 * time.Millisecond

// proxy returns an address that forwards to addr. It delays both directions of a connection unless
// local reports that it comes from addr's own site.
func (b *testbed) proxy(addr string, local func(net.Conn) bool) (string, error) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}
	b.onClose(func() { l.Close() }) // the connections end with the server
	relay := func(in net.Conn) {
		defer in.Close()
		delay := siteDelay
		if local(in) {
			delay = 0
		}
		if out, err := net.Dial("tcp", addr); err == nil {
			go forward(in, out, delay)
			forward(out, in, delay)
		}
	}
	go func() {
		for {
			in, err := l.Accept()
			if err != nil {
				return
			}
			go relay(in)
		}
	}()
	return l.Addr().String(), nil
}

// forward copies src to dst and then closes dst. It keeps reading while earlier data waits, so the
// delay does not add up over pipelined messages.
func forward(dst io.WriteCloser, src io.Reader, delay time.Duration) {
	type chunk struct {
		data []byte
		due  time.Time
	}
	queue := make(chan chunk, 1024)
	go func() {
		defer close(queue)
		for buf := make([]byte, 64<<10); ; {
			n, err := src.Read(buf)
			if err != nil {
				return
			}
			queue <- chunk{bytes.Clone(buf[:n]), time.Now().Add(delay)}
		}
	}()
	for c := range queue {
		time.Sleep(time.Until(c.due))
		_, _ = dst.Write(c.data) // if dst has failed, the opposite direction closes src
	}
	dst.Close()
}

// dialedBy reports whether process pid owns the other end of an accepted loopback connection.
// Members advertise one address to all others, so only the socket's owner reveals its site.
func dialedBy(conn net.Conn, pid int) bool {
	port := func(a net.Addr) string { return fmt.Sprintf(":%04X", a.(*net.TCPAddr).Port) }
	from, to := port(conn.RemoteAddr()), port(conn.LocalAddr())
	sockets := map[string]bool{}
	files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
	for _, file := range files {
		link, _ := os.Readlink(file)
		sockets[link] = true
	}
	table, _ := os.ReadFile("/proc/net/tcp")
	for line := range strings.Lines(string(table)) {
		f := strings.Fields(line) // slot, local address, remote address, six others, inode
		if len(f) > 9 && strings.HasSuffix(f[1], from) && strings.HasSuffix(f[2], to) && sockets["socket:["+f[9]+"]"] {
			return true
		}
	}
	return false
}

// siteNetwork lets a client reach the members at its own site without a proxy.
type siteNetwork struct {
	transport.Network
	direct map[string]string // listen addresses by advertised address
}

func (n siteNetwork) Dial(ctx context.Context, addr string) (net.Conn, error) {
	return n.Network.Dial(ctx, cmp.Or(n.direct[addr], addr))
}
