// Package remotetest tests how an arbiter store behaves when the network to its server fails.
package remotetest

import (
	"context"
	"crypto/rand"
	"errors"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/check"
)

// Store is a store with a server.
type Store interface {
	arbiter.Lister
	check.Store
	Create(context.Context) error
}

// Run tests stores whose server listens at address. open returns a store that connects to via, and
// uses a table or container with the given name.
func Run(t *testing.T, address string, open func(t *testing.T, via, name string) Store) {
	p := newProxy(t, address)
	ctx := t.Context()
	s := open(t, p.listener.Addr().String(), "t"+strings.ToLower(rand.Text()))
	write := func(ctx context.Context, key string) error {
		return s.CompareAndSwap(ctx, key, 0, arbiter.Write{Nonce: arbiter.NewNonce(), Data: []byte(key)})
	}

	within := func(t *testing.T, d time.Duration) context.Context {
		ctx, cancel := context.WithTimeout(ctx, d)
		t.Cleanup(cancel)
		return ctx
	}

	t.Run("a missing table is not an empty store", func(t *testing.T) {
		_, errLoad := s.Load(ctx, "k")
		_, errKeys := s.Keys(ctx)
		if err := write(ctx, "k"); !errors.Is(errLoad, arbiter.ErrUnreachable) ||
			!errors.Is(err, arbiter.ErrUnreachable) || errKeys == nil {
			t.Errorf("got %v from Load, %v from a write and %v from Keys", errLoad, err, errKeys)
		}
		if f := s.Settings(ctx)[0]; f.Severity != check.Failed || !strings.Contains(f.Detail, "not found") {
			t.Errorf("got %v", f)
		}
	})

	t.Run("Create can be repeated", func(t *testing.T) {
		if err := errors.Join(s.Create(ctx), write(ctx, "kept"), s.Create(ctx)); err != nil {
			t.Fatal(err)
		}
		if keys, err := s.Keys(ctx); err != nil || len(keys) != 1 {
			t.Errorf("got keys %q, %v", keys, err)
		}
		if r := check.Run(ctx, s, check.Limits{}); r.Severity() == check.Failed {
			t.Errorf("got %v", r.Findings)
		}
	})

	t.Run("a timeout drops the connections that a NAT forgot", func(t *testing.T) {
		p.delay.Store(int64(100 * time.Millisecond)) // so that the calls overlap
		var wg sync.WaitGroup
		for range 8 {
			wg.Go(func() { _, _ = s.Load(ctx, "k") })
		}
		wg.Wait()
		p.delay.Store(0)
		if n := p.opened.Load(); n < 3 {
			t.Fatalf("the pool has only %d connections", n)
		}
		p.forgotten.Store(p.opened.Load())
		if err := write(within(t, 300*time.Millisecond), "silent"); !errors.Is(err, arbiter.ErrUnknown) {
			t.Errorf("got %v, want ErrUnknown", err)
		}
		if _, err := s.Load(ctx, "k"); err != nil {
			t.Errorf("second call: %v", err)
		}
	})

	t.Run("a write whose response is lost is recognized", func(t *testing.T) {
		p.loseResponse.Store(true)
		if err := write(ctx, "lost"); err != nil || p.loseResponse.Load() {
			t.Errorf("got %v", err)
		}
	})
}

// Eventually repeats a call with the given timeout until it succeeds. It fails the test after limit.
func Eventually(t *testing.T, limit, timeout time.Duration, call func(context.Context) error) {
	t.Helper()
	for end := time.Now().Add(limit); ; time.Sleep(10 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(t.Context(), timeout)
		err := call(ctx)
		cancel()
		if err == nil {
			return
		} else if time.Now().After(end) {
			t.Fatal(err)
		}
	}
}

// proxy forwards TCP connections.
type proxy struct {
	listener     net.Listener
	opened       atomic.Int64 // number of connections so far
	forgotten    atomic.Int64 // connections up to this number deliver nothing
	delay        atomic.Int64 // of each response
	loseResponse atomic.Bool  // the next response closes its connection instead
}

func newProxy(t *testing.T, address string) *proxy {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() { listener.Close() })
	p := &proxy{listener: listener}
	go func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			server, err := net.Dial("tcp", address)
			if err != nil {
				client.Close()
				continue
			}
			n := p.opened.Add(1)
			go p.forward(n, server, client, false)
			go p.forward(n, client, server, true)
		}
	}()
	return p
}

func (p *proxy) forward(n int64, to, from net.Conn, response bool) {
	defer func() {
		from.Close()
		if !response || n > p.forgotten.Load() { // a NAT also loses the server's idle timeout
			to.Close()
		}
	}()

	for buffer := make([]byte, 64<<10); ; {
		size, err := from.Read(buffer)
		if err != nil || response && p.loseResponse.CompareAndSwap(true, false) {
			return
		}
		if response {
			time.Sleep(time.Duration(p.delay.Load()))
		}
		if n > p.forgotten.Load() {
			_, _ = to.Write(buffer[:size]) // a failure ends the other direction's read
		}
	}
}
