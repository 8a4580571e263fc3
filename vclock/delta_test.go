package vclock

import (
	"bytes"
	"errors"
	"testing"

	"pgregory.net/rapid"
)

// drawNext draws the next clock on a stream, usually a later one than c.
func drawNext(t *rapid.T, c Clock) Clock {
	switch rapid.IntRange(0, 3).Draw(t, "next") {
	case 0:
		return drawClock(t)
	case 1:
		return c
	}
	return c.Merge(drawClock(t))
}

func TestDeltasRoundTrip(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var e Encoder
		var d Decoder
		var c Clock
		for range rapid.IntRange(1, 8).Draw(t, "clocks") {
			c = drawNext(t, c)
			before := d
			b := append(e.Append(nil, c), "rest"...)
			got, rest, err := d.Read(b, MaxEntries)
			if err != nil || !equal(got, c) || string(rest) != "rest" {
				t.Fatalf("got %v, %q, %v, want %v", got, rest, err, c)
			}
			// The encoding is canonical.
			if again := (&Encoder{before.last}).Append(nil, got); !bytes.Equal(again, b[:len(b)-len(rest)]) {
				t.Fatalf("got %x, want %x", again, b)
			}
		}
	})
}

func TestNewStreamStartsWithFullClock(t *testing.T) {
	c := clock(3, 4, 5)
	b := new(Encoder).Append(nil, c)
	if got, _, err := new(Decoder).Read(b, 3); err != nil || !equal(got, c) {
		t.Errorf("got %v, %v, want %v", got, err, c)
	}
	// A delta against an unknown clock is rejected.
	e := Encoder{last: c}
	if got, _, err := new(Decoder).Read(e.Append(nil, clock(3, 5, 5)), 3); !errors.Is(err, ErrMalformed) {
		t.Errorf("got %v, %v, want an error", got, err)
	}
}

func TestDecoderRejectsMalformedInput(t *testing.T) {
	added := func(c Clock) []byte { return c.AppendBinary(nil) }
	for _, c := range []struct {
		name string
		b    []byte
	}{
		{"nothing", nil},
		{"truncated", []byte{1, 0}},
		{"more changes than entries", append([]byte{4, 0, 2, 0, 2, 0, 2, 0, 2}, added(Clock{})...)},
		{"index out of range", append([]byte{1, 3, 2}, added(Clock{})...)},
		{"index overflow", append([]byte{2, 0, 2, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1, 2}, added(Clock{})...)},
		{"no change", append([]byte{1, 0, 0}, added(Clock{})...)},
		{"below 0", append([]byte{1, 0, 3}, added(Clock{})...)},
		{"beyond MaxCounter", append(append([]byte{1, 0}, 0xfe, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x1f), added(Clock{})...)},
		{"counter overflow", append(append([]byte{1, 0}, 0xfe, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1), added(Clock{})...)},
		{"adds an existing actor", append([]byte{0}, added(clock(0, 7))...)},
		{"adds a removed actor", append([]byte{1, 0, 1}, added(clock(7))...)},
		{"too many", append([]byte{0}, added(clock(0, 0, 0, 1, 1))...)},
	} {
		d := Decoder{last: clock(1, 1, 1)}
		if got, rest, err := d.Read(c.b, 4); !errors.Is(err, ErrMalformed) {
			t.Errorf("%s: got %v, %v, %v, want an error that matches ErrMalformed", c.name, got, rest, err)
		}
		if !equal(d.last, clock(1, 1, 1)) {
			t.Errorf("%s: got %v, want no change", c.name, d.last)
		}
	}
}

func TestDeltaIsSmall(t *testing.T) {
	var e Encoder
	a, _ := pair(1024)
	whole := len(e.Append(nil, a))
	a = a.With(a.entries[500].Actor, a.entries[500].Counter+1)
	if got := len(e.Append(nil, a)); got > 6 || whole < 1024*17 {
		t.Errorf("got %d bytes after %d, want at most 6", got, whole)
	}
}

func FuzzDecoder(f *testing.F) {
	var e Encoder
	first := e.Append(nil, clock(1, 2, 3))
	f.Add(first)
	f.Add(e.Append(bytes.Clone(first), clock(0, 2, 4, 9)))
	f.Add([]byte{0, 0, 0, 0})
	f.Fuzz(func(t *testing.T, b []byte) {
		var d Decoder
		var e Encoder
		for len(b) > 0 {
			c, rest, err := d.Read(b, 16)
			if err != nil {
				return
			}
			if again := e.Append(nil, c); c.Len() > 16 || !bytes.Equal(again, b[:len(b)-len(rest)]) {
				t.Fatalf("%v: got %x from %x", c, again, b)
			}
			b = rest
		}
	})
}
