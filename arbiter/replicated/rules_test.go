package replicated

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
)

// These schedules are too rare for random histories. Each returns whether the register stayed linearizable.
func TestRareSchedules(t *testing.T) {
	for name, tt := range map[string]struct {
		rule rules.Rule
		run  func(*lab) bool
	}{
		"P6 a read reaches a wiped store":          {rules.MarkerVerified, readOfWipedStore},
		"P7 a late write reaches a wiped store":    {rules.CreateEmpty, lateWriteToWipedStore},
		"P8 a node has missed a change":            {rules.GenerationFence, nodeMissesChange},
		"P9 a change follows an unfinished change": {rules.ChangeOverlaps, changeAfterUnfinishedChange},
		"P11 a write interrupts a rewrite":         {rules.MergedBallot, writeDuringRewrite},
	} {
		t.Run(name, func(t *testing.T) {
			for _, on := range []bool{true, false} {
				run(t, []int{a, b, c}, func(l *lab) {
					if !on {
						l.rules = rules.Without(tt.rule)
					}
					if got := tt.run(l); got != on {
						t.Errorf("rule enabled: %v, linearizable: %v", on, got)
					}
				})
			}
		})
	}
}

// only runs f while the other sites are down.
func (l *lab) only(x, y int, f func()) {
	for i := range l.sites {
		l.sites[i].down.Store(i != x && i != y)
	}
	f()
	time.Sleep(100 * time.Millisecond)
	for i := range l.sites {
		l.sites[i].down.Store(false)
	}
}

// Only A and B have a value. A is wiped, and a reader that verified it earlier reads A and C.
func readOfWipedStore(l *lab) bool {
	reader := l.client(a, b, c)
	l.expect(reader, "other", "")
	l.must(l.put(l.client(a, b, c), "k", "old"))
	time.Sleep(time.Second)
	l.only(a, b, func() {
		writer := l.client(a, b, c)
		l.must(l.put(writer, "k", "new"))
		writer.Wait() // or a repeat of these requests could reach C
	})
	l.expect(reader, "other", "")
	time.Sleep(100 * time.Millisecond)
	l.sites[a].wipe()
	var got string
	l.only(a, c, func() { got, _ = l.get(reader, "k") })
	return got != "old"
}

// A reader takes the wiped store's late copy of an old value for that store's vote.
func lateWriteToWipedStore(l *lab) bool {
	reader, replicas := l.client(a, b, c), l.replicas(a, b, c)
	l.expect(reader, "other", "")
	var held atomic.Bool
	arrive := make(chan struct{})
	linkOf(replicas[a]).before = func(string, bool) bool {
		if held.Load() {
			<-arrive
		}
		return true
	}
	writer := l.open(replicas)
	l.expect(writer, "other", "")
	time.Sleep(time.Second)
	l.only(b, c, func() {
		l.must(l.put(writer, "k", "first"))
		writer.Wait() // or a repeat of these requests could reach A before the late write
	})
	held.Store(true)
	write := arbiter.Write{Nonce: arbiter.NewNonce(), Data: []byte("old")}
	l.must(writer.CompareAndSwap(l.Context(), "k", 1, write))
	l.only(a, b, func() { l.must(l.put(l.client(a, b, c), "k", "new")) })
	l.sites[a].wipe()
	close(arrive)
	time.Sleep(100 * time.Millisecond)
	var got string
	l.only(a, c, func() { got, _ = l.get(reader, "k") })
	return got != "old"
}

// After ABC, AB, B, a node that knows only ABC reads A and C.
func nodeMissesChange(l *lab) bool {
	replicas := l.replicas(a, b, c)
	var blind atomic.Bool
	for _, r := range replicas {
		linkOf(r).before = func(key string, _ bool) bool { return key != markerKey || !blind.Load() }
	}
	stale := l.open(replicas)
	l.must(l.put(stale, "k", "old"))
	time.Sleep(time.Second)
	blind.Store(true)
	l.must(l.remove(c, a, b))
	l.only(b, b, func() { l.must(l.remove(a, b)) })
	l.must(l.put(l.client(b), "k", "new"))
	var got string
	l.only(a, c, func() { got, _ = l.get(stale, "k") })
	return got != "old"
}

// The removal of C stops before it has copied a value that only A and C have. Then A is removed.
func changeAfterUnfinishedChange(l *lab) bool {
	l.must(l.put(l.client(a, b, c), "k", "old"))
	time.Sleep(time.Second)
	l.only(a, c, func() { l.must(l.put(l.client(a, b, c), "k", "new")) })
	ctx, interrupt := context.WithCancel(l.Context())
	replicas := l.replicas(a, b)
	linkOf(replicas[b]).before = func(key string, write bool) bool {
		if key == "k" && write {
			interrupt()
		}
		return ctx.Err() == nil
	}
	if Remove(ctx, replicas, l.replica(c), Options{}) == nil {
		l.Fatal("the removal was not interrupted")
	}
	interrupt()
	_ = l.remove(a, b)
	got, _ := l.get(l.client(a, b), "k")
	return got == "new"
}

// A change rewrites a key of the only store, and a node writes it between prepare (P1) and accept (P2).
func writeDuringRewrite(l *lab) bool {
	l.must(l.init(d))
	l.must(l.put(l.client(d), "k", "old"))
	g := proposer{Store: l.client(d), key: "k"}
	l.expect(g.Store, "k", "old")
	set, p, err := g.prepare(l.Context(), 1)
	l.must(err)
	l.must(l.put(l.client(d), "k", "new"))
	l.expect(g.Store, "k", "new")
	_ = g.accept(l.Context(), set, p)
	got, _ := l.get(l.client(d), "k")
	return got == "new"
}
