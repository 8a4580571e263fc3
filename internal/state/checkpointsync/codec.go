package checkpointsync

import (
	"encoding/binary"
	"math"
	"unique"

	"github.com/coordd/coordd/internal/binenc"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// This file encodes checkpoint keys and states, both for messages between members and for a member's
// disk. A state is the versions of a key and its context, which is the set of IDs (dots) of all
// writes seen. The layouts are:
//
//	key      lease name, name
//	state    context, number of versions, and the versions in the order of their dots
//	version  dot, token, writer, n, deleted flag, data, node, site, time
//
// n orders the writes under one fencing token. The time is in Unix milliseconds. There is no format
// version here: on disk, the enclosing record has one (see node/internal/disk/savefile).
//
// The encodings are canonical: a value has exactly one (see package binenc). Decoding limits every
// length, so that damaged input cannot exhaust memory. Its errors match vclock.ErrMalformed, and
// decoded values never alias the input.

// DecodeLimits limit a decoded state. They are higher than the limits for clients, because after a
// partition a key holds the concurrent versions (siblings) from every side.
type DecodeLimits struct {
	Value     int // bytes in one value
	Versions  int // versions in the state
	Intervals int // intervals in the context
}

// DefaultDecodeLimits allows for the siblings of up to 16 mutually partitioned members.
func DefaultDecodeLimits() DecodeLimits {
	return DecodeLimits{Value: checkpoints.MaxValue, Versions: maxSiblings, Intervals: vclock.MaxEntries}
}

const (
	maxSiblings = 16 * checkpoints.MaxSiblings // versions of one key in a message
	maxNodeName = 63                           // bytes in a node or site name

	// minVersionSize is the bytes in the smallest encoded version: 16 each for the dot's actor and the
	// writer, and one each for the dot's counter and the seven other fields.
	minVersionSize = 40
)

// AppendKey appends the canonical encoding of k.
func AppendKey(b []byte, k checkpoints.Key) []byte {
	b = binenc.AppendBytes(b, k.Lease)
	return binenc.AppendBytes(b, k.Name)
}

// ReadKey decodes and validates a key, and returns the remaining input.
func ReadKey(b []byte) (k checkpoints.Key, rest []byte, err error) {
	r := newReader(b)
	k = r.key()
	return k, r.Rest(), r.Err()
}

// AppendState appends the canonical encoding of s. A State keeps its versions sorted by dot.
func AppendState(b []byte, s checkpoints.State) []byte {
	b = s.Context.AppendBinary(b)
	b = binary.AppendUvarint(b, uint64(len(s.Versions)))
	for _, v := range s.Versions {
		b = v.Dot.AppendBinary(b)
		b = appendValue(b, v.Value)
	}
	return b
}

// ReadState decodes a state and returns the remaining input. It rejects versions that are unsorted,
// duplicated or missing from the context.
func ReadState(b []byte, limits DecodeLimits) (s checkpoints.State, rest []byte, err error) {
	r := newReader(b)
	s = r.state(limits)
	return s, r.Rest(), r.Err()
}

func appendValue(b []byte, v checkpoints.Value) []byte {
	b = binary.AppendUvarint(b, uint64(v.Token))
	b = append(b, v.Writer[:]...)
	b = binary.AppendUvarint(b, v.N)
	b = binenc.AppendBool(b, v.Deleted)
	b = binenc.AppendBytes(b, v.Data)
	b = binenc.AppendBytes(b, v.Node)
	b = binenc.AppendBytes(b, v.Site)
	return binary.AppendVarint(b, v.At)
}

// reader adds this package's field types to binenc.Reader. It keeps its first error and reads zero
// values from then on, so callers check for an error once, at the end.
type reader struct{ binenc.Reader }

func newReader(b []byte) reader { return reader{binenc.NewReader(b, vclock.ErrMalformed)} }

func (r *reader) key() checkpoints.Key {
	var k checkpoints.Key
	k.Lease = intern(r.Bytes("lease name", leases.MaxName))
	k.Name = r.String("key", checkpoints.MaxName)

	if err := checkpoints.ValidateKey(k); err != nil {
		r.Failf("%w", err)
		return checkpoints.Key{}
	}
	return k
}

// value reads a value with at most maxData bytes of data.
func (r *reader) value(maxData int) checkpoints.Value {
	var v checkpoints.Value
	v.Token = tokens.Token(r.Uvarint("token", uint64(tokens.Max)))
	copy(v.Writer[:], r.Fixed("writer", len(v.Writer)))
	v.N = r.Uvarint("n", vclock.MaxCounter)
	v.Deleted = r.Bool("deleted flag")
	v.Data = append([]byte(nil), r.Bytes("data", maxData)...)
	v.Node = intern(r.Bytes("node", maxNodeName))
	v.Site = intern(r.Bytes("site", maxNodeName))

	zigzag := r.Uvarint("time", math.MaxUint64)
	v.At = int64(zigzag>>1) ^ -int64(zigzag&1) // the sign is in the lowest bit, as in binary.Varint

	switch {
	case v.Token == 0 || v.Writer == checkpoints.Writer{} || v.N == 0:
		r.Failf("value has a zero token, writer or n")
	case v.Deleted && len(v.Data) > 0:
		r.Failf("tombstone has data")
	}
	return v
}

func (r *reader) state(limits DecodeLimits) checkpoints.State {
	var s checkpoints.State
	s.Context = binenc.Read(&r.Reader, func(b []byte) (vclock.Context, []byte, error) {
		return vclock.ReadContext(b, limits.Intervals)
	})

	// The count may be false, so allocate no more than the remaining input could fill.
	count := int(r.Uvarint("version count", uint64(limits.Versions)))
	if count > 0 {
		s.Versions = make([]checkpoints.Version, 0, min(count, r.Len()/minVersionSize+1))
	}

	for i := 0; i < count && r.Err() == nil; i++ {
		dot := binenc.Read(&r.Reader, vclock.ReadDot)
		value := r.value(limits.Value)

		ascending := i == 0 || s.Versions[i-1].Dot.Compare(dot) < 0
		if !ascending || !s.Context.Has(dot) {
			r.Failf("version %v is out of order or not in the context", dot)
		}
		s.Versions = append(s.Versions, checkpoints.Version{Dot: dot, Value: value})
	}

	if r.Err() != nil {
		return checkpoints.State{}
	}
	return s
}

// intern shares one copy of the names that many keys and versions repeat. It keeps no handle, so a
// call after a garbage collection may make another copy, which costs only memory.
func intern(b []byte) string { return unique.Make(string(b)).Value() }
