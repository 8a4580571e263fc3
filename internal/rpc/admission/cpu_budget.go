package admission

import (
	"sync"
	"time"
)

// LimitCPU slows down connections without a reconnect ticket while the process uses most of its cpus, which
// may be a fraction and may change. used returns its CPU time so far. Call LimitCPU before the first connection.
//
// A key exchange is a small part of what a new client costs. If they ran at full speed, the work that
// follows them would delay the heartbeats, and the election would not end before the leases.
func (g *Gate) LimitCPU(cpus func() float64, used func() time.Duration) {
	b := &cpuBudget{cpus: cpus, used: used, lastAt: time.Now(), lastUsed: used()}
	share := func(part float64) func(time.Duration) time.Duration {
		factor := float64(queueSlots()) / part
		return func(turn time.Duration) time.Duration {
			return min(b.owed(), time.Duration(float64(turn)*factor/cpus()))
		}
	}
	g.handshakes.hello.pause = share(busyHelloShare)
	g.handshakes.finish.pause, g.anonymous.pause = share(busyShare), share(busyShare)
}

// cpuBudget is a token bucket of CPU time. It is safe for concurrent use.
type cpuBudget struct {
	cpus func() float64
	used func() time.Duration

	mu             sync.Mutex // guards the fields below
	lastAt         time.Time
	lastUsed, debt time.Duration
}

// owed returns how long the process would have to be idle to be within busyLevel.
func (b *cpuBudget) owed() time.Duration {
	b.mu.Lock()
	defer b.mu.Unlock()
	if elapsed := time.Since(b.lastAt); elapsed >= quantum { // used is a system call
		used := b.used()
		rate := busyLevel * b.cpus()
		b.debt = min(max(b.debt+time.Duration(float64(used-b.lastUsed)/rate)-elapsed, -cpuWindow), cpuWindow)
		b.lastAt = b.lastAt.Add(elapsed)
		b.lastUsed = used
	}
	return max(b.debt, 0)
}
