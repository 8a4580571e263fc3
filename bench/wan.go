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

// link blocks until data that was sent at the given time arrives.
type link func(sent time.Time)

// delayBy returns a link with a fixed delay.
func delayBy(delay time.Duration) link {
	return func(sent time.Time) { time.Sleep(time.Until(sent.Add(delay))) }
}

// proxy returns an address that forwards to addr. route returns the link for both directions of a
// connection, or nil to close it.
func (b *testbed) proxy(addr string, route func(net.Conn) link) (string, error) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}

	b.onClose(func() { l.Close() }) // the connections end with the server
	relay := func(in net.Conn) {
		defer in.Close()

		deliver := route(in)
		if deliver == nil {
			return
		}

		if out, err := net.Dial("tcp", addr); err == nil {
			go forward(in, out, deliver)
			forward(out, in, deliver)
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
func forward(dst io.WriteCloser, src io.Reader, deliver link) {
	type chunk struct {
		data []byte
		sent time.Time
	}

	queue := make(chan chunk, 1024)
	go func() {
		defer close(queue)
		for buf := make([]byte, 64<<10); ; {
			n, err := src.Read(buf)
			if err != nil {
				return
			}
			queue <- chunk{bytes.Clone(buf[:n]), time.Now()}
		}
	}()

	for c := range queue {
		deliver(c.sent)
		_, _ = dst.Write(c.data) // if dst has failed, the opposite direction closes src
	}

	deliver(time.Time{}) // the end of a connection must not cross a cut either
	dst.Close()
}

// dialer returns the index of the process that owns the other end of an accepted loopback connection, or -1.
// Members advertise one address to all others, so only the socket's owner reveals its site.
func dialer(conn net.Conn, pids ...int) int {
	socket, ok := remoteSocket(conn)
	if !ok {
		return -1
	}

	for i, pid := range pids {
		files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
		for _, file := range files {
			if target, _ := os.Readlink(file); target == socket {
				return i
			}
		}
	}
	return -1
}

// remoteSocket returns the name that the other end of a loopback connection has in /proc/PID/fd.
func remoteSocket(conn net.Conn) (name string, ok bool) {
	port := func(a net.Addr) string { return fmt.Sprintf(":%04X", a.(*net.TCPAddr).Port) }
	from := port(conn.RemoteAddr())
	to := port(conn.LocalAddr())

	table, _ := os.ReadFile("/proc/net/tcp")
	for line := range strings.Lines(string(table)) {
		if !strings.Contains(line, from) { // a cut leaves thousands of closed connections in the table
			continue
		}

		f := strings.Fields(line) // slot, local address, remote address, six others, inode
		if len(f) > 9 && strings.HasSuffix(f[1], from) && strings.HasSuffix(f[2], to) {
			return "socket:[" + f[9] + "]", true
		}
	}
	return "", false
}

// siteNetwork lets a client reach the members at its own site without a proxy.
type siteNetwork struct {
	transport.Network
	direct map[string]string // listen addresses by advertised address
}

func (n siteNetwork) Dial(ctx context.Context, addr string) (net.Conn, error) {
	return n.Network.Dial(ctx, cmp.Or(n.direct[addr], addr))
}
