package admission

import (
	"log/slog"
	"net"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/testing/bubble"
)

// endlessConn fills every buffer.
type endlessConn struct{ net.Conn }

func (endlessConn) Read(p []byte) (int, error) { return len(p), nil }
func (endlessConn) Close() error               { return nil }
func (endlessConn) LocalAddr() net.Addr        { return &net.TCPAddr{} }

// A busy rule's reads wait for turns, which takes seconds in real time.
func TestGateClosesTheRuleThatFillsTheMemory(t *testing.T) {
	bubble.Test(t, testGateClosesTheRuleThatFillsTheMemory)
}

func testGateClosesTheRuleThatFillsTheMemory(t *testing.T) {
	const mib = 1 << 20
	g, heap := NewGate(10, nil, slog.New(slog.DiscardHandler)), uint64(0)
	g.LimitMemory(64 * mib)
	g.memory.live = func() uint64 { return heap }
	connect := func(rule *quotas.Quota) *gatedConn {
		c := g.newConn(endlessConn{})
		g.memory.track(c)
		Authenticated(c.LocalAddr(), rule)
		return c
	}
	send := func(c *gatedConn, bytes int) {
		for buffer := make([]byte, 4096); bytes > 0; bytes -= len(buffer) {
			c.Read(buffer)
		}
		c.turn.end()
	}
	tenant := &quotas.Quota{Percent: 25}
	member, victim := connect(nil), connect(&quotas.Quota{Percent: 25})
	flood, light := connect(tenant), connect(tenant)

	send(victim, 100*mib) // while there is room
	heap = 40 * mib
	send(flood, 3*mib)
	CountResponse(flood.LocalAddr(), 3*mib)
	send(member, 100*mib)
	if flood.closed.Load() {
		t.Fatal("a connection was closed below three quarters of the limit")
	}
	heap = 50 * mib
	send(victim, 3*mib) // the flood has stopped, but still holds the memory
	heap = 0
	send(victim, mib)
	heap = 50 * mib
	send(victim, 3*mib) // too little to be the cause
	for name, c := range map[string]*gatedConn{"flood": flood, "light": light, "victim": victim, "member": member} {
		if got := c.closed.Load(); got != (c == flood) {
			t.Errorf("%s: closed = %v", name, got)
		}
	}
	if len(g.memory.conns) != 3 {
		t.Errorf("%d connections are tracked, want the 3 open ones", len(g.memory.conns))
	}
}

func TestLargeResponsesOfARuleAreSpacedOut(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		g := NewGate(10, nil, slog.New(slog.DiscardHandler))
		g.LimitMemory(8 << 20)
		g.memory.live = func() uint64 { return 0 }
		busy, other, start := g.newConn(endlessConn{}), g.newConn(endlessConn{}), time.Now()
		Authenticated(busy.LocalAddr(), &quotas.Quota{Percent: 25})
		Authenticated(other.LocalAddr(), &quotas.Quota{Percent: 25})
		for range 3 {
			AwaitResponse(t.Context(), busy.LocalAddr(), 1<<20)
		}
		AwaitResponse(t.Context(), busy.LocalAddr(), largeResponse-1)
		AwaitResponse(t.Context(), other.LocalAddr(), 1<<20)
		if took := time.Since(start); took != 2*time.Second {
			t.Errorf("the responses took %v, want 2s", took)
		}
	})
}

func TestBusyRuleReadsInTurns(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		g, rule := NewGate(10, nil, slog.New(slog.DiscardHandler)), &quotas.Quota{Percent: 25}
		c := g.newConn(endlessConn{})
		Authenticated(c.LocalAddr(), rule)
		if c.Read(make([]byte, freeBytes)); c.turn.end() {
			t.Error("a read within the free bytes took a turn")
		}
		if c.Read(make([]byte, 1)); !c.turn.end() {
			t.Error("a read beyond the free bytes took no turn")
		}
		c.Read(make([]byte, 1))
		_, resume := pauseReader(t.Context(), c.LocalAddr())
		if resume(); c.turn.end() {
			t.Error("a paused reader kept its turn")
		}
		time.Sleep(time.Second)
		if c.Read(make([]byte, 1)); c.turn.end() {
			t.Error("the next second has no free bytes")
		}
	})
}
