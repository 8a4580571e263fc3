package mux

import (
	"net"
	"runtime/metrics"
	"sync"
	"sync/atomic"

	"github.com/coordd/coordd/leases"
)

const (
	memoryCheckEvery = 256 << 10 // bytes received on all connections
	// A connection that has received less than lightConn holds little, so it is not closed.
	lightConn = 16 << 10
)

// memoryGuard finds the connections to close when memory runs out. gRPC and net/http buffer unread and
// unfinished requests without reporting their size. So it counts what each rule sends while the heap is
// above half of the limit. Above three quarters, the rule that has sent the most loses its connections,
// unless that is too little to be the cause. Responses count as sent.
type memoryGuard struct {
	limit    uint64        // in bytes; 0 disables it
	live     func() uint64 // the size of the heap
	total    atomic.Int64  // bytes received
	counting atomic.Bool   // the heap was above half at the last check

	mu     sync.Mutex // guards the fields below
	conns  map[*gatedConn]struct{}
	sent   map[*leases.Quota]int64
	excess uint64 // bytes received above three quarters, since connections were last closed
}

// LimitMemory makes g close the connections of the rule that fills the heap to nearly limit bytes.
// It must be called before the first connection.
func (g *Gate) LimitMemory(limit uint64) {
	m := &g.memory
	m.limit, m.live, m.conns, m.sent = limit, liveHeap, map[*gatedConn]struct{}{}, map[*leases.Quota]int64{}
}

func liveHeap() uint64 {
	sample := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
	metrics.Read(sample)
	return sample[0].Value.Uint64()
}

// track sets the rule of c, unless it has one.
func (m *memoryGuard) track(c *gatedConn, rule *leases.Quota) {
	if rule == nil || !c.rule.CompareAndSwap(nil, rule) || m.limit == 0 {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if !c.closed.Load() {
		m.conns[c] = struct{}{}
	}
}

func (m *memoryGuard) forget(c *gatedConn) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.conns, c)
}

// count records that c has received n bytes. It returns the connections to close, and their rule.
func (m *memoryGuard) count(c *gatedConn, n int64) (heavy []*gatedConn, rule *leases.Quota) {
	if rule = c.rule.Load(); rule == nil || m.limit == 0 {
		return nil, nil
	}
	c.received.Add(n)
	due := m.total.Add(n)%memoryCheckEvery < n
	if !due && !m.counting.Load() {
		return nil, nil
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.sent[rule] += n; !due || !m.check(n) {
		return nil, nil
	}
	for other, sent := range m.sent {
		if sent > m.sent[rule] {
			rule = other
		}
	}
	if uint64(m.sent[rule]) < m.limit/16 {
		return nil, nil
	}
	delete(m.sent, rule)
	for other := range m.conns {
		if other.rule.Load() == rule && other.received.Load() >= lightConn {
			heavy = append(heavy, other)
		}
	}
	return heavy, rule
}

// check reports whether to close connections. The heap's size is known only after a collection, so it
// allows another 32nd of the limit each time. The caller must hold mu.
func (m *memoryGuard) check(n int64) bool {
	live := m.live()
	if m.counting.Store(live > m.limit/2); live <= m.limit/2 {
		clear(m.sent)
	}
	if m.excess += uint64(max(n, memoryCheckEvery)); live > m.limit/4*3 && m.excess < m.limit/32 {
		return false
	}
	m.excess = 0
	return live > m.limit/4*3
}

// CountResponse counts n bytes that the connection with the given LocalAddr may keep in memory by not reading.
func CountResponse(local net.Addr, n int) {
	if a, ok := local.(gatedAddr); ok {
		a.conn.limitMemory(n)
	}
}

// limitMemory must be called after c has read n bytes.
func (c *gatedConn) limitMemory(n int) {
	heavy, rule := c.gate.memory.count(c, int64(n))
	if len(heavy) > 0 {
		c.gate.log.Warn("memory is short; closing connections of a policy rule", "rule", rule.Rule, "count", len(heavy))
	}
	for _, other := range heavy {
		other.Close()
	}
}
