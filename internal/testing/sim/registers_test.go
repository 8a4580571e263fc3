package sim

import (
	"context"
	"fmt"
	"sync"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/registers"
	"github.com/coordd/coordd/internal/testing/backuptest"
	"github.com/coordd/coordd/leases"
)

// lossyArbiter gives each node a registers.Store, so that scripts can delete registers.
type lossyArbiter struct {
	*arbiter.Memory
	s      *Sim
	mu     sync.Mutex // serializes the checks, because a recovery writes the shards concurrently
	stores map[*authority.Machine]*registers.Store
}

func newLossyArbiter(s *Sim) *lossyArbiter {
	l := &lossyArbiter{Memory: arbiter.NewMemory(), s: s, stores: map[*authority.Machine]*registers.Store{}}
	for i, reg := range s.arbiter.regs[:1+s.params.Shards.Count] {
		_ = l.Memory.CompareAndSwap(context.Background(), l.key(i), 0, arbiter.Write{Nonce: reg.Nonce, Data: reg.Data})
	}
	s.arbiter.readThrough = func(n *node, key int) (arbiter.Register, error) {
		return l.store(n).Load(context.Background(), l.key(key))
	}
	s.arbiter.writeThrough = func(c *write) error {
		return l.store(c.node).CompareAndSwap(context.Background(), l.key(c.key), c.from, c.value)
	}
	return l
}

func (l *lossyArbiter) store(n *node) *registers.Store {
	if l.stores[n.machine] == nil {
		l.stores[n.machine] = registers.NewStore(registers.Config{
			Store: l, Rules: l.s.rules,
			Cluster: func() (leases.ID, bool) { return n.cluster, !n.cluster.IsZero() },
		})
		for _, other := range l.stores { // as if one node kept its disk
			l.stores[n.machine].Raise(other.Snapshot().Floors)
		}
	}
	return l.stores[n.machine]
}

func (l *lossyArbiter) key(i int) string {
	switch {
	case i == rootKey:
		return authority.RootKey
	case i <= int(l.s.params.Shards.Count):
		return authority.ShardKey(uint32(i - 1))
	}
	return fmt.Sprint("sim/", i)
}

// CompareAndSwap also shows the write to the invariant checks.
func (l *lossyArbiter) CompareAndSwap(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
	err := l.Memory.CompareAndSwap(ctx, key, from, w)
	l.mu.Lock()
	defer l.mu.Unlock()
	for i, old := range l.s.arbiter.regs[:1+l.s.params.Shards.Count] {
		if err == nil && key == l.key(i) {
			l.s.arbiter.regs[i], _ = l.Load(ctx, key)
			l.s.written(i, old.Data, l.s.arbiter.regs[i])
		}
	}
	return err
}

func (l *lossyArbiter) lose(key int) stage {
	return do(fmt.Sprint("register ", key, " is deleted"), func() { l.Delete(l.key(key)) })
}

func (l *lossyArbiter) recover() stage {
	return do("the operator recovers the registers", func() {
		r := registers.Recovery{Copies: l.s.arbiter.regs[:1], Rules: l.s.rules}
		_, err := r.Plan(wallTime)
		if err == nil {
			err = r.Apply(context.Background(), l)
		}
		if err != nil {
			l.s.violate("script", "recovery: %v", err)
		}
	})
}

func (s *Sim) loseAllMemory() stage {
	return do("all nodes restart without data", func() {
		for _, n := range s.nodes {
			n.crash(true)
			n.start()
		}
	})
}

// holdsInFallback isolates all nodes and lets client a acquire x from n1 in fallback mode.
func (s *Sim) holdsInFallback() []stage {
	return stages(
		do("all nodes are isolated", func() { s.isolate(0); s.isolate(1) }),
		s.loseAllMemory(),
		s.gets(a, x, 1, s.lease),
	)
}

func shardsCreated(s *Sim) {
	l := newLossyArbiter(s)
	s.script(stages(
		s.settled(0),
		s.holdsInFallback(),
		l.lose(1+s.shardOf(leaseNames[x])), s.loseAllMemory(), s.tries(b, x, s.lease, s.lease),
		l.recover(),
	)...)
}

func versionFloors(s *Sim) {
	l := newLossyArbiter(s)
	var backup backuptest.Backup
	s.script(stages(
		s.settled(0), s.holdsInFallback(),
		do("the table is backed up", func() { backup = backuptest.Take(l.Memory) }),
		s.gets(b, x+1, 1, s.lease),
		do("the shards are restored while all nodes restart", func() {
			backup.Restore(l.Memory, authority.ShardPrefix)
			for _, n := range s.nodes {
				n.crash(false)
				n.start()
			}
		}),
		s.tries(a, x+1, s.lease, s.lease), l.recover(),
	)...)
}

func recoverySeals(s *Sim) {
	l := newLossyArbiter(s)
	s.script(stages(
		s.settled(0), s.holdsInFallback(),
		do("n1 stops reading the root register", func() { s.arbiter.rootHiddenFrom = s.nodes[1] }),
		s.wait(s.lease), l.lose(rootKey), l.recover(), s.gets(b, x, 2, s.lease),
	)...)
}

func recoveryTakeover(s *Sim) {
	l := newLossyArbiter(s)
	s.script(stages(
		s.settled(0), s.gets(a, x, 0, s.lease), s.wait(s.lease),
		do("only the new node n3 reaches the arbiter", func() {
			for _, n := range s.nodes[:3] {
				n.arbiterCut = forever
			}
			s.isolate(3)
			s.connectOnly(b, 3)
			s.nodes[3].start()
		}),
		s.wait(s.lease), l.lose(rootKey), l.recover(), s.tries(b, x, s.lease, 5*s.lease),
	)...)
}
