package main

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"sync"
	"testing"
)

// gate can block one request on its way to a store.
type gate struct {
	arrived  chan struct{} // closed when a request is blocked
	released chan struct{} // closed to unblock it

	mu     sync.Mutex // guards the fields below
	holds  bool       // block the next request that contains marker
	marker string
	opened bool // released is closed
}

func newGate() *gate { return &gate{arrived: make(chan struct{}), released: make(chan struct{})} }

// hold blocks the next request that contains marker. Call it at most once.
func (g *gate) hold(marker string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.holds, g.marker = true, marker
}

// pass blocks if sent is the request to hold.
func (g *gate) pass(sent []byte) {
	g.mu.Lock()
	holds := g.holds && bytes.Contains(sent, []byte(g.marker))
	g.holds = g.holds && !holds
	g.mu.Unlock()
	if holds {
		close(g.arrived)
		<-g.released
	}
}

// await waits until a request is blocked.
func (g *gate) await(ctx context.Context) error {
	select {
	case <-g.arrived:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("waiting for the request to hold: %w", context.Cause(ctx))
	}
}

func (g *gate) release() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.opened {
		close(g.released)
	}
	g.opened = true
}

// tcp starts a TCP proxy to the given address that sends requests through the gate.
func (g *gate) tcp(t *testing.T, to string) (address string) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	var (
		all   sync.WaitGroup
		mu    sync.Mutex // guards conns
		conns []net.Conn
	)
	pipe := func(from, to net.Conn, pass func([]byte)) {
		defer to.Close()
		for buf := make([]byte, 1<<16); ; {
			n, err := from.Read(buf)
			if err != nil {
				return
			}
			pass(buf[:n])
			if _, err := to.Write(buf[:n]); err != nil {
				return
			}
		}
	}
	all.Go(func() {
		for {
			client, err := l.Accept()
			if err != nil {
				return
			}
			store, err := net.Dial("tcp", to)
			if err != nil {
				client.Close()
				continue
			}
			mu.Lock()
			conns = append(conns, client, store)
			mu.Unlock()
			all.Go(func() { pipe(client, store, g.pass) })
			all.Go(func() { pipe(store, client, func([]byte) {}) })
		}
	})
	t.Cleanup(func() {
		l.Close()
		g.release()
		mu.Lock()
		for _, c := range conns {
			c.Close()
		}
		mu.Unlock()
		all.Wait()
	})
	return l.Addr().String()
}
