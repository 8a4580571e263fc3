package mux_test

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
)

func dialTCP(ctx context.Context, addr string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, "tcp", addr)
}

// start runs a mux on a loopback port until the test ends.
func start(t testing.TB, accept func(mux.Hello) error) (m *mux.Mux, addr string) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	m = mux.New(mux.Config{Listener: l, AcceptRaft: accept})
	m.Start()
	t.Cleanup(func() {
		if err := m.Close(); err != nil {
			t.Errorf("Close: %v", err)
		}
	})
	return m, l.Addr().String()
}

func acceptAll(mux.Hello) error { return nil }

func timeout(t testing.TB, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), d)
	t.Cleanup(cancel)
	return ctx
}

func TestConnectionsAreRoutedByPreface(t *testing.T) {
	want := mux.Hello{Cluster: leases.NewID(), Group: leases.NewID(), To: "n1.abc", From: strings.Repeat("n", 255)}
	m, addr := start(t, func(h mux.Hello) error {
		if h != want {
			return fmt.Errorf("unexpected %+v", h)
		}
		return nil
	})
	if got := m.Raft().Addr().String(); got != addr {
		t.Errorf("the Raft route's address is %s, want %s", got, addr)
	}
	raft, err := mux.DialRaft(timeout(t, 10*time.Second), dialTCP, addr, nil, want)
	if err != nil {
		t.Fatal(err)
	}
	defer raft.Close()
	grpc, err := mux.Dial(timeout(t, 10*time.Second), dialTCP, addr, nil, mux.ProtoGRPC)
	if err != nil {
		t.Fatal(err)
	}
	defer grpc.Close()
	// In pieces, as a network may deliver it.
	for _, part := range []string{"P", "RI * HTTP", "/2.0\r\n", "\r\nSM\r\n\r\n"} {
		if _, err := io.WriteString(grpc, part); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := io.WriteString(raft, "vote for me"); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		route net.Listener
		data  string
	}{{m.Raft(), "vote for me"}, {m.GRPC(), "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"}} {
		conn, err := c.route.Accept()
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		b := make([]byte, len(c.data))
		if _, err := io.ReadFull(conn, b); err != nil || string(b) != c.data {
			t.Errorf("got %q, %v, want %q", b, err, c.data)
		}
	}
}

func TestRejectionReasonIsSanitized(t *testing.T) {
	for _, c := range []struct{ reason, want string }{
		{"this is n1.2, not n1.1", "this is n1.2, not n1.1"},
		{"two\nlines\x00and \xff", "two lines and \uFFFD"},
		{strings.Repeat("ü", 5000), strings.Repeat("ü", 512)},
		{"", ""},
	} {
		_, addr := start(t, func(mux.Hello) error { return errors.New(c.reason) })
		conn, err := mux.DialRaft(timeout(t, 10*time.Second), dialTCP, addr, nil, mux.Hello{To: "n1.1"})
		var rejected *mux.RejectedError
		if !errors.As(err, &rejected) || rejected.Reason != c.want {
			t.Errorf("got %v, %v, want it rejected: %q", conn, err, c.want)
		}
	}
}

func TestLongServerIDsAreRejected(t *testing.T) {
	_, addr := start(t, func(mux.Hello) error { return errors.New("it arrived") })
	long := strings.Repeat("n", 256)
	for _, h := range []mux.Hello{{To: long}, {From: long}} {
		if _, err := mux.DialRaft(timeout(t, 10*time.Second), dialTCP, addr, nil, h); err == nil ||
			!strings.Contains(err.Error(), "256 bytes exceeds the limit of 255") {
			t.Errorf("got %v, want the limit", err)
		}
	}
}

func TestUnknownProtocolsAreClosed(t *testing.T) {
	m, addr := start(t, func(mux.Hello) error { t.Error("an invalid hello reached AcceptRaft"); return nil })
	for _, input := range []string{
		"GET / HTTP/1.1\r\nHost: a\r\n\r\n", "PRI * HTTP/1.0\r\n\r\n", "\x00", "\x16\x04", "PX",
		"coordd-raft/2\n\xff\xff", "coordd-raft/2\n\x00\x00", "coordd-raft/2\n\x00\x02ab",
		"coordd-raft/2\n\x00\x23" + strings.Repeat("x", 35),
	} {
		conn, err := net.Dial("tcp", addr)
		if err != nil {
			t.Fatal(err)
		}
		io.WriteString(conn, input)
		conn.(*net.TCPConn).CloseWrite()
		conn.SetReadDeadline(time.Now().Add(10 * time.Second))
		if b, err := io.ReadAll(conn); err != nil || len(b) > 0 {
			t.Errorf("after %q: got %q, %v, want the end", input, b, err)
		}
		conn.Close()
	}
	if err := m.Close(); err != nil {
		t.Error(err)
	}
}

