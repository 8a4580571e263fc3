package vclock

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"strconv"
)

// MarshalJSON encodes c as an object that maps actors to counters, sorted by actor.
func (c Clock) MarshalJSON() ([]byte, error) {
	b := []byte{'{'}
	for i, e := range c.entries {
		if i > 0 {
			b = append(b, ',')
		}
		b = append(hex.AppendEncode(append(b, '"'), e.Actor[:]), '"', ':')
		b = strconv.AppendUint(b, e.Counter, 10)
	}
	return append(b, '}'), nil
}

// UnmarshalJSON decodes an object with up to MaxEntries distinct actors in any order. Counters are
// integers from 1 to MaxCounter. On null or an error, c is unchanged.
func (c *Clock) UnmarshalJSON(b []byte) error {
	if string(b) == "null" {
		return nil
	}

	d := json.NewDecoder(bytes.NewReader(b))
	d.UseNumber()
	if t, err := d.Token(); err != nil || t != json.Delim('{') {
		return fmt.Errorf("clock: %w JSON: want an object that maps actors to counters", ErrMalformed)
	}

	var all []Entry
	for d.More() {
		if len(all) == MaxEntries {
			return fmt.Errorf("clock: %w: at most %d entries are allowed", ErrMalformed, MaxEntries)
		}
		e, err := nextEntry(d)
		if err != nil {
			return fmt.Errorf("clock: %w", err)
		}
		all = append(all, e)
	}
	if _, err := d.Token(); err != nil || d.InputOffset() != int64(len(b)) {
		return fmt.Errorf("clock: %w JSON: want exactly one object", ErrMalformed)
	}

	clock := NewClock(all...)
	if clock.Len() != len(all) {
		return fmt.Errorf("clock: %w: duplicate actor", ErrMalformed)
	}

	*c = clock
	return nil
}

// nextEntry decodes one key and value.
func nextEntry(d *json.Decoder) (Entry, error) {
	key, err := d.Token()
	if err != nil {
		return Entry{}, fmt.Errorf("%w JSON: %w", ErrMalformed, err)
	}

	name, _ := key.(string)
	a, err := ParseActor(name)
	if err != nil {
		return Entry{}, err
	}

	value, err := d.Token()
	if err != nil {
		return Entry{}, fmt.Errorf("%w JSON: %w", ErrMalformed, err)
	}

	number, _ := value.(json.Number)
	n, err := parseCounter(number.String())
	return Entry{a, n}, err
}
