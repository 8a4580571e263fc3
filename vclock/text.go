package vclock

import (
	"encoding/base64"
	"encoding/hex"
	"fmt"
	"strconv"
	"strings"
)

// ParseActor reads the text form, 32 lowercase hexadecimal digits.
func ParseActor(s string) (Actor, error) {
	var a Actor
	if len(s) == 2*len(a) && s == strings.ToLower(s) {
		if _, err := hex.Decode(a[:], []byte(s)); err == nil {
			return a, nil
		}
	}
	return Actor{}, fmt.Errorf("%w actor %.40q: want %d lowercase hexadecimal digits", ErrMalformed, s, 2*len(a))
}

// String returns the text form, which ParseActor reads.
func (a Actor) String() string { return hex.EncodeToString(a[:]) }

// MarshalText implements encoding.TextMarshaler.
func (a Actor) MarshalText() ([]byte, error) { return hex.AppendEncode(nil, a[:]), nil }

// UnmarshalText is like ParseActor. On error, a is unchanged.
func (a *Actor) UnmarshalText(b []byte) error { return unmarshal(a, b, ParseActor) }

// ParseDot reads the text form, "actor:counter".
func ParseDot(s string) (Dot, error) {
	actor, counter, _ := strings.Cut(s, ":")
	a, err := ParseActor(actor)
	if err != nil {
		return Dot{}, err
	}
	n, err := parseCounter(counter)
	if err != nil {
		return Dot{}, err
	}
	return Dot{a, n}, nil
}

func parseCounter(s string) (uint64, error) {
	n, err := strconv.ParseUint(s, 10, 64)
	if err != nil || n == 0 || n > MaxCounter || s[0] == '0' {
		return 0, fmt.Errorf("%w counter %.40q: want a decimal number from 1 to %d",
			ErrMalformed, s, uint64(MaxCounter))
	}
	return n, nil
}

// String returns the text form, "actor:counter", which ParseDot reads.
func (d Dot) String() string { return string(d.appendText(nil)) }

func (d Dot) appendText(b []byte) []byte {
	b = append(hex.AppendEncode(b, d.Actor[:]), ':')
	return strconv.AppendUint(b, d.Counter, 10)
}

// MarshalText implements encoding.TextMarshaler.
func (d Dot) MarshalText() ([]byte, error) { return d.appendText(nil), nil }

// UnmarshalText is like ParseDot. On error, d is unchanged.
func (d *Dot) UnmarshalText(b []byte) error { return unmarshal(d, b, ParseDot) }

// ParseClock parses comma-separated "actor:counter" entries, sorted by actor. The empty string is
// the empty clock. It returns ErrMalformed for invalid input or more than limit entries.
func ParseClock(s string, limit int) (Clock, error) {
	if s == "" {
		return Clock{}, nil
	}

	n := strings.Count(s, ",") + 1
	if allowed := clampLimit(limit); n > allowed {
		return Clock{}, fmt.Errorf("clock: %w: %d entries exceed the limit of %d", ErrMalformed, n, allowed)
	}

	all := make([]Entry, 0, min(n, len(s)/len("00112233445566778899aabbccddeeff:1")+1))
	for part := range strings.SplitSeq(s, ",") {
		d, err := ParseDot(part)
		if err != nil {
			return Clock{}, fmt.Errorf("clock: %w", err)
		}
		if last := len(all) - 1; last >= 0 && all[last].Actor.Compare(d.Actor) >= 0 {
			return Clock{}, fmt.Errorf("clock: %w: not in order", ErrMalformed)
		}
		all = append(all, Entry(d))
	}
	return Clock{all}, nil
}

// String returns the canonical text form, which ParseClock reads.
func (c Clock) String() string { return string(c.appendText(nil)) }

func (c Clock) appendText(b []byte) []byte {
	for i, e := range c.entries {
		if i > 0 {
			b = append(b, ',')
		}
		b = Dot(e).appendText(b)
	}
	return b
}

// MarshalText implements encoding.TextMarshaler.
func (c Clock) MarshalText() ([]byte, error) { return c.appendText(nil), nil }

// UnmarshalText is like ParseClock with a limit of MaxEntries. On error, c is unchanged.
func (c *Clock) UnmarshalText(b []byte) error {
	return unmarshal(c, b, func(s string) (Clock, error) { return ParseClock(s, MaxEntries) })
}

// contextVersion is the prefix of a context's text form.
const contextVersion = "1."

// maxContextText is the maximum text length of a context with MaxEntries intervals.
const maxContextText = len(contextVersion) + (3+MaxEntries*(16+8+8))*4/3 + 1

// contextText is strict, so that each context has only one text form.
var contextText = base64.RawURLEncoding.Strict()

// ParseContext parses the text form. It returns ErrMalformed if s is invalid or longer than limit.
func ParseContext(s string, limit int) (Context, error) {
	if len(s) > limit {
		return Context{}, fmt.Errorf("context: %w: %d bytes exceed the limit of %d", ErrMalformed, len(s), limit)
	}

	encoded, known := strings.CutPrefix(s, contextVersion)
	if !known {
		return Context{}, fmt.Errorf("context: %w text %.40q: want the prefix %q", ErrMalformed, s, contextVersion)
	}

	// The decoder would skip line breaks.
	b, err := contextText.DecodeString(encoded)
	if err != nil || strings.ContainsAny(encoded, "\r\n") {
		return Context{}, fmt.Errorf("context: %w text %.40q: want URL-safe base64 without padding after %q",
			ErrMalformed, s, contextVersion)
	}

	c, rest, err := ReadContext(b, MaxEntries)
	if err != nil {
		return Context{}, err
	}
	if len(rest) > 0 {
		return Context{}, fmt.Errorf("context: %w: %d trailing bytes", ErrMalformed, len(rest))
	}
	return c, nil
}

// String returns the canonical text form: "1." followed by the binary form in unpadded, URL-safe
// base64. It needs no escaping in URLs, headers or server-sent event IDs.
func (c Context) String() string {
	return contextVersion + contextText.EncodeToString(c.AppendBinary(nil))
}

// MarshalText implements encoding.TextMarshaler.
func (c Context) MarshalText() ([]byte, error) { return []byte(c.String()), nil }

// UnmarshalText is like ParseContext, for up to MaxEntries intervals. On error, c is unchanged.
func (c *Context) UnmarshalText(b []byte) error {
	return unmarshal(c, b, func(s string) (Context, error) { return ParseContext(s, maxContextText) })
}

func unmarshal[T any](to *T, b []byte, parse func(string) (T, error)) error {
	v, err := parse(string(b))
	if err != nil {
		return err
	}
	*to = v
	return nil
}
