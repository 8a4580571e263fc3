package vclock

import (
	"encoding/binary"
	"errors"
	"fmt"
)

// MaxEntries limits the entries of a decoded Clock and the intervals of a decoded Context.
const MaxEntries = 65536

// ErrMalformed means that input is not a canonical encoding or exceeds a limit.
var ErrMalformed = errors.New("malformed")

// AppendBinary appends the canonical form of c: equal contexts have equal bytes.
func (c Context) AppendBinary(b []byte) []byte {
	b = binary.AppendUvarint(b, uint64(len(c.intervals)))
	for _, i := range c.intervals {
		b = append(b, i.Actor[:]...)
		b = binary.AppendUvarint(b, i.From)
		b = binary.AppendUvarint(b, i.To-i.From)
	}
	return b
}

// ReadContext decodes a context from the start of b and returns the remaining input. It returns
// ErrMalformed for unsorted, overlapping or adjacent intervals, counters above MaxCounter, or more
// than limit intervals.
func ReadContext(b []byte, limit int) (Context, []byte, error) {
	n, b, err := readCount(b, limit)
	if err != nil {
		return Context{}, nil, fmt.Errorf("context: %w", err)
	}

	intervals := make([]Interval, 0, min(n, len(b)/18+1))
	for range n {
		var i Interval
		if i.Actor, b, err = readActor(b); err != nil {
			return Context{}, nil, fmt.Errorf("context: %w", err)
		}
		var length uint64
		if i.From, b, err = readUvarint(b); err == nil {
			length, b, err = readUvarint(b)
		}
		if err != nil || i.From == 0 || i.From > MaxCounter || length > MaxCounter-i.From {
			return Context{}, nil, fmt.Errorf("context: %w interval", ErrMalformed)
		}
		i.To = i.From + length
		if last := len(intervals) - 1; last >= 0 && !follows(intervals[last], i) {
			return Context{}, nil, fmt.Errorf("context: %w: not in order", ErrMalformed)
		}
		intervals = append(intervals, i)
	}
	return Context{intervals}, b, nil
}

// follows reports whether j may come after i in a canonical form.
func follows(i, j Interval) bool {
	c := i.Actor.Compare(j.Actor)
	return c < 0 || c == 0 && i.To+1 < j.From
}

// AppendBinary appends the canonical form of d.
func (d Dot) AppendBinary(b []byte) []byte {
	return binary.AppendUvarint(append(b, d.Actor[:]...), d.Counter)
}

// ReadDot decodes the output of Dot.AppendBinary and returns the remaining input.
func ReadDot(b []byte) (d Dot, rest []byte, err error) {
	if d.Actor, b, err = readActor(b); err != nil {
		return Dot{}, nil, err
	}
	if d.Counter, b, err = readUvarint(b); err != nil || d.Counter == 0 || d.Counter > MaxCounter {
		return Dot{}, nil, fmt.Errorf("dot: %w", ErrMalformed)
	}
	return d, b, nil
}

func readActor(b []byte) (a Actor, rest []byte, err error) {
	if len(b) < len(a) {
		return Actor{}, nil, fmt.Errorf("actor: %w: truncated", ErrMalformed)
	}
	return Actor(b), b[len(a):], nil
}

// readUvarint accepts only the shortest encoding.
func readUvarint(b []byte) (n uint64, rest []byte, err error) {
	n, size := binary.Uvarint(b)
	if size <= 0 || size > 1 && b[size-1] == 0 {
		return 0, nil, fmt.Errorf("number: %w", ErrMalformed)
	}
	return n, b[size:], nil
}

func readCount(b []byte, limit int) (int, []byte, error) {
	n, b, err := readUvarint(b)
	if err != nil {
		return 0, nil, err
	}
	if allowed := clampLimit(limit); n > uint64(allowed) {
		return 0, nil, fmt.Errorf("%w: %d entries exceed the limit of %d", ErrMalformed, n, allowed)
	}
	return int(n), b, nil
}

func clampLimit(limit int) int { return min(max(limit, 0), MaxEntries) }

// AppendBinary appends the canonical form of c: equal clocks have equal bytes.
func (c Clock) AppendBinary(b []byte) []byte {
	b = binary.AppendUvarint(b, uint64(len(c.entries)))
	for _, e := range c.entries {
		b = Dot(e).AppendBinary(b)
	}
	return b
}

// ReadClock decodes a clock from the start of b and returns the remaining input. It returns
// ErrMalformed for non-canonical input or more than limit entries.
func ReadClock(b []byte, limit int) (Clock, []byte, error) {
	n, b, err := readCount(b, limit)
	if err != nil {
		return Clock{}, nil, fmt.Errorf("clock: %w", err)
	}

	all := make([]Entry, 0, min(n, len(b)/17+1))
	for range n {
		var d Dot
		if d, b, err = ReadDot(b); err != nil {
			return Clock{}, nil, fmt.Errorf("clock: %w", err)
		}
		if last := len(all) - 1; last >= 0 && all[last].Actor.Compare(d.Actor) >= 0 {
			return Clock{}, nil, fmt.Errorf("clock: %w: not in order", ErrMalformed)
		}
		all = append(all, Entry(d))
	}
	return Clock{all}, b, nil
}
