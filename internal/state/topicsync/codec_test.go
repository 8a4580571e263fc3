package topicsync

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/golden"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/topics"
)

func encode(frames ...frame) (b []byte) {
	for _, f := range frames {
		b = f.append(b)
	}
	return b
}

var (
	actorX, actorY = vclock.Actor{101}, vclock.Actor{102}
	seven          = vclock.UpTo(actorX, 7)
)

func sampleMessage() *topics.Message {
	return &topics.Message{
		Topic: "t", Dot: vclock.Dot{Actor: actorX, Counter: 8}, After: seven.Union(vclock.UpTo(actorY, 1)),
		ID:      topics.ID{Publisher: [16]byte{7}, Count: 3},
		Payload: []byte("payload"), Node: "m0", Site: "east", At: 1_700_000_000_000,
	}
}

func TestFramesRoundTrip(t *testing.T) {
	all := []frame{
		&digest{topic: "t", has: seven, floor: vclock.UpTo(actorX, 2), query: 5, response: 9, want: true, end: true},
		&digest{topic: topics.Journal},
		&records{
			topic: "t", messages: []agedMessage{
				{sampleMessage(), time.Second}, {
					&topics.Message{Topic: "t", Dot: vclock.Dot{Actor: actorY, Counter: 1}}, 0,
				},
			},
		},
		initDone{},
	}
	b := encode(all...)
	golden.Encodings(t, "frames-level1", b)
	got, err := decode(b)
	if err != nil || len(got) != len(all) || !bytes.Equal(encode(got...), b) {
		t.Fatalf("got %d frames, %v, want those that were encoded", len(got), err)
	}
	m := got[2].(*records).messages[0]
	want(t, "message", *m.Message, *sampleMessage())
	want(t, "age", m.age, time.Second)
	for n := range len(b) {
		if frames, err := decode(b[:n]); err == nil && !bytes.Equal(encode(frames...), b[:n]) {
			t.Errorf("first %d of %d bytes: got %d frames, want an error or a valid prefix", n, len(b), len(frames))
		}
	}
}

func drawContext(t *rapid.T, actors ...vclock.Actor) vclock.Context {
	all := make([]vclock.Interval, rapid.IntRange(0, 8).Draw(t, "intervals"))
	for i := range all {
		from := rapid.Uint64Range(1, 40).Draw(t, "from")
		all[i] = vclock.Interval{
			Actor: rapid.SampledFrom(actors).Draw(t, "actor"), From: from,
			To: from + rapid.Uint64Range(0, 5).Draw(t, "more"),
		}
	}
	return vclock.NewContext(all...)
}

func TestFramesAreCanonical(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		d := &digest{
			topic: rapid.StringMatching(`[a-z/]{1,20}`).Draw(t, "topic"), has: drawContext(t, actorX, actorY),
			query: rapid.Uint64Max(vclock.MaxCounter).Draw(t, "query"), want: rapid.Bool().Draw(t, "want"),
		}
		d.floor = d.has.Minus(drawContext(t, actorX, actorY))
		m := &topics.Message{
			Topic: d.topic, Dot: vclock.Dot{
				Actor: actorX, Counter: rapid.Uint64Range(100, vclock.MaxCounter).Draw(t, "counter"),
			}, After: drawContext(t, actorX, actorY),
			Payload: rapid.SliceOfN(rapid.Byte(), 1, 100).Draw(t, "payload"),
			Site:    rapid.StringN(0, 9, 30).Draw(t, "site"), At: rapid.Int64Range(0, vclock.MaxCounter).Draw(t, "at"),
		}
		b := encode(d, &records{topic: d.topic, messages: []agedMessage{{m, time.Minute}}}, initDone{})
		got, err := decode(b)
		if err != nil || !bytes.Equal(encode(got...), b) {
			t.Fatalf("got %d frames, %v, want those that were encoded", len(got), err)
		}
		if g := *got[0].(*digest); !g.has.Equal(d.has) || !g.floor.Equal(d.floor) || g.topic != d.topic ||
			g.query != d.query || g.want != d.want {
			t.Fatalf("got %+v, want %+v", g, *d)
		}
		if g := got[1].(*records).messages[0].Message; fmt.Sprint(*g) != fmt.Sprint(*m) {
			t.Fatalf("got %v, want %v", *g, *m)
		}
		if n := len(AppendMessage(nil, m)); n > maxEncodedSize(m) {
			t.Fatalf("a message takes %d bytes, want at most %d", n, maxEncodedSize(m))
		}
	})
}

