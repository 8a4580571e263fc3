package vclock

import (
	"bytes"
	"encoding/binary"
	"errors"
	"math"
	"runtime"
	"testing"

	"pgregory.net/rapid"
)

func TestBinaryEncodingIsCanonical(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		a, b := drawClock(t), drawClock(t)
		if got, rest, err := ReadClock(append(a.AppendBinary(nil), 7), MaxEntries); err != nil || !equal(got, a) ||
			len(rest) != 1 {
			t.Errorf("got %v, %v, %v, want %v", got, rest, err, a)
		}
		if equal(a, b) != bytes.Equal(a.AppendBinary(nil), b.AppendBinary(nil)) {
			t.Errorf("%v and %v: got %x and %x", a, b, a.AppendBinary(nil), b.AppendBinary(nil))
		}
		c, d := drawContext(t), drawContext(t)
		if got, rest, err := ReadContext(append(c.AppendBinary(nil), 7), MaxEntries); err != nil || !got.Equal(c) ||
			len(rest) != 1 {
			t.Errorf("got %v, %v, %v, want %v", list(got), rest, err, list(c))
		}
		if c.Equal(d) != bytes.Equal(c.AppendBinary(nil), d.AppendBinary(nil)) {
			t.Errorf("%v and %v: got %x and %x", list(c), list(d), c.AppendBinary(nil), d.AppendBinary(nil))
		}
		e := Dot{drawActor(t), drawCounter(t)}
		if got, rest, err := ReadDot(append(e.AppendBinary(nil), 7)); err != nil || got != e || len(rest) != 1 {
			t.Errorf("got %v, %v, %v, want %v", got, rest, err, e)
		}
	})
}

// encode concatenates actors, varints and raw bytes.
func encode(parts ...any) []byte {
	var b []byte
	for _, p := range parts {
		switch p := p.(type) {
		case Actor:
			b = append(b, p[:]...)
		case int:
			b = binary.AppendUvarint(b, uint64(p))
		case []byte:
			b = append(b, p...)
		}
	}
	return b
}

func TestReadContextRejectsMalformedInput(t *testing.T) {
	a, b := Actor{1}, Actor{2}
	for _, c := range []struct {
		name string
		b    []byte
	}{
		{"nothing", nil},
		{"truncated varint", []byte{0x80}},
		{"overlong varint", encode([]byte{0x81, 0}, a, 1, 0)},
		{"a number of 70 bits", bytes.Repeat([]byte{0xff}, 11)},
		{
			"too many", NewContext(Interval{a, 1, 1}, Interval{a, 3, 3}, Interval{a, 5, 5}, Interval{a, 7, 7},
				Interval{b, 1, 1}).AppendBinary(nil),
		},
		{"far too many", encode(math.MaxInt, a, 1, 0)},
		{"missing interval", encode(2, a, 1, 0)},
		{"half an actor", encode(1, a)[:9]},
		{"no counter", encode(1, a)},
		{"counter 0", encode(1, a, 0, 0)},
		{"a counter beyond MaxCounter", encode(1, a, MaxCounter+1, 0)},
		{"actors out of order", encode(2, b, 1, 0, a, 1, 0)},
		{"the same interval twice", encode(2, a, 1, 0, a, 1, 0)},
		{"adjoining intervals", encode(2, a, 1, 2, a, 4, 0)},
		{"overlapping intervals", encode(2, a, 1, 5, a, 4, 0)},
		{"intervals out of order", encode(2, a, 4, 0, a, 1, 0)},
		{"an interval beyond MaxCounter", encode(1, a, 2, MaxCounter-1)},
		{"an interval without its length", encode(1, a, 2)},
	} {
		if got, _, err := ReadContext(c.b, 4); !errors.Is(err, ErrMalformed) {
			t.Errorf("%s: got %v, %v, want an error that matches ErrMalformed", c.name, list(got), err)
		}
	}
}

