package vclock

import (
	"encoding/json"
	"errors"
	"strings"
	"testing"

	"pgregory.net/rapid"
)

const (
	text1 = "01000000000000000000000000000000"
	text2 = "ff000000000000000000000000000000"
)

func TestTextFormsAreStable(t *testing.T) {
	if got := NewClock(Entry{Actor{255}, 20}, Entry{Actor{1}, 3}).String(); got != text1+":3,"+text2+":20" {
		t.Errorf("clock: got %s", got)
	}
	if got := (Dot{Actor{1}, 3}).String(); got != text1+":3" {
		t.Errorf("dot: got %s", got)
	}
	if got := (Context{}).String(); got != "1.AA" {
		t.Errorf("context: got %s", got)
	}
	if got := UpTo(Actor{1}, 3).String(); got != "1.AQEAAAAAAAAAAAAAAAAAAAABAg" {
		t.Errorf("context: got %s", got)
	}
}

func TestTextRoundTrip(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		a, b := drawClock(t), drawClock(t)
		if got, err := ParseClock(a.String(), a.Len()); err != nil || !equal(got, a) {
			t.Errorf("got %v, %v, want %v", got, err, a)
		}
		if equal(a, b) != (a.String() == b.String()) {
			t.Errorf("got %v and %v", a, b)
		}
		c, d := drawContext(t), drawContext(t)
		text := c.String()
		if got, err := ParseContext(text, len(text)); err != nil || !got.Equal(c) {
			t.Errorf("got %v, %v, want %v", list(got), err, list(c))
		}
		if _, err := ParseContext(text, len(text)-1); !errors.Is(err, ErrMalformed) {
			t.Errorf("one byte too long: got %v", err)
		}
		if c.Equal(d) != (text == d.String()) {
			t.Errorf("got %v and %v", text, d)
		}
		if strings.Trim(text, "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ-_.") != "" {
			t.Errorf("%s needs an escape in a URL", text)
		}
		e := Dot{drawActor(t), drawCounter(t)}
		if got, err := ParseDot(e.String()); err != nil || got != e {
			t.Errorf("got %v, %v, want %v", got, err, e)
		}
	})
}

func TestParseRejectsMalformedText(t *testing.T) {
	rejected := func(what, s string, err error) {
		t.Helper()
		if !errors.Is(err, ErrMalformed) {
			t.Errorf("%s %.50q: got %v, want an error that matches ErrMalformed", what, s, err)
		} else if len(err.Error()) > 250 {
			t.Errorf("%s of %d bytes: error message has %d bytes", what, len(s), len(err.Error()))
		}
	}
	for _, s := range []string{
		"", "0", text1[1:], text1 + "0", strings.ToUpper(text2), "0x" + text1[2:], strings.Repeat("é", 16),
		strings.Repeat("f", 1e6),
	} {
		_, err := ParseActor(s)
		rejected("actor", s, err)
	}
	for _, s := range []string{
		"", ":", text1, text1 + ":", text1 + ":0", text1 + ":01", text1 + ":+1", text1 + ":1 ", text1 + ":1:1",
		text1 + ":1e3", text1 + ":-1",
		text1 + ":9007199254740992", text1 + ":18446744073709551617", ":1", strings.Repeat("1", 1e6),
	} {
		_, err := ParseDot(s)
		rejected("dot", s, err)
	}
	for _, s := range []string{
		",", text1, text1 + ":1,", "," + text1 + ":1", text1 + ":1, " + text2 + ":1", text2 + ":1," + text1 + ":1",
		text1 + ":1," + text1 + ":2",
		strings.Repeat(",", 1e6), strings.Repeat(",", 3),
	} {
		_, err := ParseClock(s, 4)
		rejected("clock", s, err)
	}
	for _, s := range []string{
		"", "1", "1.", "AA", "2.AA", "1.AA=", "1.AA==", "1.AB", "1.AAA", "1.AA\n", "1.\r\nAA", "1.A",
		"1.AQEAAAAAAAAAAAAAAAAAAAAB", "1.+/8", " 1.AA",
		"1." + strings.Repeat("A", 1e6),
	} {
		_, err := ParseContext(s, 100)
		rejected("context", s, err)
	}
}

func TestLargestContextRoundTripsAsText(t *testing.T) {
	all := make([]Interval, MaxEntries)
	for i := range all {
		all[i] = Interval{Actor{byte(i), byte(i >> 8), byte(i >> 16)}, MaxCounter / 2, MaxCounter}
	}
	c := NewContext(all...)
	var got Context
	text, _ := c.MarshalText()
	if err := got.UnmarshalText(text); err != nil || !got.Equal(c) || len(text) > maxContextText ||
		len(text) < maxContextText-4 {
		t.Errorf("got %d bytes of at most %d, %v", len(text), maxContextText, err)
	}
}

