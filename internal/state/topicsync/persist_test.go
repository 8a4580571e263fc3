package topicsync

import (
	"math"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// disk stores the topic "t" of one member. A nil disk stores nothing.
type disk struct {
	header   Entry
	messages []Entry
	since    []clock.Instant // of each message
}

// flush stores at most limit unsaved entries. A lower limit is a write cut short by a crash.
func (d *disk) flush(n *node, limit int) {
	if d == nil {
		return
	}
	entries := n.TakeUnsaved("t")
	for _, e := range entries[:min(limit, len(entries))] {
		if e.Message != nil {
			d.messages, d.since = append(d.messages, e), append(d.since, n.now.Add(-e.Age))
			continue
		}
		for d.header = e; len(d.messages) > 0 && d.messages[0].Index < e.Index; {
			d.messages, d.since = d.messages[1:], d.since[1:]
		}
	}
}

func (d *disk) load(n *node) {
	if d == nil {
		return
	}
	for i := range d.messages {
		d.messages[i].Age = n.now.Sub(d.since[i])
	}
	var header []Entry
	if !d.header.Floor.IsEmpty() {
		header = append(header, d.header)
	}
	n.Restore(slices.Concat(header, d.messages), true)
}

// crashes runs one seed of publishes while any number of members crash, some of them with disks. It
// checks that a member that is caught up has every confirmed message that still exists, that disks
// lose no confirmed message, and that only messages that exist nowhere are reported as lost.
func crashes(seed uint64, broken rules.Set) error {
	sites := [][]string{{"east", "east", "east"}, {"east", "east", "west", "west"}}[seed%2]
	w := newCluster(seed, broken, topics.Limits{Messages: 12, Bytes: 1 << 20, Age: time.Hour}, sites...)
	allDisks := seed%4 < 2
	for _, n := range w.nodes {
		if allDisks || w.IntN(2) == 0 {
			n.disk = &disk{}
		}
	}
	existing := func() (all vclock.Context) {
		for _, n := range w.nodes {
			if n.Replica != nil && n.logs["t"] != nil {
				all = all.Union(n.logs["t"].has)
			} else if n.Replica == nil && n.disk != nil {
				all = all.Union(n.disk.header.Floor)
				for _, e := range n.disk.messages {
					all = all.Union(vclock.Dots(e.Message.Dot))
				}
			}
		}
		return all
	}
	var confirmed vclock.Context
	for round := 0; round < 12 && w.err == nil; round++ {
		for range 200 {
			w.step()
			if n := w.randomNode(); n.Replica != nil && w.IntN(10) == 0 {
				n.Publish(topics.Publish{Topic: "t"}, nil, peers.TwoSites, w.now.Add(time.Second),
					func(r peers.Receipt, err error) {
						if err == nil {
							confirmed = confirmed.Union(vclock.Dots(r.Dot))
						}
					})
			}
		}
		for _, n := range w.nodes {
			if n.Replica != nil {
				n.disk.flush(n, w.IntN(3))
				w.crash(n)
			}
		}
		if lost := confirmed.Minus(existing()); allDisks && !lost.IsEmpty() {
			w.fail("the disks lost the confirmed messages %v", lost)
		}
		position := confirmed
		confirmed = intersect(confirmed, existing())
		for _, n := range w.shuffled()[w.IntN(3):] {
			w.start(n, broken)
			w.connect(n)
		}
		for i := range 300 {
			w.step()
			if i%100 == 99 {
				w.advanceTime(peerTimeout)
			}
			n := w.randomNode()
			if n.Replica == nil {
				continue
			}
			if _, ok := n.CaughtUp(); ok && !n.log("t").has.Covers(confirmed) {
				w.fail("%s is caught up without %v", n.Name, confirmed.Minus(n.log("t").has))
			}
			if i%50 == 0 {
				n.Reader("t", position).Verify(w.now.Add(time.Second), func(lost vclock.Context, _ error) {
					if kept := intersect(lost, existing()); !kept.IsEmpty() {
						w.fail("%s reports %v as lost", n.Name, kept)
					}
				})
			}
		}
		for _, n := range w.nodes {
			if n.Replica == nil {
				w.start(n, broken)
				w.connect(n)
			}
		}
		w.quiesce()
		w.checkConverged("t")
		w.checkCausal("t")
		for _, n := range w.nodes {
			if missing, ok := n.CaughtUp(); !ok {
				w.fail("%s still waits for %v", n.Name, missing)
			}
		}
	}
	return w.err
}

func TestConfirmedMessagesSurviveCrashes(t *testing.T) {
	race.SkipSlow(t)
	for seed := range tier.Seeds(t, tier.Sample[uint64](4, 20), 200) {
		if err := crashes(seed, rules.Set{}); err != nil {
			t.Fatalf("seed %d: %v", seed, err)
		}
	}
}

func TestRestartKeepsIDsAndAges(t *testing.T) {
	w := newCluster(1, rules.Set{}, topics.Limits{Messages: 10, Bytes: 1 << 20, Age: time.Hour}, "east")
	n := w.nodes[0]
	n.disk = &disk{}
	p := topics.Publish{Topic: "t", Payload: []byte("x"), ID: topics.ID{Publisher: [16]byte{1}, Count: 1}}
	first, _, _ := n.publish(p, peers.Local)
	w.advanceTime(40 * time.Minute)
	n.disk.flush(n, math.MaxInt)
	w.restart(n, rules.Set{})
	retry, err, _ := n.publish(p, peers.Local)
	want(t, "retry", []any{retry.Dot, err, len(n.contents("t"))}, []any{first.Dot, nil, 1})
	w.advanceTime(21 * time.Minute)
	want(t, "missed after an hour", n.Read("t", none, 10).Missed, first.Context)
}

func TestCaughtUpAfterRestart(t *testing.T) {
	for _, disks := range []bool{true, false} {
		w := newCluster(1, rules.Set{}, testLimits, "east", "east", "east")
		a, b := w.nodes[0], w.nodes[1]
		if disks {
			a.disk, b.disk = &disk{}, &disk{}
		}
		check := func(when string, wantOK bool) {
			t.Helper()
			if missing, ok := a.CaughtUp(); ok != wantOK {
				t.Errorf("disks: %v, %s: got %v, %v, want %v", disks, when, missing, ok, wantOK)
			}
		}
		w.crash(w.nodes[2])
		w.restart(a, rules.Set{})
		w.restart(b, rules.Set{})
		w.deliverAll()
		check("the third member may still connect", false)
		w.advanceTime(peerTimeout)
		check("two of three", disks)
		w.restart(w.nodes[2], rules.Set{})
		check("fetching from the third", false)
		w.deliverAll()
		check("all three", true)
		w.crash(b)
		w.crash(w.nodes[2])
		check("alone afterward", true)
	}
}

func TestDiscardKeepsCountersAndIndexes(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, "east")
	n := w.nodes[0]
	n.disk = &disk{}
	n.mustPublish("t", "old", none)
	n.disk.flush(n, math.MaxInt)
	n.Discard()
	want(t, "after Discard", []any{len(n.Topics()), n.Bytes()}, []any{0, 0})
	want(t, "counter", n.mustPublish("t", "new", none).Counter, 2)
	n.disk.flush(n, math.MaxInt)
	w.restart(n, rules.Set{})
	want(t, "after a restart", n.Read("t", none, 10).texts(), []string{"new"})
}
