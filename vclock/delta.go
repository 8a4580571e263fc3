package vclock

import (
	"encoding/binary"
	"fmt"
	"slices"
)

// Encoder encodes each clock on an ordered stream as a delta from the previous one (Singhal and
// Kshemkalyani, "An Efficient Implementation of Vector Clocks", 1992). Use a new Encoder for each
// stream, even to the same peer, which may have missed messages or restarted.
//
// The zero value is ready to use. It is not safe for concurrent use.
type Encoder struct{ last Clock }

// Append appends the delta for c to b. Counters may decrease or disappear between calls. The caller
// must send every result in order, or close the stream.
func (e *Encoder) Append(b []byte, c Clock) []byte {
	changed, added := e.last.changes(c)
	e.last = c
	b = binary.AppendUvarint(b, uint64(len(changed)))
	next := 0
	for _, ch := range changed {
		b = binary.AppendUvarint(b, uint64(ch.index-next))
		b = binary.AppendVarint(b, ch.by)
		next = ch.index + 1
	}
	return Clock{added}.AppendBinary(b)
}

// change is the difference in one entry between consecutive clocks.
type change struct {
	index int   // index in the previous clock
	by    int64 // an entry that reaches 0 is removed
}

// changes returns the delta from c to o.
func (c Clock) changes(o Clock) (changed []change, added []Entry) {
	b := o.entries
	for i, e := range c.entries {
		for len(b) > 0 && b[0].Actor.Compare(e.Actor) < 0 {
			added, b = append(added, b[0]), b[1:]
		}
		var n uint64
		if len(b) > 0 && b[0].Actor == e.Actor {
			n, b = b[0].Counter, b[1:]
		}
		if n != e.Counter {
			changed = append(changed, change{i, int64(n) - int64(e.Counter)})
		}
	}
	return changed, append(added, b...)
}

// Decoder decodes the output of one Encoder. The zero value is ready for the start of a stream. It
// is not safe for concurrent use.
type Decoder struct{ last Clock }

// Read decodes the next clock from the start of b and returns the remaining input. It returns
// ErrMalformed for non-canonical input or more than limit entries. Close the stream after an error,
// because later deltas depend on this one.
func (d *Decoder) Read(b []byte, limit int) (c Clock, rest []byte, err error) {
	kept, b, err := d.readChanges(b)
	if err != nil {
		return Clock{}, nil, fmt.Errorf("delta: %w", err)
	}
	added, b, err := ReadClock(b, limit)
	if err != nil {
		return Clock{}, nil, fmt.Errorf("delta: %w", err)
	}
	for _, e := range added.entries {
		if _, known := d.last.find(e.Actor); known {
			return Clock{}, nil, fmt.Errorf("delta: %w: added actor %v is already in the previous clock", ErrMalformed, e.Actor)
		}
	}
	if n, allowed := kept.Len()+added.Len(), clampLimit(limit); n > allowed {
		return Clock{}, nil, fmt.Errorf("delta: %w: %d entries exceed the limit of %d", ErrMalformed, n, allowed)
	}
	d.last = kept.Merge(added)
	return d.last, b, nil
}

// readChanges returns the previous clock with the changes applied.
func (d *Decoder) readChanges(b []byte) (Clock, []byte, error) {
	n, b, err := readCount(b, d.last.Len())
	if err != nil || n == 0 {
		return d.last, b, err
	}
	all := slices.Clone(d.last.entries)
	for next := uint64(0); n > 0; n-- {
		var gap uint64
		if gap, b, err = readUvarint(b); err != nil {
			return Clock{}, nil, err
		}
		if gap >= uint64(len(all))-next {
			return Clock{}, nil, fmt.Errorf("%w: changed entry is not in the previous clock", ErrMalformed)
		}
		e := &all[next+gap]
		if e.Counter, b, err = readChange(b, e.Counter); err != nil {
			return Clock{}, nil, err
		}
		next += gap + 1
	}
	return Clock{slices.DeleteFunc(all, func(e Entry) bool { return e.Counter == 0 })}, b, nil
}

// readChange decodes a difference and returns the new counter.
func readChange(b []byte, from uint64) (uint64, []byte, error) {
	z, b, err := readUvarint(b)
	if err != nil {
		return 0, nil, err
	}
	by := int64(z>>1) ^ -int64(z&1)                                     // zigzag encoding
	if to := int64(from) + by; by != 0 && to >= 0 && to <= MaxCounter { // an overflow is negative
		return uint64(to), b, nil
	}
	return 0, nil, fmt.Errorf("%w: cannot change counter %d by %d", ErrMalformed, from, by)
}