// Version 1 has the same heartbeats, so its members would follow a leader that cannot send them entries.
func TestOtherRaftVersionIsExplained(t *testing.T) {
	_, addr := start(t, acceptAll)
	for _, c := range []struct{ preface, want string }{
		{"coordd-raft/1\n", "this member supports only coordd-raft/2: run the same release on all members"},
		{"unknown-proto\n", "may not support coordd-raft/2"}, // as a server of version 1 sees version 2
	} {
		dial := func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := dialTCP(ctx, addr)
			return otherPreface{conn, c.preface}, err
		}
		conn, err := mux.DialRaft(timeout(t, 10*time.Second), dial, addr, nil, mux.Hello{})
		if err == nil {
			conn.Close()
		}
		if err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%q: got %v, want %q", c.preface, err, c.want)
		}
	}
}

type otherPreface struct {
	net.Conn
	preface string
}

func (c otherPreface) Write(p []byte) (int, error) {
	return io.WriteString(c.Conn, c.preface+string(p[len(c.preface):]))
}

func TestTLSClientGetsPlaintextNotice(t *testing.T) {
	_, addr := start(t, acceptAll)
	conn, err := net.Dial("tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	io.WriteString(conn, "\x16\x03\x01\x02\x00"+strings.Repeat("x", 0x200))
	conn.SetReadDeadline(time.Now().Add(10 * time.Second))
	if b, err := io.ReadAll(conn); err != nil || string(b) != "coordd: this port uses plaintext, not TLS\n" {
		t.Errorf("got %q, %v", b, err)
	}
}

func TestPingNeedsNoTurn(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	slots := max(1, runtime.GOMAXPROCS(0)/2)
	served, end := make(chan struct{}, slots+1), make(chan struct{})
	m := mux.New(mux.Config{Listener: l, AcceptRaft: acceptAll, TLS: &tls.Config{
		GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
			served <- struct{}{}
			<-end
			return nil, net.ErrClosed
		},
	}})
	m.Start()
	defer m.Close()
	defer close(end)
	busy := l.Addr().String()
	for range slots {
		go mux.Dial(t.Context(), dialTCP, busy, new(tls.Config), mux.ProtoGRPC)
		<-served
	}
	_, plaintext := start(t, acceptAll)
	for name, addr := range map[string]string{"busy": busy, "plaintext": plaintext} {
		conn, err := dialTCP(t.Context(), addr)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		if err := mux.Ping(timeout(t, 10*time.Second), conn, addr, nil); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestDialRaftHonorsItsContext(t *testing.T) {
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer silent.Close()
	addr := silent.Addr().String()
	cause := errors.New("enough")
	canceled, cancel := context.WithCancelCause(t.Context())
	time.AfterFunc(20*time.Millisecond, func() { cancel(cause) })
	if _, err := mux.DialRaft(canceled, dialTCP, addr, nil, mux.Hello{}); !errors.Is(err, cause) ||
		!strings.Contains(err.Error(), "no response to the handshake") {
		t.Errorf("got %v, want a missing response and the cause", err)
	}
	if _, err := mux.DialRaft(timeout(t, 20*time.Millisecond), dialTCP, addr, nil, mux.Hello{}); !errors.Is(err,
		context.DeadlineExceeded) || !strings.Contains(err.Error(), addr) {
		t.Errorf("got %v, want a timeout at %s", err, addr)
	}
}

func TestCloseClosesRaftConnections(t *testing.T) {
	m, addr := start(t, acceptAll)
	var reading sync.WaitGroup
	for range 3 {
		dialed, err := mux.DialRaft(timeout(t, 10*time.Second), dialTCP, addr, nil, mux.Hello{})
		if err != nil {
			t.Fatal(err)
		}
		defer dialed.Close()
		conn, err := m.Raft().Accept()
		if err != nil {
			t.Fatal(err)
		}
		reading.Go(func() {
			if _, err := conn.Read(make([]byte, 1)); err == nil {
				t.Error("the read succeeded")
			}
			conn.Close()
		})
	}
	half, err := net.Dial("tcp", addr) // stops in the middle of its handshake
	if err != nil {
		t.Fatal(err)
	}
	defer half.Close()
	io.WriteString(half, "coordd-raft/2\n\x00")
	closed := make(chan struct{})
	go func() {
		m.Close()
		reading.Wait()
		close(closed)
	}()
	select {
	case <-closed:
	case <-time.After(4 * time.Second): // less than the handshake timeout
		t.Fatal("Close did not close everything")
	}
	for _, route := range []net.Listener{m.Raft(), m.GRPC()} {
		if _, err := route.Accept(); !errors.Is(err, net.ErrClosed) {
			t.Errorf("Accept: got %v, want closed", err)
		}
	}
}

func TestUndeliveredConnectionIsClosed(t *testing.T) {
	m, addr := start(t, acceptAll)
	m.Raft().Close() // nobody will accept
	conn, err := mux.DialRaft(timeout(t, 10*time.Second), dialTCP, addr, nil, mux.Hello{})
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	conn.SetReadDeadline(time.Now().Add(10 * time.Second))
	if _, err := conn.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
		t.Errorf("got %v, want the end", err)
	}
}

// pipes is a net.Pipe listener for virtual time. Its first few Accept calls can fail.
type pipes struct {
	conns    chan net.Conn
	failures int
	closed   chan struct{}
	once     sync.Once
}

func newPipes(failures int) *pipes {
	return &pipes{conns: make(chan net.Conn), failures: failures, closed: make(chan struct{})}
}

func (p *pipes) Accept() (net.Conn, error) {
	if p.failures > 0 {
		p.failures--
		return nil, errors.New("too many open files")
	}
	select {
	case c := <-p.conns:
		return c, nil
	case <-p.closed:
		return nil, net.ErrClosed
	}
}

func (p *pipes) Close() error   { p.once.Do(func() { close(p.closed) }); return nil }
func (p *pipes) Addr() net.Addr { return &net.TCPAddr{} }

func (p *pipes) Dial(context.Context, string) (net.Conn, error) {
	here, there := net.Pipe()
	p.conns <- there
	return here, nil
}

func TestHandshakeTimesOut(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		l := newPipes(0)
		m := mux.New(mux.Config{Listener: l, AcceptRaft: acceptAll})
		m.Start()
		defer m.Close()
		for _, input := range []string{"", "PRI", "coordd-raft/2\n", "coordd-raft/2\n\x00\x22half"} {
			conn, _ := l.Dial(t.Context(), "")
			start := time.Now()
			io.WriteString(conn, input)
			if _, err := conn.Read(make([]byte, 1)); err == nil {
				t.Errorf("after %q: got something", input)
			}
			if took := time.Since(start); took != 30*time.Second {
				t.Errorf("after %q: cut after %v, want 30s", input, took)
			}
			conn.Close()
		}
	})
}

