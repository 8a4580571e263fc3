package admission_test

import (
	"bytes"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/testing/bubble"
)

// stubConn always has a byte to read.
type stubConn struct {
	net.Conn
	remote net.Addr
	closed bool
}

func (c *stubConn) Read([]byte) (int, error) { return 1, nil }
func (c *stubConn) Close() error             { c.closed = true; return nil }
func (c *stubConn) LocalAddr() net.Addr      { return &net.TCPAddr{} }
func (c *stubConn) RemoteAddr() net.Addr     { return c.remote }

type stubListener struct {
	net.Listener
	next net.Conn
}

func (l *stubListener) Accept() (net.Conn, error) { return l.next, nil }

func TestGateEvictsFloodsButNotSlowHandshakes(t *testing.T) {
	const limit, clients, flood, office = 8192, 2000, 20_000, "10.0.0.1"
	for _, c := range []struct {
		name   string
		source func(i int) string
		speaks bool
	}{
		{"silent, from the clients' address", func(int) string { return office }, false},
		{"silent, from many addresses", func(i int) string { return fmt.Sprintf("10.1.%d.%d", i>>8, i&255) }, false},
		{"half-finished, from two addresses", func(i int) string { return fmt.Sprint("10.1.0.", i%2) }, true},
		{"half-finished, from an IPv6 network", func(i int) string { return fmt.Sprintf("2001:db8::%x", i) }, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				var log bytes.Buffer
				gate, stub := admission.NewGate(limit, nil, slog.New(slog.NewTextHandler(&log, nil))), new(stubListener)
				var all []*stubConn
				connect := func(source string, speaks bool) net.Conn {
					time.Sleep(200 * time.Microsecond)
					remote := netip.AddrPortFrom(netip.MustParseAddr(source), uint16(len(all)))
					stub.next = &stubConn{remote: net.TCPAddrFromAddrPort(remote)}
					all = append(all, stub.next.(*stubConn))
					conn, _ := gate.Listener(stub).Accept()
					if speaks {
						conn.Read(nil)
					}
					return conn
				}
				admission.Authenticated(connect(c.source(0), false).LocalAddr(), nil)
				for range clients {
					connect(office, true)
				}
				for i := range flood {
					connect(c.source(i), c.speaks)
				}
				connect(c.source(0), true).Close()

				open := 0
				for i, conn := range all {
					if !conn.closed {
						open++
					} else if i <= clients {
						t.Fatalf("connection %d was evicted, want only the flood", i)
					}
				}
				pending, evicted := gate.Stats()
				if pending > limit || pending != open-1 || int(evicted) != len(all)-open-1 {
					t.Errorf("got %d pending and %d evicted, with %d of %d open", pending, evicted, open, len(all))
				}
				if lines := strings.Count(log.String(), "too many unauthenticated connections"); lines != 1 {
					t.Errorf("got %d log lines, want 1", lines)
				}
			})
		})
	}
}

// pipeGate connects pipes, which all have one address, to a Gate.
func pipeGate(t *testing.T, limit int) (_ *admission.Gate, connect func() (client, server net.Conn)) {
	gate := admission.NewGate(limit, nil, slog.New(slog.DiscardHandler))
	return gate, func() (client, server net.Conn) {
		client, server = net.Pipe()
		t.Cleanup(func() { client.Close() })
		server, _ = gate.Listener(&stubListener{next: server}).Accept()
		return client, server
	}
}

func TestGateEvictsPartialHellosBeforeHandshakesFromTheSameAddress(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		_, connect := pipeGate(t, 64)
		client, server := connect()
		go io.Copy(server, server) // it answers, and then waits for the client
		client.Write([]byte{1})
		client.Read(make([]byte, 1))
		for range 200 {
			attacker, server := connect()
			go io.Copy(io.Discard, server)
			attacker.Write([]byte{1})
			time.Sleep(10 * time.Millisecond)
		}
		if _, err := client.Write([]byte{1}); err != nil {
			t.Errorf("the slow handshake was evicted: %v", err)
		}
	})
}

func TestConnectionsBeyondAQuotaStayEvictable(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		gate, connect := pipeGate(t, 16)
		gate.Total = 8
		quota := &quotas.Quota{Percent: 25}
		var conns []net.Conn
		for range 5 {
			_, conn := connect()
			admission.Authenticated(conn.LocalAddr(), quota)
			conns = append(conns, conn)
		}
		conns[0].Close()
		conns[0].Close()
		for _, conn := range conns {
			admission.Authenticated(conn.LocalAddr(), quota) // the next request takes the free place
		}
		if pending, _ := gate.Stats(); pending != 2 {
			t.Errorf("got %d pending connections of 4, want the 2 beyond the quota", pending)
		}
	})
}
