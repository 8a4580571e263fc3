package node_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
)

// startDelegate starts a one-member cluster.
func startDelegate(tb testing.TB) *node.Node {
	n, err := node.New(node.Config{Name: "n1", InMemory: true, Listen: ports.Address(tb), Bootstrap: true})
	if err == nil {
		err = n.Start(tb.Context())
	}
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() { n.Close(context.Background()) })
	return n
}

// delegateClients returns an embedded and a remote client of a one-member cluster.
func delegateClients(tb testing.TB) map[string]*client.Client {
	n := startDelegate(tb)
	remote, err := client.Dial([]string{n.Address()})
	if err != nil {
		tb.Fatal(err)
	}
	clients := map[string]*client.Client{"embedded": client.New(n), "remote": remote}
	for _, c := range clients {
		tb.Cleanup(func() { c.Close(context.Background()) })
		acquireAndRelease(tb, c, "@jobs/first")
	}
	return clients
}

func acquireAndRelease(tb testing.TB, c *client.Client, name string) {
	l, err := c.Acquire(context.Background(), name)
	if err == nil {
		err = l.Release(context.Background())
	}
	if err != nil {
		tb.Error(err)
	}
}

// The counts include the member and gRPC. This test is not parallel, because they are per process.
func TestAllocationsPerPair(t *testing.T) {
	if race.Enabled {
		t.Skip("the race detector allocates")
	}
	clients := delegateClients(t)
	for _, c := range []struct {
		client, name string
		limit        float64
	}{{"embedded", "@jobs/42", 2}, {"remote", "@jobs/42", 110}, {"remote", "replicated", 190}} {
		if got := testing.AllocsPerRun(2000, func() {
			acquireAndRelease(t, clients[c.client], c.name)
		}); got > c.limit {
			t.Errorf("%s %s: got %v allocations, want at most %v", c.client, c.name, got, c.limit)
		}
	}
}

// Every step races with the others, and with the timer that tracks the leases.
func TestDirectPathUnderConcurrentCalls(t *testing.T) {
	n := startDelegate(t)
	var holders [4]atomic.Int32
	for range 20 {
		c := client.New(n)
		var pairs atomic.Int32
		var workers sync.WaitGroup
		for i := range 2 * len(holders) {
			workers.Go(func() {
				for holder := &holders[i/2]; ; {
					l, err := c.Acquire(t.Context(), fmt.Sprintf("@d%d/%d", i/4, i/2), client.WithManualRelease())
					if err != nil {
						if !errors.Is(err, leases.ErrClosed) {
							t.Error(err)
						}
						return
					}
					if holder.Add(1) != 1 {
						t.Errorf("%s has two holders", l.Name())
					}
					workers.Go(func() { _, _ = l.Proof(), l.Err(); <-l.Done() })
					holder.Add(-1)
					workers.Go(func() { l.Release(context.Background()) })
					if err := l.Release(context.Background()); err != nil {
						t.Error(err)
					}
					if pairs.Add(1) == 300 {
						workers.Go(func() { c.Close(context.Background()) })
					}
				}
			})
		}
		workers.Wait()
		for _, prefix := range []string{"@d0/", "@d1/"} {
			if page, err := n.List(t.Context(), prefix, "", 10); err != nil || len(page.Leases) > 0 {
				t.Fatalf("after Close: got %+v, %v, want no leases", page.Leases, err)
			}
		}
	}
}

// BenchmarkDomains runs one worker per processor, each in its own domain. Use it with -cpu.
func BenchmarkDomains(b *testing.B) {
	c := delegateClients(b)["embedded"]
	var workers atomic.Int32
	b.ResetTimer()
	b.RunParallel(func(pb *testing.PB) {
		for name := fmt.Sprintf("@d%d/42", workers.Add(1)); pb.Next(); {
			acquireAndRelease(b, c, name)
		}
	})
}

func BenchmarkDelegatedPair(b *testing.B) {
	for kind, c := range delegateClients(b) {
		b.Run(kind, func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				acquireAndRelease(b, c, "@jobs/42")
			}
		})
		b.Run(kind+"-parallel", func(b *testing.B) {
			var workers atomic.Int32
			b.ReportAllocs()
			b.SetParallelism(256)
			b.RunParallel(func(pb *testing.PB) {
				for name := fmt.Sprint("@jobs/", workers.Add(1)); pb.Next(); {
					acquireAndRelease(b, c, name)
				}
			})
		})
	}
}
