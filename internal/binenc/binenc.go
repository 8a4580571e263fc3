// Package binenc reads and writes the fields of coordd's canonical binary encodings.
//
// Each value has exactly one encoding. Integers are shortest-form unsigned varints, booleans are one
// byte (0 or 1), and strings have a length prefix. A Reader rejects any other form.
package binenc

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
)

// AppendBytes appends s with its length prefix.
func AppendBytes[S string | []byte](b []byte, s S) []byte {
	return append(binary.AppendUvarint(b, uint64(len(s))), s...)
}

// AppendBool appends 1 for true and 0 for false.
func AppendBool(b []byte, v bool) []byte {
	if v {
		return append(b, 1)
	}
	return append(b, 0)
}

// Reader decodes consecutive fields from a byte slice. After the first error it has no input left
// and returns zero values, so callers check Err or Finish once at the end. Field names appear only
// in errors. Returned slices alias the input.
type Reader struct {
	b        []byte
	err      error
	sentinel error
}

// NewReader returns a Reader for b. All of its errors wrap sentinel.
func NewReader(b []byte, sentinel error) Reader { return Reader{b: b, sentinel: sentinel} }

// Err returns the first error.
func (r *Reader) Err() error { return r.err }

// Rest returns the unread input without consuming it.
func (r *Reader) Rest() []byte { return r.b }

// Len returns the number of unread bytes.
func (r *Reader) Len() int { return len(r.b) }

// Failf records an error, unless one is already recorded. The format may use %w.
func (r *Reader) Failf(format string, args ...any) {
	if r.err == nil {
		r.b, r.err = nil, fmt.Errorf("%w: %w", r.sentinel, fmt.Errorf(format, args...))
	}
}

// Finish is like Err, but treats unread input as an error.
func (r *Reader) Finish() error {
	if len(r.b) > 0 {
		r.Failf("%d trailing bytes", len(r.b))
	}
	return r.err
}

// Fixed reads exactly n bytes. It returns nil on error.
func (r *Reader) Fixed(field string, n int) []byte {
	if len(r.b) < n {
		r.Failf("truncated %s", field)
		return nil
	}
	v := r.b[:n:n]
	r.b = r.b[n:]
	return v
}

// Byte reads one byte.
func (r *Reader) Byte(field string) byte {
	if v := r.Fixed(field, 1); v != nil {
		return v[0]
	}
	return 0
}

// Bool reads a value written by AppendBool.
func (r *Reader) Bool(field string) bool { return r.Uvarint(field, 1) == 1 }

// Uint32 reads a varint that fits in 32 bits.
func (r *Reader) Uint32(field string) uint32 { return uint32(r.Uvarint(field, math.MaxUint32)) }

// Uvarint reads a varint in the range [0, limit].
func (r *Reader) Uvarint(field string, limit uint64) uint64 { return r.uvarint(field, "", limit) }

// uvarint takes the field name in two parts to avoid concatenating them on the success path.
func (r *Reader) uvarint(field, suffix string, limit uint64) uint64 {
	switch v, n := binary.Uvarint(r.b); {
	case n == 0:
		r.Failf("truncated %s%s", field, suffix)
	case n < 0 || n > 1 && r.b[n-1] == 0:
		r.Failf("%s%s is not a canonical varint", field, suffix)
	case v > limit:
		r.Failf("%s%s %d exceeds the limit of %d", field, suffix, v, limit)
	default:
		r.b = r.b[n:]
		return v
	}
	return 0
}

// Bytes reads a length-prefixed value of at most limit bytes. An empty value is returned as nil.
func (r *Reader) Bytes(field string, limit int) []byte {
	if n := r.uvarint(field, " length", uint64(limit)); n > 0 {
		return r.Fixed(field, int(n))
	}
	return nil
}

// String is like Bytes, but returns a copy as a string.
func (r *Reader) String(field string, limit int) string { return string(r.Bytes(field, limit)) }

// Record reads a length-prefixed value and returns a Reader for its contents. The new Reader
// inherits any error of r. Its own errors do not affect r.
func (r *Reader) Record(field string, limit int) Reader {
	b := r.Bytes(field, limit)
	return Reader{b: b, err: r.err, sentinel: r.sentinel}
}

// Read reads one value with decode, which returns the value and the input that follows it.
func Read[T any](r *Reader, decode func([]byte) (T, []byte, error)) (zero T) {
	if r.err != nil {
		return zero
	}

	v, rest, err := decode(r.b)
	switch {
	case err == nil:
		r.b = rest
		return v
	case errors.Is(err, r.sentinel):
		r.b = nil
		r.err = err
	default:
		r.Failf("%w", err)
	}
	return zero
}
