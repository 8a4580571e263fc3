package mux

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
)

// addressedConn is a listener whose only connection comes from remote.
type addressedConn struct {
	net.Conn
	remote net.Addr
}

func (c addressedConn) Accept() (net.Conn, error) { return c, nil }
func (c addressedConn) Addr() net.Addr            { return nil }
func (c addressedConn) Close() error              { return nil }
func (c addressedConn) LocalAddr() net.Addr       { return nil }
func (c addressedConn) RemoteAddr() net.Addr      { return c.remote }

// ticketGate returns a Gate, and a function that connects from the host with the given number.
func ticketGate(limit int) (*Gate, func(host int) *gatedConn) {
	g := NewGate(limit, nil, slog.New(slog.DiscardHandler))
	g.Secret = func() []byte { return []byte("secret") }
	return g, func(host int) *gatedConn {
		remote := net.TCPAddrFromAddrPort(netip.MustParseAddrPort(fmt.Sprintf("10.0.%d.%d:1", host>>8, host&255)))
		conn, _ := g.Listener(addressedConn{remote: remote}).Accept()
		conn.(*gatedConn).heard.Store(true)
		return conn.(*gatedConn)
	}
}

func TestFloodsEvictNoConnectionWithATicket(t *testing.T) {
	const limit = 256
	for name, source := range map[string]func(int) int{
		"the same address": func(int) int { return 0 }, "many addresses": func(i int) int { return i + 1 },
	} {
		g, connect := ticketGate(limit)
		var holders []*gatedConn
		for range limit / 4 {
			c := connect(0)
			holders = append(holders, c)
			c.acceptTicket([]string{g.ticket("rule")})
		}
		for i := range 10 * limit {
			connect(source(i))
		}
		if holders[0].closed.Load() {
			t.Errorf("a flood from %s evicted a holder", name)
		}
	}
}

// Each flood has 200 addresses and takes 1 ms per request.
func TestRequestsDoNotWaitForAnotherGroupsFlood(t *testing.T) {
	token := func(ctx context.Context, local net.Addr) (func(), error) {
		_, leave, err := AwaitTurn(ctx, local)
		return leave, err
	}
	nothing := func(*Gate, *gatedConn) {}
	ticket := func(rule string) func(*Gate, *gatedConn) {
		return func(g *Gate, c *gatedConn) { c.acceptTicket([]string{g.ticket(rule)}) }
	}
	client := func(rule string) func(*Gate, *gatedConn) {
		return func(_ *Gate, c *gatedConn) { Authenticated(c.LocalAddr(), &leases.Quota{Rule: rule}) }
	}
	for name, c := range map[string]struct {
		await    func(context.Context, net.Addr) (func(), error)
		attacker func(*Gate, *gatedConn)
		victim   func(rule string) func(*Gate, *gatedConn)
	}{
		"tokens of strangers": {token, nothing, ticket},
		"tokens of a rule":    {token, ticket("tenant"), ticket},
		"metrics":             {AwaitRuleTurn, client("tenant"), client},
	} {
		bubble.Test(t, func(t *testing.T) {
			defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // one slot
			g, connect := ticketGate(1024)
			start, done := time.Now(), make(chan time.Duration, 3)
			request := func(host int, identify func(*Gate, *gatedConn)) time.Duration {
				conn := connect(host)
				identify(g, conn)
				leave, _ := c.await(t.Context(), conn.LocalAddr())
				time.Sleep(time.Millisecond)
				leave()
				return time.Since(start)
			}
			var callers sync.WaitGroup
			for host := range 200 {
				callers.Go(func() { request(host, c.attacker) })
			}
			synctest.Wait()
			for _, rule := range []string{"a", "b", "c"} { // one in 1,024 shares the attacker's queue
				callers.Go(func() { done <- request(0, c.victim(rule)) })
			}
			if took := <-done; took > 10*time.Millisecond {
				t.Errorf("%s: another rule waited for %v", name, took)
			}
			if callers.Wait(); time.Since(start) < 200*time.Millisecond {
				t.Errorf("%s: the flood took only %v", name, time.Since(start))
			}
		})
	}
}
