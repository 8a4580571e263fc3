package causal

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/coordd/coordd/vclock"
)

func actor(b byte) vclock.Actor { return vclock.Actor{b} }

func dot(b byte, n uint64) vclock.Dot { return vclock.Dot{Actor: actor(b), Counter: n} }

// clock returns a clock with counters for actors 'a', 'b' and so on.
func clock(counters ...uint64) vclock.Clock {
	var entries []vclock.Entry
	for i, n := range counters {
		entries = append(entries, vclock.Entry{Actor: actor('a' + byte(i)), Counter: n})
	}
	return vclock.NewClock(entries...)
}

func endpoint(t testing.TB, c Config) *Endpoint {
	t.Helper()
	e, err := New(c)
	if err != nil {
		t.Fatal(err)
	}
	return e
}

func publish(t testing.TB, e *Endpoint, payload string) []byte {
	t.Helper()
	_, frame, err := e.Publish([]byte(payload))
	if err != nil {
		t.Fatal(err)
	}
	return frame
}

// receive passes frames to e and returns the delivered payloads and missed ranges.
func receive(t testing.TB, e *Endpoint, frames ...[]byte) (delivered []string) {
	t.Helper()
	for _, f := range frames {
		out, _, err := e.Receive(f)
		if err != nil {
			t.Fatal(err)
		}
		for _, d := range out {
			for _, r := range d.Missed {
				delivered = append(delivered, fmt.Sprintf("%c:%d-%d", r.Actor[0], r.From, r.To))
			}
			if len(d.Missed) == 0 {
				delivered = append(delivered, string(d.Message.Payload))
			}
		}
	}
	return delivered
}