func TestJSONRoundTrip(t *testing.T) {
	type doc struct {
		Actor   Actor       `json:"actor"`
		Dot     Dot         `json:"dot"`
		Clock   Clock       `json:"clock"`
		Context Context     `json:"context"`
		Of      map[Dot]int `json:"of"`
	}
	want := doc{
		Actor{1},
		Dot{Actor{255}, 2},
		NewClock(Entry{Actor{255}, MaxCounter}, Entry{Actor{1}, 1}), UpTo(Actor{1}, 3),
		map[Dot]int{{Actor{1}, 1}: 7},
	}
	text := `{"actor":"` + text1 + `","dot":"` + text2 + `:2","clock":{"` + text1 + `":1,"` + text2 +
		`":9007199254740991},` +
		`"context":"1.AQEAAAAAAAAAAAAAAAAAAAABAg","of":{"` + text1 + `:1":7}}`
	b, err := json.Marshal(want)
	if err != nil || string(b) != text {
		t.Fatalf("got %s, %v, want %s", b, err, text)
	}
	var got doc
	if err := json.Unmarshal(b, &got); err != nil || got.Actor != want.Actor || got.Dot != want.Dot ||
		!equal(got.Clock, want.Clock) || !got.Context.Equal(want.Context) || got.Of[Dot{Actor{1}, 1}] != 7 {
		t.Errorf("got %+v, %v, want %+v", got, err, want)
	}
	if b, err := json.Marshal(Clock{}); err != nil || string(b) != "{}" {
		t.Errorf("the empty clock: got %s, %v", b, err)
	}
}

func TestClockValidatesJSON(t *testing.T) {
	for in, want := range map[string]Clock{
		`{}`: {},
		` { "` + text2 + `" : 2 , "` + text1 + `" : 1 } `: NewClock(Entry{Actor{1}, 1}, Entry{Actor{255}, 2}),
		`{"\u0030` + text1[1:] + `":1}`:                   clock(0, 1),
		`null`:                                            clock(9),
	} {
		got := clock(9)
		if err := json.Unmarshal([]byte(in), &got); err != nil || !equal(got, want) {
			t.Errorf("%s: got %v, %v, want %v", in, got, err, want)
		}
	}
	one := `{"` + text1 + `":`
	for _, in := range []string{
		`[]`, `1`, `"x"`, `true`, `{"":1}`, `{"x":1}`, one + `0}`, one + `-1}`, one + `1.0}`, one + `1e3}`,
		one + `9007199254740992}`, one + `"1"}`, one + `null}`, one + `[1]}`, one + `{}}`,
		one + `1,"` + text1 + `":2}`, one + `1,"` + text1 + `":1}`,
	} {
		got := clock(9)
		if err := json.Unmarshal([]byte(in), &got); !errors.Is(err, ErrMalformed) || !equal(got, clock(9)) {
			t.Errorf("%s: got %v, %v, want an error and no change", in, got, err)
		}
	}
	// json.Unmarshal rejects invalid JSON first, but UnmarshalJSON can be called directly.
	for _, in := range []string{``, `{`, one, one + `1`, one + `1}}`, one + `1}{}`, one + `1} x`} {
		var got Clock
		if err := got.UnmarshalJSON([]byte(in)); !errors.Is(err, ErrMalformed) {
			t.Errorf("%s: got %v, %v, want an error", in, got, err)
		}
	}
}

func FuzzParseActor(f *testing.F) {
	f.Add(text1)
	f.Add(strings.ToUpper(text2))
	f.Fuzz(func(t *testing.T, s string) {
		if a, err := ParseActor(s); err == nil && a.String() != s {
			t.Errorf("got %v from %q", a, s)
		}
	})
}

func FuzzParseClock(f *testing.F) {
	f.Add("")
	f.Add(text1 + ":1," + text2 + ":9007199254740991")
	f.Add(text2 + ":1," + text1 + ":1")
	f.Fuzz(func(t *testing.T, s string) {
		if c, err := ParseClock(s, 8); err == nil && (c.String() != s || c.Len() > 8) {
			t.Errorf("got %v from %q", c, s)
		}
	})
}

func FuzzParseContext(f *testing.F) {
	f.Add("1.AA")
	f.Add("1.AQEAAAAAAAAAAAAAAAAAAAABAg")
	f.Add("1.AB")
	f.Add("1.A\nA")
	f.Fuzz(func(t *testing.T, s string) {
		if c, err := ParseContext(s, 1000); err == nil && c.String() != s {
			t.Errorf("got %v from %q", c, s)
		}
	})
}

func FuzzClockJSON(f *testing.F) {
	f.Add([]byte(`{"` + text1 + `":1,"` + text2 + `":9007199254740991}`))
	f.Add([]byte(`{"` + text1 + `":1e3}`))
	f.Add([]byte(`null`))
	f.Fuzz(func(t *testing.T, b []byte) {
		var c, again Clock
		if c.UnmarshalJSON(b) != nil {
			return
		}
		out, err := json.Marshal(c)
		if err != nil || json.Unmarshal(out, &again) != nil || !equal(c, again) {
			t.Errorf("got %s, %v from %s", out, err, b)
		}
	})
}
