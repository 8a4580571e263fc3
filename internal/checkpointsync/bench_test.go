package checkpointsync

import (
	"fmt"
	"runtime"
	"testing"

	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

const benchmarked = 100_000 // checkpoints, of 1 KiB

// filled is a store with all of them, 100 to a lease, and the hands that put them.
func filled(b *testing.B) (*Store, []*hand) {
	b.Helper()
	s := NewStore(vclock.Actor{1}, checkpoints.DefaultLimits(), nil)
	hands := make([]*hand, benchmarked)
	data := string(make([]byte, 1024))
	for i := range hands {
		h := newHand(checkpoints.Key{Lease: fmt.Sprintf("job-%04d", i/100), Name: fmt.Sprintf("part-%02d", i%100)}, 5, 1)
		hands[i] = h
		p := h.next(data)
		v, err := s.Put(p, "node-a", "site-a", 1)
		if err != nil {
			b.Fatal(err)
		}
		h.took(p, v)
	}
	return s, hands
}

func heap() uint64 {
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return m.HeapAlloc
}

// What a checkpoint takes in memory, as its store counts it, and as it came from another
// member.
func BenchmarkMemory(b *testing.B) {
	for b.Loop() {
		empty := heap()
		s, _ := filled(b)
		b.ReportMetric(float64(heap()-empty)/benchmarked, "B/checkpoint") // the hands are gone
		b.ReportMetric(float64(s.Bytes())/benchmarked, "counted-B/checkpoint")

		before := heap()
		joined := NewStore(vclock.Actor{2}, checkpoints.DefaultLimits(), nil)
		var message []byte
		for k, state := range s.Keys() {
			message = AppendState(AppendKey(message[:0], k), state)
			key, rest, err := ReadKey(message)
			if err != nil {
				b.Fatal(err)
			}
			read, _, err := ReadState(rest, DefaultDecodeLimits())
			if err != nil {
				b.Fatal(err)
			}
			joined.Join(key, read)
		}
		b.ReportMetric(float64(heap()-before)/benchmarked, "joined-B/checkpoint")
		runtime.KeepAlive(s)
		runtime.KeepAlive(joined)
	}
}

// A Put that replaces one of 100,000.
func BenchmarkPut(b *testing.B) {
	s, hands := filled(b)
	data := string(make([]byte, 1024))
	b.ReportAllocs()
	i := 0
	for b.Loop() {
		h := hands[i%benchmarked]
		i += 7919
		p := h.next(data)
		v, err := s.Put(p, "node-a", "site-a", 1)
		if err != nil {
			b.Fatal(err)
		}
		h.took(p, v)
	}
}

// A join of what another member has put last, and one of nothing new.
func BenchmarkJoin(b *testing.B) {
	s, hands := filled(b)
	other := NewStore(vclock.Actor{2}, checkpoints.DefaultLimits(), nil)
	h := hands[0]
	other.Join(h.key, s.State(h.key))
	h.see(other)
	if _, err := other.Put(h.next("next"), "node-b", "site-b", 1); err != nil {
		b.Fatal(err)
	}
	before, after := s.State(h.key), other.State(h.key)
	for _, tt := range []struct {
		name string
		from checkpoints.State
	}{{"new", before}, {"known", after}} {
		b.Run(tt.name, func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				s.Replace(h.key, tt.from)
				s.Join(h.key, after)
			}
		})
	}
}

func BenchmarkCodec(b *testing.B) {
	s, hands := filled(b)
	encoded := AppendState(nil, s.State(hands[0].key))
	b.Run("append", func(b *testing.B) {
		var out []byte
		for b.Loop() {
			out = AppendState(out[:0], s.State(hands[0].key))
		}
	})
	b.Run("read", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			if _, _, err := ReadState(encoded, DefaultDecodeLimits()); err != nil {
				b.Fatal(err)
			}
		}
	})
}
