package vclock

import (
	"fmt"
	"math/rand/v2"
	"testing"
)

// pair returns two concurrent clocks with the same n actors.
func pair(n int) (Clock, Clock) {
	rng := rand.New(rand.NewPCG(uint64(n), 3))
	a, b := make([]Entry, n), make([]Entry, n)
	for i := range n {
		a[i] = Entry{randomActor(rng), 1 + rng.Uint64N(1_000_000)}
		b[i] = Entry{a[i].Actor, 1 + rng.Uint64N(1_000_000)}
	}
	return NewClock(a...), NewClock(b...)
}

var sizes = []int{4, 16, 64, 256, 1024, 4096}

// BenchmarkCompare measures the worst case: the clocks differ only in their last entry.
func BenchmarkCompare(b *testing.B) {
	for _, n := range sizes {
		b.Run(fmt.Sprintf("entries=%d", n), func(b *testing.B) {
			x, _ := pair(n)
			last := x.entries[n-1]
			y := NewClock(x.entries...).With(last.Actor, last.Counter+1)
			b.ReportAllocs()
			for b.Loop() {
				if x.Compare(y) != Before {
					b.Fatal("not before")
				}
			}
		})
	}
}

func BenchmarkMerge(b *testing.B) {
	for _, n := range sizes {
		b.Run(fmt.Sprintf("entries=%d", n), func(b *testing.B) {
			x, y := pair(n)
			b.ReportAllocs()
			for b.Loop() {
				x.Merge(y)
			}
		})
	}
}

// BenchmarkContext reports the encoded size of a context after many restarts, with and without
// compaction.
func BenchmarkContext(b *testing.B) {
	for _, starts := range sizes {
		for _, compacted := range []bool{false, true} {
			b.Run(fmt.Sprintf("starts=%d/compacted=%v", starts, compacted), func(b *testing.B) {
				rng := rand.New(rand.NewPCG(uint64(starts), 5))
				var s State[int]
				for i := range starts {
					a := randomActor(rng)
					s = s.Write(s.Context, Dot{a, uint64(1000 + i)}, i)
					if compacted {
						s = s.Compact(func(x Actor) bool { return x != a })
					}
				}
				var buf []byte
				b.ReportAllocs()
				for b.Loop() {
					buf = s.Context.AppendBinary(buf[:0])
				}
				b.ReportMetric(float64(len(buf)), "bytes/message")
				b.ReportMetric(float64(s.Context.Len()), "entries")
			})
		}
	}
}
