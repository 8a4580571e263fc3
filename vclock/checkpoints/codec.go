package checkpoints

import (
	"encoding/binary"
	"fmt"
	"unique"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
)

// The encodings of keys, values and states are canonical: equal ones have equal bytes,
// and whatever else is read is vclock.ErrMalformed. Numbers are the shortest varints,
// strings and data carry their length before them. What is read shares nothing with the
// bytes that it was read from.

// ValueLimits bound a state that is read. They exceed the bounds of the door: after a
// partition a key has the siblings of all sides.
type ValueLimits struct {
	Value     int // bytes of one value
	Versions  int
	Intervals int // of the context
}

// DefaultLimits admit whatever the doors of members let in, up to 16 on sides of their
// own.
func DefaultLimits() ValueLimits {
	return ValueLimits{Value: MaxValue, Versions: maxSiblings, Intervals: vclock.MaxEntries}
}

// maxSiblings bounds the versions that travel together.
const maxSiblings = 16 * MaxSiblings

// maxPlace bounds the names of a node and of a site, in bytes.
const maxPlace = 63

// leastVersion is the least that a version takes in its encoded form, in bytes.
const leastVersion = 40

// AppendKey appends the canonical form of k.
func AppendKey(b []byte, k Key) []byte {
	return appendString(appendString(b, k.Lease), k.Name)
}

// ReadKey reads what AppendKey wrote and returns what follows it. It refuses what
// ValidateKey refuses.
func ReadKey(b []byte) (k Key, rest []byte, err error) {
	lease, b, err := readBytes(b, leases.MaxName)
	if err != nil {
		return Key{}, nil, fmt.Errorf("key: %w", err)
	}
	name, b, err := readBytes(b, MaxName)
	if err != nil {
		return Key{}, nil, fmt.Errorf("key: %w", err)
	}
	k = Key{Lease: intern(lease), Name: string(name)}
	if err := ValidateKey(k); err != nil {
		return Key{}, nil, fmt.Errorf("key: %w: %w", vclock.ErrMalformed, err)
	}
	return k, b, nil
}

// AppendValue appends the canonical form of v.
func AppendValue(b []byte, v Value) []byte {
	b = binary.AppendUvarint(b, uint64(v.Token))
	b = append(b, v.Writer[:]...)
	b = binary.AppendUvarint(b, v.N)
	deleted := byte(0)
	if v.Deleted {
		deleted = 1
	}
	b = append(b, deleted)
	b = append(binary.AppendUvarint(b, uint64(len(v.Data))), v.Data...)
	b = appendString(appendString(b, v.Node), v.Site)
	return binary.AppendVarint(b, v.At)
}

// ReadValue reads what AppendValue wrote, with at most most bytes of data, and returns
// what follows it. It refuses what no door lets in.
func ReadValue(b []byte, most int) (v Value, rest []byte, err error) {
	fail := func(what string) (Value, []byte, error) {
		return Value{}, nil, fmt.Errorf("value: %w %s", vclock.ErrMalformed, what)
	}
	token, b, err := vclock.ReadUvarint(b)
	if err != nil || token == 0 || token > uint64(tokens.Max) || len(b) < len(v.Writer) {
		return fail("token")
	}
	v.Token, v.Writer, b = tokens.Token(token), Writer(b), b[len(v.Writer):]
	if v.Writer == (Writer{}) {
		return fail("writer")
	}
	if v.N, b, err = vclock.ReadUvarint(b); err != nil || v.N == 0 || v.N > vclock.MaxCounter {
		return fail("n")
	}
	if len(b) == 0 || b[0] > 1 {
		return fail("kind")
	}
	v.Deleted, b = b[0] == 1, b[1:]
	data, b, err := readBytes(b, most)
	if err != nil || v.Deleted && len(data) > 0 {
		return fail("data")
	}
	v.Data = append([]byte(nil), data...)
	if b, err = v.readPlace(b); err != nil {
		return fail("place")
	}
	return v, b, nil
}

// readPlace reads where and when a value was taken.
func (v *Value) readPlace(b []byte) (rest []byte, err error) {
	node, b, err := readBytes(b, maxPlace)
	if err != nil {
		return nil, err
	}
	site, b, err := readBytes(b, maxPlace)
	if err != nil {
		return nil, err
	}
	at, size := binary.Varint(b)
	if size <= 0 || size > 1 && b[size-1] == 0 {
		return nil, vclock.ErrMalformed
	}
	v.Node, v.Site, v.At = intern(node), intern(site), at
	return b[size:], nil
}

// AppendState appends the canonical form of s.
func AppendState(b []byte, s State) []byte {
	b = s.Context.AppendBinary(b)
	b = binary.AppendUvarint(b, uint64(len(s.Versions)))
	for _, v := range s.Versions {
		b = AppendValue(v.Dot.AppendBinary(b), v.Value)
	}
	return b
}

// ReadState reads what AppendState wrote and returns what follows it. Versions that are
// out of order, come twice or are not in the context are refused.
func ReadState(b []byte, l ValueLimits) (s State, rest []byte, err error) {
	if s.Context, b, err = vclock.ReadContext(b, l.Intervals); err != nil {
		return State{}, nil, fmt.Errorf("state: %w", err)
	}
	n, b, err := vclock.ReadUvarint(b)
	if err != nil || n > uint64(l.Versions) {
		return State{}, nil, fmt.Errorf("state: %w: number of versions, at most %d are allowed", vclock.ErrMalformed, l.Versions)
	}
	if n > 0 {
		s.Versions = make([]Version, 0, min(int(n), len(b)/leastVersion+1))
	}
	for range n {
		var v Version
		if v.Dot, b, err = vclock.ReadDot(b); err == nil {
			v.Value, b, err = ReadValue(b, l.Value)
		}
		if err != nil {
			return State{}, nil, fmt.Errorf("state: %w", err)
		}
		if last := len(s.Versions) - 1; last >= 0 && s.Versions[last].Dot.Compare(v.Dot) >= 0 || !s.Context.Has(v.Dot) {
			return State{}, nil, fmt.Errorf("state: %w: version %v is out of order, or not in the context", vclock.ErrMalformed, v.Dot)
		}
		s.Versions = append(s.Versions, v)
	}
	return s, b, nil
}

func appendString(b []byte, s string) []byte {
	return append(binary.AppendUvarint(b, uint64(len(s))), s...)
}

// readBytes returns a part of b, not a copy.
func readBytes(b []byte, most int) (part, rest []byte, err error) {
	n, b, err := vclock.ReadUvarint(b)
	if err != nil || n > uint64(most) || n > uint64(len(b)) {
		return nil, nil, fmt.Errorf("%w length", vclock.ErrMalformed)
	}
	return b[:n], b[n:], nil
}

// intern keeps one copy of what most keys and versions have in common.
func intern(b []byte) string { return unique.Make(string(b)).Value() }
