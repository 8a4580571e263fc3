package node_test

import (
	"context"
	"fmt"
	"runtime"
	"testing"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
)

// BenchmarkMemory reports a leader's heap per lease, which includes its log and expiry timers.
func BenchmarkMemory(b *testing.B) {
	for b.Loop() {
		b.ReportMetric(heapPerLease(b, 100_000), "B/lease")
	}
}

func heapPerLease(b *testing.B, count int) float64 {
	ctx := b.Context()
	n, err := node.New(node.Config{Name: "n1", InMemory: true, Listen: "127.0.0.1:0", Bootstrap: true})
	if err != nil {
		b.Fatal(err)
	}
	if err := n.Start(ctx); err != nil {
		b.Fatal(err)
	}
	defer n.Close(context.Background())
	if err := n.WaitReady(ctx); err != nil {
		b.Fatal(err)
	}
	session, err := n.Open(ctx, leases.NewID(), "", func(leases.Event) {})
	if err != nil {
		b.Fatal(err)
	}
	defer session.Close()
	var before, after runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&before)
	for i := range count {
		req := leases.AcquireRequest{Name: fmt.Sprint("lease/", i), Attempt: leases.NewID(), TTL: leases.MaxTTL}
		if _, err := session.Acquire(ctx, req); err != nil {
			b.Fatal(err)
		}
	}
	runtime.GC()
	runtime.ReadMemStats(&after)
	return float64(after.HeapAlloc-before.HeapAlloc) / float64(count)
}