func want(t *testing.T, got []string, want ...string) {
	t.Helper()
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

// exchange runs fault-free rounds and returns the deliveries at the first endpoint.
func exchange(t *testing.T, rounds int, all ...*Endpoint) (delivered []string) {
	t.Helper()
	for range rounds {
		for _, from := range all {
			digest := from.Round()
			for _, to := range all {
				_, responses, err := to.Receive(digest)
				if err != nil {
					t.Fatal(err)
				}
				for _, a := range responses {
					got := receive(t, from, a.Frame)
					if from == all[0] {
						delivered = append(delivered, got...)
					}
				}
			}
		}
	}
	return delivered
}

func TestDeliversInCausalOrderOnce(t *testing.T) {
	a, b, c := endpoint(t, Config{Actor: actor('a')}), endpoint(t, Config{Actor: actor('b')}), endpoint(t,
		Config{Actor: actor('c')})
	question := publish(t, a, "question")
	again := publish(t, a, "again")
	want(t, receive(t, b, question), "question")
	reply := publish(t, b, "reply")

	want(t, receive(t, c, reply, again, reply)) // both depend on the question
	if c.Clock().Len() != 0 {
		t.Errorf("got %v, want held messages to be in no clock", c.Clock())
	}
	got := receive(t, c, question)
	if slices.Sort(got[1:]); !slices.Equal(got, []string{"question", "again", "reply"}) {
		t.Errorf("got %q", got)
	}
	want(t, receive(t, c, question, again, reply))
	want(t, receive(t, a, question)) // echoed by the broker
	if order := c.Clock().Compare(clock(2, 1)); order != vclock.Equal {
		t.Errorf("clock compares as %v, want equal", order)
	}
}

func TestHoldBackBufferIsLimited(t *testing.T) {
	a, b := endpoint(t, Config{Actor: actor('a')}), endpoint(t, Config{Actor: actor('b'), HoldBack: 2})
	var frames [][]byte
	for n := range 5 {
		frames = append(frames, publish(t, a, fmt.Sprint(n)))
	}
	want(t, receive(t, b, frames[4])) // too far ahead to buffer
	if n := len(b.held.held); n != 0 {
		t.Errorf("got %d held, want none", n)
	}
	want(t, receive(t, b, frames[1]))
	want(t, receive(t, b, frames[0]), "0", "1")
	want(t, receive(t, b, frames[3]))
	c := endpoint(t, Config{Actor: actor('c')})
	d := endpoint(t, Config{Actor: actor('d')})
	publish(t, c, "c0")
	publish(t, d, "d0")
	want(t, receive(t, b, publish(t, c, "c1"), publish(t, d, "d1"))) // evicts the oldest, 3
	want(t, receive(t, b, frames[2]), "2")
}

func TestOnlyDeliveredMessagesAreConfirmed(t *testing.T) {
	a, b := endpoint(t, Config{Actor: actor('a')}), endpoint(t, Config{Actor: actor('b')})
	first, second := publish(t, a, "1"), publish(t, a, "2")
	receive(t, b, second)
	receive(t, a, b.Round())
	if a.Confirmed(dot('a', 1)) || a.Confirmed(dot('a', 2)) {
		t.Error("a buffered message was confirmed")
	}
	receive(t, b, first)
	receive(t, a, b.Round())
	if !a.Confirmed(dot('a', 1)) || !a.Confirmed(dot('a', 2)) || a.Confirmed(dot('a', 3)) || a.Confirmed(dot('b', 1)) {
		t.Error("want exactly the two delivered messages to be confirmed")
	}
}

func TestMissedIsNotConfirmed(t *testing.T) {
	a, b := endpoint(t, Config{Actor: actor('a'), Keep: 2}), endpoint(t, Config{Actor: actor('b')})
	for n := range 5 {
		publish(t, a, fmt.Sprint(n))
	}
	want(t, exchange(t, 20, b, a), "a:1-3", "3", "4")
	for n := range uint64(5) {
		if got := a.Confirmed(dot('a', n+1)); got != (n >= 3) {
			t.Errorf("message %d: got confirmed %v", n+1, got)
		}
	}
}

func TestRetainedMessagesAreNotMissed(t *testing.T) {
	a, b := endpoint(t, Config{Actor: actor('a'), Keep: 1}), endpoint(t, Config{Actor: actor('b')})
	for n := range 3 {
		receive(t, b, publish(t, a, fmt.Sprint(n)))
	}
	receive(t, a, b.Round()) // confirmed messages can be evicted
	c := endpoint(t, Config{Actor: actor('c')})
	want(t, exchange(t, 40, c, a, b), "0", "1", "2")
	d := endpoint(t, Config{Actor: actor('d')})
	want(t, exchange(t, 40, d, a), "a:1-2", "2")
}

func TestLostMessageDoesNotBlockGroup(t *testing.T) {
	a, b, c := endpoint(t, Config{Actor: actor('a')}), endpoint(t, Config{Actor: actor('b')}), endpoint(t,
		Config{Actor: actor('c')})
	publish(t, a, "lost")
	want(t, receive(t, b, publish(t, a, "depends on it")))
	want(t, receive(t, c, publish(t, b, "independent")), "independent")
	want(t, exchange(t, 50, b, c))
	if len(b.waiting) > 0 || len(c.waiting) > 0 || b.Clock().Compare(c.Clock()) != vclock.Equal {
		t.Errorf("still waiting for %v and %v", b.waiting, c.waiting)
	}
}

func TestUnconfirmedMessageIsEvictedLast(t *testing.T) {
	a, b := endpoint(t, Config{Actor: actor('a'), Keep: 3}), endpoint(t, Config{Actor: actor('b')})
	publish(t, a, "only here")
	for n := range 10 {
		receive(t, a, publish(t, b, fmt.Sprint(n)))
	}
	want(t, exchange(t, 3, b, a), "only here")
}

func TestResumesFromSavedClock(t *testing.T) {
	a, b := endpoint(t, Config{Actor: actor('a')}), endpoint(t, Config{Actor: actor('b')})
	receive(t, b, publish(t, a, "0"), publish(t, a, "1"))
	publish(t, a, "2")
	restarted := endpoint(t, Config{Actor: actor('c'), Seen: b.Clock()})
	want(t, exchange(t, 3, restarted, a), "2")
}

func TestPublishEnforcesLimits(t *testing.T) {
	e := endpoint(t, Config{})
	if _, _, err := e.Publish(make([]byte, MaxPayload+1)); !errors.Is(err, ErrInvalid) {
		t.Errorf("got %v, want ErrInvalid", err)
	}
	if _, frame, err := e.Publish(make([]byte, MaxPayload)); err != nil || len(frame) > MaxFrame {
		t.Errorf("got %d bytes, %v", len(frame), err)
	}
	var entries []vclock.Entry
	for range MaxActors {
		entries = append(entries, vclock.Entry{Actor: vclock.NewActor(), Counter: vclock.MaxCounter})
	}
	full := endpoint(t, Config{Seen: vclock.NewClock(entries...)})
	if _, _, err := full.Publish(nil); !errors.Is(err, ErrFull) {
		t.Errorf("got %v, want ErrFull", err)
	}
	if _, _, err := full.Receive(publish(t, e, "")); !errors.Is(err, ErrFull) {
		t.Errorf("got %v, want ErrFull", err)
	}
	if n := len(full.Round()); n > MaxFrame {
		t.Errorf("got a digest of %d bytes", n)
	}
	e.seen = e.seen.With(e.actor, vclock.MaxCounter)
	if _, _, err := e.Publish(nil); !errors.Is(err, ErrFull) {
		t.Errorf("got %v, want ErrFull", err)
	}
}

func TestNewRejectsInvalidConfig(t *testing.T) {
	for _, c := range []Config{
		{HoldBack: -1},
		{Keep: MaxKeep + 1},
		{KeepBytes: 1},
		{TimeoutRounds: -1},
		{Actor: actor('a'), Seen: clock(1)},
	} {
		if _, err := New(c); !errors.Is(err, ErrInvalid) {
			t.Errorf("%+v: got %v, want ErrInvalid", c, err)
		}
	}
	if e := endpoint(t, Config{}); e.Actor().IsZero() {
		t.Error("got the zero actor, want a random one")
	}
}

// inconsistentFrames targets an endpoint 'a' that has published one message and seen one from 'b'.
func inconsistentFrames() map[string][]byte {
	messages := func(m ...Message) []byte { return appendMessages(nil, vclock.Clock{}, m...) }
	return map[string][]byte{
		"a message that depends on itself":      messages(Message{Dot: dot('b', 2), Clock: clock(0, 2)}),
		"a message that depends on a later one": messages(Message{Dot: dot('b', 2), Clock: clock(0, 9)}),
		"a message without its predecessor":     messages(Message{Dot: dot('b', 2)}),
		"a good message before a bad one": messages(Message{Dot: dot('b', 2), Clock: clock(0, 1)},
			Message{Dot: dot('b', 3)}),
		"a future local message":           messages(Message{Dot: dot('a', 2), Clock: clock(1)}),
		"a dependency on a future message": messages(Message{Dot: dot('c', 1), Clock: clock(2)}),
		"a message from the zero actor":    messages(Message{Dot: dot(0, 1)}),
		"a dependency on the zero actor": messages(Message{
			Dot: dot('c', 1), Clock: vclock.Clock{}.With(actor(0), 1),
		}),
		"a floor with future local messages":  appendMessages(nil, clock(2)),
		"a digest without a sender":           appendDigest(nil, digest{}),
		"a digest with future local messages": appendDigest(nil, digest{sender: actor('b'), seen: clock(2)}),
		"a floor above what was seen": appendDigest(nil,
			digest{sender: actor('b'), seen: clock(1), floor: clock(1, 1)}),
		"missed above the floor": appendDigest(nil,
			digest{sender: actor('b'), seen: clock(1), missed: clock(1)}),
		"a digest above MaxKeep": appendDigest(nil,
			digest{sender: actor('b'), seen: clock(0, MaxKeep+1)}),
		"a digest with maximum counters": appendDigest(nil,
			digest{sender: actor('b'), seen: clock(0, vclock.MaxCounter, vclock.MaxCounter)}),
	}
}

func TestInconsistentFramesChangeNothing(t *testing.T) {
	e := endpoint(t, Config{Actor: actor('a')})
	publish(t, e, "mine")
	receive(t, e, appendMessages(nil, vclock.Clock{}, Message{Dot: dot('b', 1)}))
	before := fmt.Sprint(e.seen, e.kept.own, e.kept.others, e.held, e.peers)
	for what, frame := range inconsistentFrames() {
		if _, _, err := e.Receive(frame); !errors.Is(err, ErrInconsistent) {
			t.Errorf("%s: got %v, want ErrClaim", what, err)
		}
		if after := fmt.Sprint(e.seen, e.kept.own, e.kept.others, e.held, e.peers); after != before {
			t.Fatalf("%s: rejected frame changed %s to %s", what, before, after)
		}
	}
}

func TestPeerCountIsLimited(t *testing.T) {
	e := endpoint(t, Config{})
	for range MaxActors {
		receive(t, e, endpoint(t, Config{}).Round())
	}
	if _, _, err := e.Receive(endpoint(t, Config{}).Round()); !errors.Is(err, ErrFull) {
		t.Errorf("got %v, want ErrFull", err)
	}
	for range 11 { // rounds without a digest
		e.Round()
	}
	receive(t, e, endpoint(t, Config{}).Round())
	if n := len(e.peers); n != 1 {
		t.Errorf("got %d active peers, want 1", n)
	}
}

func TestPayloadsAreCopied(t *testing.T) {
	a, b := endpoint(t, Config{}), endpoint(t, Config{})
	payload := []byte("payload")
	m, frame, err := a.Publish(payload)
	if err != nil {
		t.Fatal(err)
	}
	out, _, err := b.Receive(frame)
	if err != nil {
		t.Fatal(err)
	}
	clear(frame)
	clear(payload)
	if got := out[0].Message; got.Dot != m.Dot || string(got.Payload) != "payload" || string(m.Payload) != "payload" {
		t.Errorf("got %v %q and %v %q", got.Dot, got.Payload, m.Dot, m.Payload)
	}
}

func TestSpansMergeAndStayLimited(t *testing.T) {
	var s spans
	for _, n := range []span{{5, 6}, {1, 2}, {9, 9}, {8, 7}, {3, 3}, {7, 8}} {
		s = s.with(n)
	}
	if want := (spans{{1, 3}, {5, 9}}); !slices.Equal(s, want) {
		t.Errorf("got %v, want %v", s, want)
	}
	for n := range uint64(12) {
		if got, want := s.has(n), n >= 1 && n <= 3 || n >= 5 && n <= 9; got != want {
			t.Errorf("%d: got %v, want %v", n, got, want)
		}
	}
	s = nil
	for n := range uint64(2 * maxSpans) {
		s = s.with(span{2*n + 1, 2*n + 1})
	}
	if len(s) != maxSpans || s.has(1) || !s.has(4*maxSpans-1) {
		t.Errorf("got %d spans, want the newest %d", len(s), maxSpans)
	}
}
