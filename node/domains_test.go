package node_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/node"
)

// delegateClients returns an embedded and a remote client of a one-member cluster.
func delegateClients(tb testing.TB) map[string]*client.Client {
	n, err := node.New(node.Config{Name: "n1", InMemory: true, Listen: ports.Address(tb), Bootstrap: true})
	if err == nil {
		err = n.Start(tb.Context())
	}
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() { n.Close(context.Background()) })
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
	}{{"embedded", "@jobs/42", 15}, {"remote", "@jobs/42", 110}, {"remote", "replicated", 190}} {
		if got := testing.AllocsPerRun(2000, func() {
			acquireAndRelease(t, clients[c.client], c.name)
		}); got > c.limit {
			t.Errorf("%s %s: got %v allocations, want at most %v", c.client, c.name, got, c.limit)
		}
	}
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