func malformedFrames(own vclock.Actor) map[string][]byte {
	message := func(change func(*topics.Message)) []byte {
		m := sampleMessage()
		change(m)
		return encode(&records{topic: "t", messages: []agedMessage{{m, 0}}})
	}
	header := append([]byte{kindDigest}, "\x01t"...)
	interval := func(a vclock.Actor, from, more uint64) []byte {
		return binary.AppendUvarint(binary.AppendUvarint(a[:], from), more)
	}
	has := func(intervals ...[]byte) []byte {
		return append(append(append([]byte(nil), header...), byte(len(intervals))),
			bytes.Join(append(intervals, []byte{0, 0, 0, 0}), nil)...)
	}
	return map[string][]byte{
		"unknown kind":         {99},
		"flags":                append(encode(&digest{topic: "t"})[:7], 8),
		"no name":              {kindDigest, 0, 0, 0, 0, 0, 0},
		"invalid name":         encode(&digest{topic: "a b"}),
		"unsorted":             has(interval(actorY, 1, 0), interval(actorX, 1, 0)),
		"overlapping":          has(interval(actorX, 1, 5), interval(actorX, 3, 5)),
		"adjoining":            has(interval(actorX, 1, 5), interval(actorX, 7, 5)),
		"huge":                 has(interval(actorX, 1, vclock.MaxCounter)),
		"many intervals":       append(append([]byte(nil), header...), 0xff, 0xff, 0x3),
		"floor exceeds has":    encode(&digest{topic: "t", has: seven, floor: vclock.UpTo(actorX, 8)}),
		"future dot in digest": encode(&digest{topic: "t", has: vclock.UpTo(own, 2)}),
		"future dot in After":  message(func(m *topics.Message) { m.After = vclock.UpTo(own, 2) }),
		"future message":       message(func(m *topics.Message) { m.Dot = vclock.Dot{Actor: own, Counter: 2} }),
		"depends on itself":    message(func(m *topics.Message) { m.After = vclock.UpTo(actorX, 8) }),
		"depends on a later dot": message(func(m *topics.Message) {
			m.After = vclock.Dots(vclock.Dot{Actor: actorX, Counter: 9})
		}),
		"no publisher":   message(func(m *topics.Message) { m.ID.Publisher = [16]byte{} }),
		"a long payload": message(func(m *topics.Message) { m.Payload = make([]byte, topics.MaxPayload+1) }),
		"a long site":    message(func(m *topics.Message) { m.Site = string(make([]byte, maxName+1)) }),
		"no actor":       message(func(m *topics.Message) { m.Dot.Actor = vclock.Actor{} }),
		"too long":       make([]byte, maxBatch+1),
	}
}

// newReceiver returns a member with one message and one connected peer.
func newReceiver() *node {
	w := newCluster(1, rules.Set{}, testLimits, "east", "west")
	w.nodes[0].mustPublish("t", "x", none)
	w.deliverAll()
	return w.nodes[0]
}

// snapshot formats the state that Receive can change.
func (n *node) snapshot() string {
	p := n.peers["id1"]
	s := fmt.Sprint(n.Topics(), len(n.logs), len(p.views), p.out.queue, len(p.out.pulls), n.bytes)
	for topic, v := range p.views {
		s += fmt.Sprint(topic, *v)
	}
	return s
}

// One malformed frame rejects the whole batch, including valid frames before it.
func TestMalformedBatchChangesNothing(t *testing.T) {
	n := newReceiver()
	good := encode(&digest{topic: "other", has: seven, want: true})
	before := n.snapshot()
	for name, b := range malformedFrames(n.actor) {
		for _, all := range [][]byte{b, append(good[:len(good):len(good)], b...)} {
			if err := n.Receive("id1", all); !errors.Is(err, ErrMalformed) {
				t.Errorf("%s: got %v, want ErrMalformed", name, err)
			}
			want(t, name, n.snapshot(), before)
		}
	}
	if err := n.Receive("id1", good); err != nil {
		t.Error(err)
	}
}

func FuzzReceive(f *testing.F) {
	n := newReceiver()
	for _, b := range malformedFrames(n.actor) {
		f.Add(b)
	}
	f.Add(encode(&digest{topic: "t", has: seven, query: 5, want: true}, initDone{}))
	f.Add(encode(&records{topic: "t", messages: []agedMessage{{sampleMessage(), time.Second}}}))
	f.Fuzz(func(t *testing.T, b []byte) {
		n := newReceiver()
		before := n.snapshot()
		if err := n.Receive("id1", b); err != nil {
			want(t, "after an error", n.snapshot(), before)
			return
		}
		frames, err := decode(b)
		if err != nil || !bytes.Equal(encode(frames...), b) {
			t.Fatalf("accepted non-canonical input (%v)", err)
		}
		for range 10 {
			n.Tick(n.now.Add(time.Second))
			m, ok := n.Next("id1")
			if !ok {
				continue
			}
			if _, err := decode(m); err != nil {
				t.Fatalf("sent an invalid batch: %v", err)
			}
		}
	})
}

// Messages of any size fit in batches, and an oversized context is truncated.
func TestBatchesRespectSizeLimit(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, "east", "west")
	a, b := w.nodes[0], w.nodes[1]
	w.partition(eastern)
	r := rand.New(rand.NewPCG(1, 1))
	for range 200 {
		if _, err, _ := a.publish(topics.Publish{Topic: "t", Payload: make([]byte, r.IntN(topics.MaxPayload+1))},
			1); err != nil {
			t.Fatal(err)
		}
	}
	var sparse []vclock.Interval
	for i := range uint64(2 * topics.MaxContext) {
		sparse = append(sparse, vclock.Interval{Actor: actorX, From: 2*i + 1, To: 2*i + 1})
	}
	a.mustPublish("gaps", "x", none) // one retained message
	a.log("gaps").markSeen(vclock.NewContext(sparse...))
	w.heal(eastern)
	w.quiesce()
	w.check(t)
	want(t, "messages", len(b.contents("t")), 200)
	want(t, "received", b.log("gaps").has.Len(), topics.MaxContext)
}

func TestPushOverflowFallsBackToPull(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, "east", "west")
	a, b := w.nodes[0], w.nodes[1]
	w.deliverAll()
	for range 100 {
		if _, err, _ := a.publish(topics.Publish{Topic: "t", Payload: make([]byte, topics.MaxPayload)}, 1); err != nil {
			t.Fatal(err)
		}
		if n := a.peers[b.ID].out.size; n > maxPushed {
			t.Fatalf("got %d bytes in the queue, want at most %d", n, maxPushed)
		}
	}
	w.deliverAll()
	w.check(t)
	want(t, "messages", len(b.contents("t")), 100)
}
