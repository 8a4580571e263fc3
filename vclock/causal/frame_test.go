package causal

import (
	"bytes"
	"errors"
	"reflect"
	"slices"
	"testing"

	"github.com/coordd/coordd/internal/testing/golden"
	"github.com/coordd/coordd/vclock"
)

// samples are frames of every kind.
func samples() [][]byte {
	m := Message{Dot: dot('b', 2), Clock: clock(1, 1), Payload: []byte("payload")}
	far := Message{
		Dot: dot('z', vclock.MaxCounter), Clock: vclock.Clock{}.With(actor('z'), vclock.MaxCounter-1),
		Payload: []byte{},
	}
	return [][]byte{
		appendMessages(nil, vclock.Clock{}, m),
		appendMessages(nil, vclock.Clock{}, m, far),
		appendMessages(nil, clock(0, 1), m),
		appendMessages(nil, clock(0, 127, 128)),
		appendDigest(nil, digest{sender: actor('b')}),
		appendDigest(nil, digest{
			sender: actor('b'), target: actor('a'), skip: true, seen: clock(1, 200, 3), floor: clock(0, 3, 2),
			missed: clock(0, 1),
		}),
	}
}

// appendFrame is the inverse of readFrame.
func appendFrame(f frame) []byte {
	if f.kind == kindDigest {
		return appendDigest(nil, f.digest)
	}
	return appendMessages(nil, f.floor, f.messages...)
}

func TestFrameRoundTrip(t *testing.T) {
	golden.Encodings(t, "frames-level1", samples()...)
	for _, b := range samples() {
		f, err := readFrame(b)
		if err != nil || !bytes.Equal(appendFrame(f), b) {
			t.Errorf("%x: got %+v, %v", b, f, err)
		}
		for n := range b {
			if _, err := readFrame(b[:n]); !errors.Is(err, vclock.ErrMalformed) {
				t.Errorf("%x cut to %d bytes: got %v, want ErrMalformed", b, n, err)
			}
		}
		if _, err := readFrame(append(slices.Clone(b), 0)); !errors.Is(err, vclock.ErrMalformed) {
			t.Errorf("%x with a trailing byte: got %v, want ErrMalformed", b, err)
		}
	}
}

func TestReadFrameRejectsMalformedInput(t *testing.T) {
	digest := appendDigest(nil, digest{sender: actor('b')})
	with := func(b []byte, i int, v byte) []byte {
		b = slices.Clone(b)
		b[i] = v
		return b
	}
	for what, b := range map[string][]byte{
		"another version":       with(digest, 0, 2),
		"another kind":          with(digest, 1, 3),
		"skip without a target": with(digest, 34, 1),
		"invalid skip flag":     with(digest, 34, 2),
		"no message":            {version, kindMessages, 0, 0},
		"a giant count":         {version, kindMessages, 0, 0xff, 0xff, 0xff, 0x7f},
		"too long":              append(digest, make([]byte, MaxFrame)...),
		"a payload too large": appendMessages(nil, vclock.Clock{},
			Message{Dot: dot('b', 1), Payload: make([]byte, MaxPayload+1)}),
	} {
		if _, err := readFrame(b); !errors.Is(err, vclock.ErrMalformed) {
			t.Errorf("%s: got %v, want ErrMalformed", what, err)
		}
	}
}

func TestBatchesRespectFrameLimit(t *testing.T) {
	var entries []vclock.Entry
	for range MaxActors {
		entries = append(entries, vclock.Entry{Actor: vclock.NewActor(), Counter: vclock.MaxCounter})
	}
	large := vclock.NewClock(entries...)
	var messages []Message
	for n := range uint64(10) {
		messages = append(messages, Message{dot('a', n+1), large, make([]byte, MaxPayload>>(n%2*4))})
	}
	var got []Message
	for _, b := range batches(large, messages) {
		f, err := readFrame(b)
		if err != nil {
			t.Fatal(err)
		}
		got = append(got, f.messages...)
	}
	if !reflect.DeepEqual(got, messages) {
		t.Errorf("got %d messages, want %d", len(got), len(messages))
	}
}

// FuzzReceive checks that a rejected frame changes nothing, and that an accepted frame is canonical
// and preserves the invariants.
func FuzzReceive(f *testing.F) {
	for _, b := range samples() {
		f.Add(b, samples()[0])
	}
	for _, b := range inconsistentFrames() {
		f.Add(b, b)
	}
	f.Fuzz(func(t *testing.T, first, second []byte) {
		e := endpoint(t, Config{Actor: actor('a'), HoldBack: 4, Keep: 2, TimeoutRounds: 1})
		publish(t, e, "mine")
		for range 4 {
			for _, b := range [][]byte{first, second} {
				before := e.Clock()
				out, _, err := e.Receive(b)
				if err != nil && (len(out) > 0 || e.Clock().Compare(before) != vclock.Equal) {
					t.Fatalf("state changed despite error: %v", err)
				}
				if frame, err := readFrame(b); err == nil && !bytes.Equal(appendFrame(frame), b) {
					t.Fatalf("%x re-encodes as %x", b, appendFrame(frame))
				}
				if !covers(e.seen, before) || !covers(e.seen, e.kept.floor) || !covers(e.kept.floor, e.missed) ||
					e.seen.Get(e.actor) != 1 {
					t.Fatalf("seen %v, floor %v, missed %v", e.seen, e.kept.floor, e.missed)
				}
				if len(e.held.held) > 4 || len(e.kept.own)+len(e.kept.others) > 2 {
					t.Fatalf("%d held, %d and %d kept", len(e.held.held), len(e.kept.own), len(e.kept.others))
				}
			}
			if d, err := readFrame(e.Round()); err != nil {
				t.Fatalf("own digest %+v: %v", d, err)
			}
		}
	})
}
