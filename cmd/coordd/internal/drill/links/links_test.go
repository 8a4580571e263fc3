package links

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/transport"
)

var _ transport.Network = (*Host)(nil)

// quietPeriod is how long a test waits to conclude that no data arrives on loopback.
const quietPeriod = 100 * time.Millisecond

const testTimeout = 5 * time.Second

// connect returns the dialing and the accepting end of a connection between two hosts.
func connect(t *testing.T, n *Network, from, to string) (net.Conn, net.Conn) {
	t.Helper()
	l, err := n.Host(to).Listen(t.Context(), "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	accepted := make(chan net.Conn, 1)
	go func() {
		if c, err := l.Accept(); err == nil {
			accepted <- c
		}
	}()
	dialed, err := n.Host(from).Dial(t.Context(), l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	return dialed, <-accepted
}

func network(t *testing.T) *Network {
	n := New()
	t.Cleanup(n.Close)
	return n
}

func write(t *testing.T, c net.Conn, s string) {
	t.Helper()
	if err := c.SetWriteDeadline(time.Now().Add(testTimeout)); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Write([]byte(s)); err != nil {
		t.Fatalf("write %q: %v", s, err)
	}
}

func expectRead(t *testing.T, c net.Conn, want string) {
	t.Helper()
	if err := c.SetReadDeadline(time.Now().Add(testTimeout)); err != nil {
		t.Fatal(err)
	}
	b := make([]byte, len(want))
	if _, err := io.ReadFull(c, b); err != nil || string(b) != want {
		t.Fatalf("got %q, %v, want %q", b, err, want)
	}
}

func expectNoData(t *testing.T, c net.Conn) {
	t.Helper()
	if err := c.SetReadDeadline(time.Now().Add(quietPeriod)); err != nil {
		t.Fatal(err)
	}
	if k, err := c.Read(make([]byte, 8)); k != 0 || !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatalf("got %d bytes and %v, want nothing before the deadline", k, err)
	}
}

func TestOpenLinkCarriesData(t *testing.T) {
	a, b := connect(t, network(t), "a", "b")
	write(t, a, "there")
	expectRead(t, b, "there")
	write(t, b, "back")
	expectRead(t, a, "back")
}

func TestCutHoldsBothWays(t *testing.T) {
	n := network(t)
	a, b := connect(t, n, "a", "b")
	n.Cut([]string{"x", "b"}, []string{"a"})
	write(t, b, "back")
	expectNoData(t, a)
	write(t, a, "the")
	write(t, a, "re")
	expectNoData(t, b)
	n.Heal()
	expectRead(t, a, "back")
	write(t, a, ", again")
	expectRead(t, b, "there, again")
}

// Buffered data arrives before EOF, without a further write to trigger the flush.
func TestHealFlushesBufferedData(t *testing.T) {
	n := network(t)
	a, b := connect(t, n, "a", "b")
	n.Cut([]string{"a"}, []string{"b"})
	write(t, a, "buffered")
	if err := a.Close(); err != nil {
		t.Fatal(err)
	}
	expectNoData(t, b)
	n.Heal()
	expectRead(t, b, "buffered")
	if k, err := b.Read(make([]byte, 1)); k != 0 || err != io.EOF {
		t.Errorf("got %d bytes and %v, want EOF", k, err)
	}
}

func TestWriteBlocksWhenBufferIsFull(t *testing.T) {
	n := network(t)
	a, b := connect(t, n, "a", "b")
	n.Cut([]string{"a"}, []string{"b"})
	text := strings.Repeat("0123456789abcdef", sendBuffer/16+1)
	if err := a.SetWriteDeadline(time.Now().Add(quietPeriod)); err != nil {
		t.Fatal(err)
	}
	k, err := a.Write([]byte(text))
	if k != sendBuffer || !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatalf("got %d bytes and %v, want %d and a timeout", k, err, sendBuffer)
	}
	if err := a.SetWriteDeadline(time.Time{}); err != nil {
		t.Fatal(err)
	}
	written := make(chan error, 1)
	go func() {
		_, err := a.Write([]byte(text[k:]))
		written <- err
	}()
	n.Heal()
	expectRead(t, b, text)
	if err := <-written; err != nil {
		t.Fatal(err)
	}
}

func TestCutBlocksPendingRead(t *testing.T) {
	n := network(t)
	a, b := connect(t, n, "a", "b")
	got := make(chan string, 1)
	go func() {
		buf := make([]byte, 8)
		k, _ := a.Read(buf)
		got <- string(buf[:k])
	}()
	n.Cut([]string{"a"}, []string{"b"})
	write(t, b, "late")
	select {
	case s := <-got:
		t.Fatalf("got %q over a cut link", s)
	case <-time.After(quietPeriod):
	}
	n.Heal()
	if s := <-got; s != "late" {
		t.Fatalf("got %q, want the buffered data", s)
	}
}

func TestCutLeavesOtherLinksOpen(t *testing.T) {
	n := network(t)
	a, b := connect(t, n, "a", "b")
	n.Cut([]string{"a"}, []string{"c"})
	write(t, a, "x")
	expectRead(t, b, "x")
}

func TestIsolateBlocksUntilReconnect(t *testing.T) {
	n := network(t)
	a, b := connect(t, n, "a", "b")
	n.Isolate("b")
	write(t, b, "back")
	expectNoData(t, a)
	n.Reconnect("b")
	expectRead(t, a, "back")
}

