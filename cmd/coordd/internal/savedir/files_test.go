package savedir

import (
	"bytes"
	"errors"
	"reflect"
	"strings"
	"testing"
)

func TestEncodingRoundTrip(t *testing.T) {
	for name, want := range map[string]Files{
		"empty": {},
		"one":   {{Name: "a", Mode: 0o644, Data: []byte("1")}},
		"some": {
			{Name: "A", Mode: 0, Data: []byte{}},
			{Name: "a", Mode: 0o777, Data: bytes.Repeat([]byte("x"), 300)},
			{Name: "a b\n\xff", Mode: 0o600, Data: []byte{0}},
		},
	} {
		b, err := want.Encode()
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		if got, err := Decode(b); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%s: got %v, %v, want %v", name, got, err, want)
		}
		for i := range b {
			if _, err := Decode(b[:i]); !errors.Is(err, ErrMalformed) {
				t.Errorf("%s truncated to %d bytes: got %v, want %v", name, i, err, ErrMalformed)
			}
		}
		if _, err := Decode(append(b, 0)); !errors.Is(err, ErrMalformed) {
			t.Errorf("%s with a trailing byte: got %v, want %v", name, err, ErrMalformed)
		}
	}
}

// Other releases must be able to read these bytes.
func TestEncodingIsStable(t *testing.T) {
	b, err := Files{{Name: "a", Mode: 0o644, Data: []byte("12")}, {Name: "b", Mode: 0o600, Data: nil}}.Encode()
	if want := "\x01\x02\x01a\xa4\x03\x0212\x01b\x80\x03\x00"; err != nil || string(b) != want {
		t.Errorf("got %q, %v, want %q", b, err, want)
	}
}

// forged encodes files without validating their names.
func forged(names ...string) []byte {
	b := []byte{version, byte(len(names))}
	for _, name := range names {
		b = append(append(append(b, byte(len(name))), name...), 0, 1, 'x')
	}
	return b
}

var forgedValues = map[string][]byte{
	"no bytes":         {},
	"another version":  {version + 1, 0},
	"no count":         {version},
	"overlong count":   {version, 0x80, 0},
	"too many":         {version, 0x81, 2},
	"no name":          forged(""),
	"itself":           forged("."),
	"the parent":       forged(".."),
	"in the parent":    forged("../x"),
	"below":            forged("a/x"),
	"absolute":         forged("/x"),
	"hidden":           forged(".x"),
	"digest file":      forged(savedName),
	"temporary file":   forged("x.tmp"),
	"NUL":              forged("a\x00b"),
	"twice":            forged("a", "a"),
	"out of order":     forged("b", "a"),
	"a large mode":     {version, 1, 1, 'a', 0x80, 0x10, 0},
	"a long name":      append([]byte{version, 1, 0x80, 2}, strings.Repeat("a", 256+3)...),
	"truncated":        {version, 1, 1, 'a', 0, 2, 'x'},
	"content too long": {version, 1, 1, 'a', 0, 0xff, 0xff, 0xff, 0xff, 0x7f},
	"too large":        append([]byte{version, 1, 1, 'a', 0, 0x80, 0x80, 0x40}, make([]byte, MaxBytes)...),
	"trailing byte":    append(forged("a"), 0),
}

func TestDecodeRejectsMalformedInput(t *testing.T) {
	for name, b := range forgedValues {
		if got, err := Decode(b); !errors.Is(err, ErrMalformed) {
			t.Errorf("%s: got %v, %v, want %v", name, got, err, ErrMalformed)
		}
	}
}

func TestEncodeRejectsInvalidFiles(t *testing.T) {
	for name, f := range map[string]Files{
		"too many":     make(Files, maxFiles+1),
		"too large":    {{Name: "a", Data: make([]byte, MaxBytes)}},
		"in parent":    {{Name: "../x"}},
		"hidden":       {{Name: ".x"}},
		"out of order": {{Name: "b"}, {Name: "a"}},
		"a long name":  {{Name: strings.Repeat("a", maxName+1)}},
		"a large mode": {{Name: "a", Mode: 0o1000}},
	} {
		if _, err := f.Encode(); err == nil {
			t.Errorf("%s: Encode succeeded, want an error", name)
		}
	}
	data := make([]byte, MaxBytes-9) // overhead: version 1, count 1, name 2, mode 1, length 3
	f := Files{{Name: "a", Data: append(data, 0)}}
	if b, err := f.Encode(); err != nil || len(b) != MaxBytes {
		t.Errorf("got %d bytes, %v, want %d", len(b), err, MaxBytes)
	}
}

func FuzzDecode(f *testing.F) {
	for _, b := range forgedValues {
		if len(b) < 1000 {
			f.Add(b)
		}
	}
	f.Add(forged("a", "b"))
	f.Add([]byte{version, 0})
	f.Fuzz(func(t *testing.T, b []byte) {
		files, err := Decode(b)
		if err != nil {
			if !errors.Is(err, ErrMalformed) {
				t.Errorf("got %v, want %v", err, ErrMalformed)
			}
			return
		}
		if again, err := files.Encode(); err != nil || !bytes.Equal(again, b) {
			t.Errorf("%q re-encodes as %q, %v", b, again, err)
		}
	})
}
