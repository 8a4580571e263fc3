package admission

import (
	"context"
	"net"
	"runtime/metrics"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/coordd/coordd/internal/protocol/quotas"
)

// anonymousRule stands for the connections that have shown no credentials.
var anonymousRule = &quotas.Quota{Rule: "(unauthenticated)"}

// memoryGuard finds the connections to close when memory runs out. gRPC and net/http buffer unread and
// unfinished requests without reporting their size. So it counts what each rule sends while the heap is
// above half of the limit. Above three quarters, the rule that has sent the most loses its connections,
// unless that is too little to be the cause. Responses count as sent, and so does the memory of unfinished calls.
type memoryGuard struct {
	limit    uint64        // in bytes; 0 disables it
	live     func() uint64 // the size of the heap
	total    atomic.Int64  // bytes received
	counting atomic.Bool   // the heap was above half at the last check
	turns    sync.Map      // a semaphore for each rule's large responses

	mu     sync.Mutex // guards the fields below
	conns  map[*gatedConn]struct{}
	sent   map[*quotas.Quota]int64
	excess uint64 // bytes received above three quarters, since connections were last closed
}

// LimitMemory makes g close the connections of the rule that fills the heap to nearly limit bytes.
// It must be called before the first connection.
func (g *Gate) LimitMemory(limit uint64) {
	m := &g.memory
	m.limit = limit
	m.live = liveHeap
	m.conns = map[*gatedConn]struct{}{}
	m.sent = map[*quotas.Quota]int64{}
}

// liveHeap includes the stacks, which are most of the memory of a waiting call.
func liveHeap() uint64 {
	sample := []metrics.Sample{{Name: "/gc/heap/live:bytes"}, {Name: "/memory/classes/heap/stacks:bytes"}}
	metrics.Read(sample)
	return sample[0].Value.Uint64() + sample[1].Value.Uint64()
}

func (m *memoryGuard) track(c *gatedConn) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.limit > 0 {
		m.conns[c] = struct{}{}
	}
}

// countedAs returns the rule that c's memory counts against, or nil if there is none, as for a member.
func (c *gatedConn) countedAs() *quotas.Quota {
	if c.anonymous.Err() == nil {
		return anonymousRule
	}
	return c.rule.Load()
}

func (m *memoryGuard) forget(c *gatedConn) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.conns, c)
}

// count records that c has received n bytes. It returns the connections to close, and their rule.
func (m *memoryGuard) count(c *gatedConn, n int64) (heavy []*gatedConn, rule *quotas.Quota) {
	rule = c.countedAs()
	if rule == nil || m.limit == 0 {
		return nil, nil
	}

	c.received.Add(n)
	due := m.total.Add(n)%memoryCheckEvery < n
	if !due && !m.counting.Load() {
		return nil, nil
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	m.sent[rule] += n
	if !due || !m.check(n) {
		return nil, nil
	}

	for other, sent := range m.sent {
		if sent > m.sent[rule] {
			rule = other
		}
	}
	if uint64(m.sent[rule]) < m.limit/heavyRulePart {
		return nil, nil
	}

	delete(m.sent, rule)
	for other := range m.conns {
		if other.countedAs() == rule && other.received.Load() >= lightConn {
			heavy = append(heavy, other)
		}
	}
	return heavy, rule
}

// check reports whether to close connections. The heap's size is known only after a collection, so it
// allows another 32nd of the limit each time. The caller must hold mu.
func (m *memoryGuard) check(n int64) bool {
	live := m.live()
	m.counting.Store(live > m.limit/4*countQuarters)
	if live <= m.limit/4*countQuarters {
		clear(m.sent)
	}
	m.excess += uint64(max(n, memoryCheckEvery))
	if live > m.limit/4*closeQuarters && m.excess < m.limit/heapSlackPart {
		return false
	}
	m.excess = 0
	return live > m.limit/4*closeQuarters
}

// CountResponse counts n bytes that the connection with the given LocalAddr may keep in memory by not reading.
func CountResponse(local net.Addr, n int) {
	if a, ok := local.(gatedAddr); ok {
		a.conn.limitMemory(n)
	}
}

// AwaitResponse is CountResponse for a response that is yet to be encoded. It limits a rule's large ones to an
// eighth of the memory per second, or hundreds would be encoded before the next collection shows their size.
// It fails if ctx ends first.
func AwaitResponse(ctx context.Context, local net.Addr, n int) error {
	CountResponse(local, n)
	a, ok := local.(gatedAddr)
	if !ok || n < largeResponse || a.conn.gate.memory.limit == 0 {
		return nil
	}

	m := &a.conn.gate.memory
	rule := a.conn.countedAs()
	if rule == nil {
		return nil
	}

	stored, _ := m.turns.LoadOrStore(rule, semaphore.NewWeighted(1))
	turn := stored.(*semaphore.Weighted)
	if err := turn.Acquire(ctx, 1); err != nil {
		return err
	}

	time.AfterFunc(responsePeriod*time.Duration(n)/time.Duration(m.limit), func() { turn.Release(1) })
	CountResponse(local, n) // the encoded copy
	return nil
}

// CountHeld counts n bytes that the connection with the given LocalAddr keeps in memory until release is
// called. It is for requests that take much more memory than their size.
func CountHeld(local net.Addr, n int) (release func()) {
	a, ok := local.(gatedAddr)
	if !ok || a.conn.gate.memory.limit == 0 || a.conn.countedAs() == nil {
		return func() {}
	}

	m := &a.conn.gate.memory
	rule := a.conn.countedAs()
	a.conn.limitMemory(n)
	return func() {
		a.conn.received.Add(-int64(n))
		if m.counting.Load() {
			m.mu.Lock()
			defer m.mu.Unlock()
			m.sent[rule] = max(0, m.sent[rule]-int64(n))
		}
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
