package gossip

import (
	"context"
	"errors"
	"log"
	"net"
	"net/netip"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/coordd/coordd/leases"
)

func TestCloseWithoutStart(t *testing.T) {
	g := prepare(t, config("n1"), nil)
	stop(t, g)
	stop(t, g)
	if err := g.Start(t.Context()); !errors.Is(err, leases.ErrClosed) {
		t.Errorf("start after close: got %v, want %v", err, leases.ErrClosed)
	}
	if err := g.SetServerID("x"); err != nil {
		t.Error(err)
	}
}

func TestStartTwice(t *testing.T) {
	g := start(t, config("n1"), nil)
	if err := g.Start(t.Context()); err == nil {
		t.Error("a second Start succeeded")
	}
}

func TestCloseAfterFailedStart(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	cfg := config("n1")
	cfg.Bind = taken.Addr().String()
	g := prepare(t, cfg, nil)
	if err := g.Start(t.Context()); err == nil {
		t.Error("Start succeeded on a port in use")
	}
	stop(t, g)
}

func TestConcurrentCloseIsSafe(t *testing.T) {
	n1 := start(t, config("n1"), nil)
	n2 := start(t, config("n2", n1), nil)
	await(t, "they see each other", func() bool { return converged(n1, n2) })
	var closers sync.WaitGroup
	for range 4 {
		closers.Go(func() { stop(t, n1) })
		closers.Go(func() { stop(t, n2) })
	}
	closers.Wait()
}

func TestCloseWithEndedContext(t *testing.T) {
	t.Parallel()
	n1 := start(t, config("n1"), nil)
	n2 := start(t, config("n2", n1), nil)
	await(t, "they see each other", func() bool { return converged(n1, n2) })
	crash(t, n2)
	await(t, "n1 detects the failure", func() bool { return alone(n1) })
}

func TestHungConnectionsDoNotBlockClose(t *testing.T) {
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer silent.Close()
	cfg := config("n1")
	cfg.WAN = true // long timeouts
	cfg.Seeds = func() []string { return []string{silent.Addr().String()} }
	g := start(t, cfg, func(u *tuning) { u.list = nil })
	conn, err := silent.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	idle, err := net.Dial("tcp", g.Address())
	if err != nil {
		t.Fatal(err)
	}
	defer idle.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	if err := g.Close(ctx); err != nil {
		t.Error(err)
	}
	if _, err := net.Dial("tcp", g.Address()); err == nil {
		t.Error("still listening after Close")
	}
}

func TestNoDialAfterShutdown(t *testing.T) {
	s, err := openSockets(netip.MustParseAddrPort("127.0.0.1:0"), log.New(t.Output(), "", 0), nil)
	if err != nil {
		t.Fatal(err)
	}
	peer, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer peer.Close()
	for range 2 {
		if err := s.Shutdown(); err != nil {
			t.Error(err)
		}
	}
	if _, err := s.DialAddressTimeout(memberlist.Address{Addr: peer.Addr().String()}, time.Second); err == nil {
		t.Error("dial succeeded after Shutdown")
	}
}
