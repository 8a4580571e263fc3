package node_test

import (
	"fmt"
	"runtime"
	"testing"

	"github.com/coordd/coordd/leases"
)

// BenchmarkMemory reports a leader's heap per lease, which includes its log and expiry timers.
func BenchmarkMemory(b *testing.B) {
	for b.Loop() {
		b.ReportMetric(heapPerLease(b, 100_000), "B/lease")
	}
}

func heapPerLease(b *testing.B, count int) float64 {
	ctx, session := b.Context(), startSession(b)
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
