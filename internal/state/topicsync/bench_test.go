package topicsync

import (
	"testing"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

var payload = make([]byte, 100)

// BenchmarkPublish publishes to a full topic in a cluster of five members.
func BenchmarkPublish(b *testing.B) {
	w := newCluster(1, rules.Set{}, testLimits, twoSites...)
	w.deliverAll()
	var own vclock.Context
	for n := uint64(1); b.Loop(); n++ {
		r, err, _ := w.nodes[n%5].publish(topics.Publish{
			Topic: "t", Payload: payload, After: own, ID: topics.ID{Publisher: [16]byte{1}, Count: n},
		}, peers.Local)
		if err != nil {
			b.Fatal(err)
		}
		own = vclock.Dots(r.Dot)
		w.deliverAll()
	}
}

// BenchmarkPull measures an empty member fetching 10,000 messages from five peers.
func BenchmarkPull(b *testing.B) {
	sites := append([]string{"west"}, twoSites...)
	w := newCluster(1, rules.Set{}, testLimits, sites...)
	w.partition(func(n *node) bool { return n == w.nodes[0] })
	for i := range 10_000 {
		n := w.nodes[1+i%5]
		n.mustPublish("t", string(payload), n.log("t").has)
		if i%10 == 0 {
			w.deliverAll()
		}
	}
	w.quiesce()
	for b.Loop() {
		w.restart(w.nodes[0], rules.Set{})
		w.bytes = 0
		w.heal(func(n *node) bool { return n == w.nodes[0] })
		w.deliverAll()
		if got := len(w.nodes[0].contents("t")); got != 10_000 {
			b.Fatalf("got %d messages, want 10000", got)
		}
		b.ReportMetric(float64(w.bytes)/10_000-float64(len(payload)), "overhead-B/msg")
		w.partition(func(n *node) bool { return n == w.nodes[0] })
	}
}

// BenchmarkRead reads 10,000 messages in batches of 100.
func BenchmarkRead(b *testing.B) {
	w := newCluster(1, rules.Set{}, testLimits, "east")
	n := w.nodes[0]
	for range 10_000 {
		n.mustPublish("t", string(payload), none)
	}
	for b.Loop() {
		count := 0
		for r := n.Reader("t", none); ; {
			batch := r.Read(100)
			count += len(batch.Deliveries)
			if !batch.More {
				break
			}
		}
		if count != 10_000 {
			b.Fatalf("got %d messages, want 10000", count)
		}
	}
}