func TestDialBlocksUntilHeal(t *testing.T) {
	n := network(t)
	l, err := n.Host("b").Listen(t.Context(), "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	n.Cut([]string{"a"}, []string{"b"})
	ctx, cancel := context.WithTimeout(t.Context(), quietPeriod)
	defer cancel()
	if c, err := n.Host("a").Dial(ctx, l.Addr().String()); err == nil || !errors.Is(err, context.DeadlineExceeded) {
		t.Fatalf("got %v, %v, want context.DeadlineExceeded", c, err)
	}
	dialed := make(chan error, 1)
	go func() {
		c, err := n.Host("a").Dial(t.Context(), l.Addr().String())
		if err == nil {
			_ = c.Close()
		}
		dialed <- err
	}()
	n.Heal()
	if err := <-dialed; err != nil {
		t.Fatal(err)
	}
}

func TestPeerSeesCloseOnlyAfterHeal(t *testing.T) {
	n := network(t)
	a, b := connect(t, n, "a", "b")
	n.Cut([]string{"a"}, []string{"b"})
	if err := a.Close(); err != nil {
		t.Fatal(err)
	}
	if _, err := a.Write([]byte("x")); !errors.Is(err, net.ErrClosed) {
		t.Errorf("got %v, want net.ErrClosed", err)
	}
	expectNoData(t, b)
	n.Heal()
	if err := b.SetReadDeadline(time.Now().Add(testTimeout)); err != nil {
		t.Fatal(err)
	}
	if k, err := b.Read(make([]byte, 1)); k != 0 || err != io.EOF {
		t.Errorf("got %d bytes and %v, want EOF", k, err)
	}
}

func TestCloseUnblocksRead(t *testing.T) {
	n := network(t)
	a, b := connect(t, n, "a", "b")
	n.Cut([]string{"a"}, []string{"b"})
	write(t, b, "held back")
	ended := make(chan error, 1)
	go func() {
		_, err := a.Read(make([]byte, 8))
		ended <- err
	}()
	if err := a.Close(); err != nil {
		t.Fatal(err)
	}
	select {
	case err := <-ended:
		if err == nil {
			t.Error("Read returned held-back data after Close")
		}
	case <-time.After(testTimeout):
		t.Fatal("Read is still blocked")
	}
}

func TestKillResetsConnectionsAndFreesAddress(t *testing.T) {
	n := network(t)
	a, b := connect(t, n, "a", "b")
	host := n.Host("b")
	address := b.LocalAddr().String()
	n.Kill("b")
	if err := a.SetReadDeadline(time.Now().Add(testTimeout)); err != nil {
		t.Fatal(err)
	}
	if _, err := a.Read(make([]byte, 1)); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("got %v, want a reset", err)
	}
	if _, err := b.Write([]byte("x")); err == nil {
		t.Error("Write succeeded on a killed host")
	}
	if _, err := host.Dial(t.Context(), address); !errors.Is(err, errKilled) {
		t.Errorf("Dial: got %v, want errKilled", err)
	}
	if _, err := host.Listen(t.Context(), "127.0.0.1:0"); !errors.Is(err, errKilled) {
		t.Errorf("Listen: got %v, want errKilled", err)
	}
	if _, err := n.Host("a").Dial(t.Context(), address); err == nil || !strings.Contains(err.Error(), "refused") {
		t.Errorf("got %v, want a refused connection", err)
	}
	l, err := n.Host("b").Listen(t.Context(), address)
	if err != nil {
		t.Fatalf("restarted host cannot listen on the same address: %v", err)
	}
	_ = l.Close()
}

// singleHost returns a single-host network and a listener on that host.
func singleHost(t *testing.T) (*Network, net.Listener) {
	t.Helper()
	n := NewSingleHost()
	t.Cleanup(n.Close)
	l, err := n.Host("a").Listen(t.Context(), "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	return n, l
}

func TestSingleHostIsolationSkipsExemptConnections(t *testing.T) {
	n, l := singleHost(t)
	call := func() (net.Conn, net.Conn) {
		outside, err := net.Dial("tcp", l.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { outside.Close() })
		inside, err := l.Accept()
		if err != nil {
			t.Fatal(err)
		}
		return outside, inside
	}
	hung, in := call()
	exempt, exemptIn := call()
	if !n.Exempt("a", exempt.LocalAddr().String()) || n.Exempt("a", "192.0.2.1:1") {
		t.Fatal("Exempt must return true only for an existing connection")
	}
	n.Replace([]string{"a"}, nil, nil)
	write(t, in, "late")
	expectNoData(t, hung)
	write(t, exemptIn, "there")
	expectRead(t, exempt, "there")
	n.Replace(nil, nil, nil)
	expectRead(t, hung, "late")
}

// The cut applies to open connections, and replacing it with the same cut leaks no data.
func TestSingleHostCutsByAddress(t *testing.T) {
	n, _ := singleHost(t)
	elsewhere := network(t)
	l, err := elsewhere.Host("b").Listen(t.Context(), "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	out, err := n.Host("a").Dial(t.Context(), l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	in, err := l.Accept()
	if err != nil {
		t.Fatal(err)
	}
	cut := []string{l.Addr().String()}
	n.Replace(nil, []string{"a"}, cut)
	write(t, out, "late")
	n.Replace(nil, []string{"a"}, cut)
	expectNoData(t, in)
	ctx, cancel := context.WithTimeout(t.Context(), quietPeriod)
	defer cancel()
	if _, err := n.Host("a").Dial(ctx, cut[0]); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("got %v, want context.DeadlineExceeded", err)
	}
	n.Replace(nil, nil, nil)
	expectRead(t, in, "late")
}
