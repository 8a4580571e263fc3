package admission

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

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/testing/bubble"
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

var floodSources = map[string]func(int) int{
	"the same address": func(int) int { return 0 }, "many addresses": func(i int) int { return i + 1 },
}

func TestFloodsEvictNoConnectionWithAnotherTicket(t *testing.T) {
	const limit = 256
	for name, source := range floodSources {
		for flood, ticket := range map[string]func(g *Gate) string{
			"strangers":    func(*Gate) string { return "" },
			"another rule": func(g *Gate) string { return g.ticket("tenant") },
		} {
			g, connect := ticketGate(limit)
			var holders []*gatedConn
			for range limit / 4 {
				c := connect(0)
				holders = append(holders, c)
				c.acceptTicket([]string{g.ticket("rule")})
			}
			for i := range 10 * limit {
				connect(source(i)).acceptTicket([]string{ticket(g)})
			}
			if holders[0].closed.Load() {
				t.Errorf("a flood of %s from %s evicted a holder", flood, name)
			}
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
		return func(_ *Gate, c *gatedConn) { Authenticated(c.LocalAddr(), &quotas.Quota{ID: rule}) }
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
			start := time.Now()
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
			if took := request(0, c.victim("rule")); took > 10*time.Millisecond {
				t.Errorf("%s: another rule waited for %v", name, took)
			}
			if callers.Wait(); time.Since(start) < 200*time.Millisecond {
				t.Errorf("%s: the flood took only %v", name, time.Since(start))
			}
		})
	}
}

// Each turn of the flood takes 1 ms.
func TestFloodWithATicketDelaysNoOtherClient(t *testing.T) {
	same, many := floodSources["the same address"], floodSources["many addresses"]
	for name, tc := range map[string]struct {
		host func(int) int
		rule string
	}{
		"another rule, the same address": {same, "tenant"},
		"another rule, many addresses":   {many, "tenant"},
		"the same rule, another address": {func(int) int { return 1 }, "rule"},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // one slot
				g, connect := ticketGate(8192)
				start := time.Now()
				request := func(host int, rule string) {
					c := connect(host)
					c.acceptTicket([]string{g.ticket(rule)})
					c.awaitTurn(&c.turn, c.source) // as for a read
					time.Sleep(time.Millisecond)
					c.turn.end()
				}
				var callers sync.WaitGroup
				defer callers.Wait()
				for i := range 2000 {
					callers.Go(func() { request(tc.host(i), tc.rule) })
				}
				synctest.Wait()
				if request(0, "rule"); time.Since(start) > 20*time.Millisecond {
					t.Errorf("the holder waited for %v", time.Since(start))
				}
			})
		})
	}
}

// A token takes much less time than a page of metrics.
func TestShortTurnsGetAnEqualShare(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // one slot
		g, connect := ticketGate(8192)
		var flood, holders sync.WaitGroup
		defer flood.Wait()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		for range 4 {
			flood.Go(func() {
				c := connect(0)
				for Authenticated(c.LocalAddr(), &quotas.Quota{ID: "tenant"}); ctx.Err() == nil; {
					if leave, err := AwaitRuleTurn(ctx, c.LocalAddr()); err == nil {
						time.Sleep(5 * time.Millisecond)
						leave()
					}
				}
			})
		}
		start := time.Now()
		for range 2000 {
			holders.Go(func() {
				c := connect(0)
				c.acceptTicket([]string{g.ticket("holders")})
				_, leave, _ := AwaitTurn(t.Context(), c.LocalAddr())
				time.Sleep(100 * time.Microsecond)
				leave()
			})
		}
		if holders.Wait(); time.Since(start) > 1500*time.Millisecond {
			t.Errorf("tokens that take 400ms alone took %v", time.Since(start))
		}
	})
}

// Anyone on the network path can read a ticket.
func TestTicketDoesNotConfirmAGuessOfItsRule(t *testing.T) {
	ours, _ := ticketGate(1)
	theirs, _ := ticketGate(1)
	theirs.Secret = func() []byte { return []byte("guess") }
	group := func(g *Gate) string { return ticketFormat.FindStringSubmatch(g.ticket("rule"))[1] }
	if group(ours) == group(theirs) {
		t.Errorf("the group %s does not depend on the secret", group(ours))
	}
}