func TestAcceptRetriesWithBackoff(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		l := newPipes(20)
		var log bytes.Buffer
		m := mux.New(mux.Config{Listener: l, AcceptRaft: acceptAll, Log: slog.New(slog.NewTextHandler(&log, nil))})
		m.Start()
		start := time.Now()
		conn, _ := l.Dial(t.Context(), "")
		conn.Close()
		// 20 backoff delays, growing from 5ms to 1s.
		if took := time.Since(start); took < 5*time.Second || took > 20*time.Second {
			t.Errorf("accepted after %v, want pauses that grow to a second", took)
		}
		m.Close()
		if lines := strings.Count(log.String(), "too many open files"); lines == 0 || lines > 20 {
			t.Errorf("got %d lines about it, want some", lines)
		}
	})
}

func TestPanicClosesOnlyOneConnection(t *testing.T) {
	first := true
	m, addr := start(t, func(mux.Hello) error {
		if first {
			first = false
			panic("ouch")
		}
		return nil
	})
	if _, err := mux.DialRaft(timeout(t, 10*time.Second), dialTCP, addr, nil, mux.Hello{}); err == nil {
		t.Error("the panic went unnoticed")
	}
	conn, err := mux.DialRaft(timeout(t, 10*time.Second), dialTCP, addr, nil, mux.Hello{})
	if err != nil {
		t.Fatal(err)
	}
	conn.Close()
	m.Close()
}

func TestPlaintextProtocolsPassTheGate(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		l, gate := newPipes(0), admission.NewGate(16, nil, slog.New(slog.DiscardHandler))
		m := mux.New(mux.Config{Listener: gate.Listener(l), AcceptRaft: acceptAll})
		m.Start()
		defer m.Close()
		flood := func() {
			for range 100 {
				l.Dial(t.Context(), "")
				time.Sleep(time.Millisecond)
			}
		}
		flood()
		raft, err := mux.DialRaft(t.Context(), l.Dial, "", nil, mux.Hello{})
		if err != nil {
			t.Fatal(err)
		}
		grpc, _ := l.Dial(t.Context(), "")
		io.WriteString(grpc, "PRI * HTTP/2.0")
		time.Sleep(time.Second)
		flood()
		for route, dialed := range map[net.Listener]net.Conn{m.Raft(): raft, m.GRPC(): grpc} {
			conn, _ := route.Accept()
			go dialed.Read(make([]byte, 1))
			if _, err := conn.Write([]byte{0}); err != nil {
				t.Errorf("after the flood: %v", err)
			}
			conn.Close()
		}
	})
}
