package binenc

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"testing"
)

var errCorrupt = errors.New("corrupt")

func TestFieldsRoundTrip(t *testing.T) {
	b := AppendBytes(AppendBytes(AppendBool(AppendBool([]byte{7, 0xac, 2}, true), false), "ab"), "")
	if want := []byte{7, 0xac, 2, 1, 0, 2, 'a', 'b', 0}; !bytes.Equal(b, want) {
		t.Fatalf("encoded %x, want %x", b, want)
	}
	r := NewReader(b, errCorrupt)
	got := fmt.Sprintln(r.Byte("a"), r.Uint32("b"), r.Bool("c"), r.Bool("d"), r.String("e", 2),
		r.Bytes("f", 2) == nil, r.Finish())
	if want := "7 300 true false ab true <nil>\n"; got != want {
		t.Errorf("decoded %q, want %q", got, want)
	}
}

func TestReaderKeepsFirstError(t *testing.T) {
	failWith := func(err error) func(*Reader) {
		return func(r *Reader) { Read(r, func(b []byte) (int, []byte, error) { return 1, b, err }) }
	}
	for _, c := range []struct {
		input string
		read  func(*Reader)
		want  string
	}{
		{"", func(r *Reader) { r.Byte("x") }, "corrupt: truncated x"},
		{"\x80", func(r *Reader) { r.Uint32("x") }, "corrupt: truncated x"},
		{"\x81\x00", func(r *Reader) { r.Bool("x") }, "corrupt: x is not a canonical varint"},
		{
			"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x02", func(r *Reader) { r.Uint32("x") },
			"corrupt: x is not a canonical varint",
		},
		{"\x02", func(r *Reader) { r.Bool("x") }, "corrupt: x 2 exceeds the limit of 1"},
		{"\x03abc", func(r *Reader) { r.Bytes("x", 2) }, "corrupt: x length 3 exceeds the limit of 2"},
		{"\x03ab", func(r *Reader) { *r = r.Record("x", 3) }, "corrupt: truncated x"},
		{"\x02abc", func(r *Reader) { *r = r.Record("x", 3); _ = r.Finish() }, "corrupt: 2 trailing bytes"},
		{"a", failWith(io.EOF), "corrupt: EOF"},
		{"a", failWith(fmt.Errorf("x: %w", errCorrupt)), "x: corrupt"},
	} {
		r := NewReader([]byte(c.input), errCorrupt)
		c.read(&r)
		if r.Len() != 0 || r.Byte("later") != 0 {
			t.Errorf("%q: input remains after an error", c.input)
		}
		if err := r.Err(); !errors.Is(err, errCorrupt) || err.Error() != c.want {
			t.Errorf("%q: got error %v, want %s", c.input, err, c.want)
		}
	}
}
