package causal

import (
	"fmt"
	"slices"
	"testing"

	"github.com/coordd/coordd/vclock"
)

// group returns a clock with the given number of actors.
func group(actors int) vclock.Clock {
	var entries []vclock.Entry
	for range actors {
		entries = append(entries, vclock.Entry{Actor: vclock.NewActor(), Counter: 1000})
	}
	return vclock.NewClock(entries...)
}

// BenchmarkDeliver measures in-order delivery for several clock sizes.
func BenchmarkDeliver(b *testing.B) {
	for _, actors := range []int{5, 100, 1000} {
		b.Run(fmt.Sprintf("actors=%d", actors), func(b *testing.B) { deliver(b, group(actors), 256, false) })
	}
}

// BenchmarkDeliverHeld receives each block of 256 messages in reverse.
func BenchmarkDeliverHeld(b *testing.B) { deliver(b, group(5), 256, true) }

func deliver(b *testing.B, seen vclock.Clock, block int, reversed bool) {
	from, to := endpoint(b, Config{Seen: seen}), endpoint(b, Config{Seen: seen})
	payload := make([]byte, 256)
	b.ReportAllocs()
	delivered := 0
	for n := 0; n < b.N; n += block {
		b.StopTimer()
		frames := make([][]byte, block)
		for i := range frames {
			_, frames[i], _ = from.Publish(payload)
		}
		if reversed {
			slices.Reverse(frames)
		}
		b.StartTimer()
		for _, frame := range frames {
			out, _, err := to.Receive(frame)
			if err != nil {
				b.Fatal(err)
			}
			delivered += len(out)
		}
	}
	if delivered < b.N {
		b.Fatalf("got %d of %d", delivered, b.N)
	}
	b.ReportMetric(float64(delivered)/b.Elapsed().Seconds(), "msgs/s")
}

func BenchmarkPublish(b *testing.B) {
	e := endpoint(b, Config{Seen: group(5)})
	payload := make([]byte, 256)
	b.ReportAllocs()
	for b.Loop() {
		if _, _, err := e.Publish(payload); err != nil {
			b.Fatal(err)
		}
	}
}
