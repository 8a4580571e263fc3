package checkpointsync

import (
	"fmt"
	"runtime"
	"testing"

	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

const benchKeys = 100_000 // 1 KiB each

// filledStore returns a store with benchKeys keys, 100 per lease, and the handles that wrote them.
func filledStore(b *testing.B) (*Store, []*handle) {
	b.Helper()
	s := NewStore(vclock.Actor{1}, checkpoints.DefaultLimits(), nil)
	handles := make([]*handle, benchKeys)
	data := string(make([]byte, 1024))
	for i := range handles {
		h := newHandle(checkpoints.Key{Lease: fmt.Sprintf("job-%04d", i/100), Name: fmt.Sprintf("part-%02d", i%100)},
			5, 1)
		handles[i] = h
		p := h.next(data)
		v, err := s.Put(p, nil, "node-a", "site-a", 1)
		if err != nil {
			b.Fatal(err)
		}
		h.accepted(p, v)
	}
	return s, handles
}

func heap() uint64 {
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return m.HeapAlloc
}

// BenchmarkMemory reports the real and the accounted size of local and replicated checkpoints.
func BenchmarkMemory(b *testing.B) {
	for b.Loop() {
		empty := heap()
		s, _ := filledStore(b)
		b.ReportMetric(float64(heap()-empty)/benchKeys, "B/checkpoint") // excludes the handles
		b.ReportMetric(float64(s.Bytes())/benchKeys, "counted-B/checkpoint")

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
		b.ReportMetric(float64(heap()-before)/benchKeys, "joined-B/checkpoint")
		runtime.KeepAlive(s)
		runtime.KeepAlive(joined)
	}
}

func BenchmarkPut(b *testing.B) {
	s, handles := filledStore(b)
	data := string(make([]byte, 1024))
	b.ReportAllocs()
	i := 0
	for b.Loop() {
		h := handles[i%benchKeys]
		i += 7919
		p := h.next(data)
		v, err := s.Put(p, nil, "node-a", "site-a", 1)
		if err != nil {
			b.Fatal(err)
		}
		h.accepted(p, v)
	}
}

func BenchmarkJoin(b *testing.B) {
	s, handles := filledStore(b)
	other := NewStore(vclock.Actor{2}, checkpoints.DefaultLimits(), nil)
	h := handles[0]
	other.Join(h.key, s.State(h.key))
	h.readFrom(other)
	if _, err := other.Put(h.next("next"), nil, "node-b", "site-b", 1); err != nil {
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
	s, handles := filledStore(b)
	encoded := AppendState(nil, s.State(handles[0].key))
	b.Run("append", func(b *testing.B) {
		var out []byte
		for b.Loop() {
			out = AppendState(out[:0], s.State(handles[0].key))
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