func TestReadClockRejectsMalformedInput(t *testing.T) {
	a, b := Actor{1}, Actor{2}
	for _, c := range []struct {
		name string
		b    []byte
	}{
		{"nothing", nil},
		{"overlong varint", encode([]byte{0x81, 0}, a, 1)},
		{"too many", clock(1, 1, 1, 1, 1).AppendBinary(nil)},
		{"far too many", encode(math.MaxInt, a, 1)},
		{"missing entry", encode(2, a, 1)},
		{"half an actor", encode(1, a)[:9]},
		{"no counter", encode(1, a)},
		{"counter 0", encode(1, a, 0)},
		{"a counter beyond MaxCounter", encode(1, a, MaxCounter+1)},
		{"actors out of order", encode(2, b, 1, a, 1)},
		{"an actor twice", encode(2, a, 1, a, 2)},
	} {
		if got, _, err := ReadClock(c.b, 4); !errors.Is(err, ErrMalformed) {
			t.Errorf("%s: got %v, %v, want an error that matches ErrMalformed", c.name, got, err)
		}
	}
}

func TestReadLimitIsClamped(t *testing.T) {
	one := UpTo(Actor{1}, 1).AppendBinary(nil)
	for _, limit := range []int{-1, math.MinInt, 0} {
		if _, _, err := ReadContext(one, limit); !errors.Is(err, ErrMalformed) {
			t.Errorf("limit %d: got %v", limit, err)
		}
		if _, err := ParseClock(clock(1).String(), limit); !errors.Is(err, ErrMalformed) {
			t.Errorf("limit %d: got %v", limit, err)
		}
	}
	all := make([]Interval, MaxEntries+1)
	for i := range all {
		all[i] = Interval{Actor{}, uint64(2*i + 1), uint64(2*i + 1)}
	}
	if c, _, err := ReadContext(NewContext(all[:MaxEntries]...).AppendBinary(nil), math.MaxInt); err != nil ||
		c.Len() != MaxEntries {
		t.Errorf("MaxEntries: got %d intervals, %v", c.Len(), err)
	}
	if _, _, err := ReadContext(NewContext(all...).AppendBinary(nil), math.MaxInt); !errors.Is(err, ErrMalformed) {
		t.Errorf("more than MaxEntries: got %v", err)
	}
}

// A short input with a large count must not cause a large allocation.
func TestReadLimitsAllocation(t *testing.T) {
	b := encode(MaxEntries, Actor{1}, 1, 0)
	for name, read := range map[string]func() error{
		"context": func() error { _, _, err := ReadContext(b, MaxEntries); return err },
		"clock":   func() error { _, _, err := ReadClock(b, MaxEntries); return err },
	} {
		if got := allocatedBytes(t, read); got > 1024 {
			t.Errorf("%s: allocated %d bytes for %d bytes of input", name, got, len(b))
		}
	}
}

// allocatedBytes returns the average allocation of read, which must fail.
func allocatedBytes(t *testing.T, read func() error) uint64 {
	t.Helper()
	const times = 1000
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	for range times {
		if read() == nil {
			t.Fatal("no error")
		}
	}
	runtime.ReadMemStats(&after)
	return (after.TotalAlloc - before.TotalAlloc) / times
}

func FuzzReadContext(f *testing.F) {
	f.Add([]byte{})
	f.Add(Context{}.AppendBinary(nil))
	f.Add(NewContext(Interval{Actor{1}, 1, 4}, Interval{Actor{1}, 6, 300},
		Interval{Actor{2}, 7, MaxCounter}).AppendBinary(nil))
	f.Add(encode(2, Actor{1}, 1, 2, Actor{1}, 4, 0))
	f.Add(encode(math.MaxInt, Actor{1}))
	f.Fuzz(func(t *testing.T, b []byte) {
		c, rest, err := ReadContext(b, 16)
		if err != nil {
			return
		}
		if again := c.AppendBinary(nil); c.Len() > 16 || !bytes.Equal(again, b[:len(b)-len(rest)]) ||
			!NewContext(list(c)...).Equal(c) {
			t.Errorf("%v: got %x from %x", list(c), again, b)
		}
	})
}

func FuzzReadClock(f *testing.F) {
	f.Add([]byte{})
	f.Add(Clock{}.AppendBinary(nil))
	f.Add(clock(1, 0, 300, MaxCounter).AppendBinary(nil))
	f.Add(encode(2, Actor{2}, 1, Actor{1}, 4))
	f.Add(encode(math.MaxInt, Actor{1}))
	f.Fuzz(func(t *testing.T, b []byte) {
		c, rest, err := ReadClock(b, 16)
		if err != nil {
			return
		}
		if again := c.AppendBinary(nil); c.Len() > 16 || !bytes.Equal(again, b[:len(b)-len(rest)]) ||
			!equal(NewClock(c.entries...), c) {
			t.Errorf("%v: got %x from %x", c, again, b)
		}
	})
}
