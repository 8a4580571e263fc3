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

// Keys and states have canonical encodings (see package binenc). Decoding errors match
// vclock.ErrMalformed. Decoded values never alias the input.

// DecodeLimits limit a decoded state. They are higher than the limits for clients, because after a
// partition a key holds the siblings from every side.
type DecodeLimits struct {
	Value     int // bytes in one value
	Versions  int
	Intervals int // intervals in the context
}

// DefaultDecodeLimits allows for the siblings of up to 16 mutually partitioned members.
func DefaultDecodeLimits() DecodeLimits {
	return DecodeLimits{Value: checkpoints.MaxValue, Versions: maxSiblings, Intervals: vclock.MaxEntries}
}

const (
	maxSiblings    = 16 * checkpoints.MaxSiblings // versions of one key in a message
	maxNodeName    = 63                           // bytes in a node or site name
	minVersionSize = 40                           // bytes in the smallest encoded version
)

// AppendKey appends the canonical encoding of k.
func AppendKey(b []byte, k checkpoints.Key) []byte {
	return binenc.AppendBytes(binenc.AppendBytes(b, k.Lease), k.Name)
}

// ReadKey decodes and validates a key, and returns the remaining input.
func ReadKey(b []byte) (k checkpoints.Key, rest []byte, err error) {
	r := newReader(b)
	k = r.key()
	return k, r.Rest(), r.Err()
}

// AppendState appends the canonical encoding of s.
func AppendState(b []byte, s checkpoints.State) []byte {
	b = s.Context.AppendBinary(b)
	b = binary.AppendUvarint(b, uint64(len(s.Versions)))
	for _, v := range s.Versions {
		b = appendValue(v.Dot.AppendBinary(b), v.Value)
	}
	return b
}

// ReadState decodes a state and returns the remaining input. It rejects versions that are unsorted,
// duplicated or missing from the context.
func ReadState(b []byte, l DecodeLimits) (s checkpoints.State, rest []byte, err error) {
	r := newReader(b)
	s = r.state(l)
	return s, r.Rest(), r.Err()
}

func appendValue(b []byte, v checkpoints.Value) []byte {
	b = binary.AppendUvarint(b, uint64(v.Token))
	b = append(b, v.Writer[:]...)
	b = binary.AppendUvarint(b, v.N)
	b = binenc.AppendBytes(binenc.AppendBool(b, v.Deleted), v.Data)
	b = binenc.AppendBytes(binenc.AppendBytes(b, v.Node), v.Site)
	return binary.AppendVarint(b, v.At)
}

// reader adds this package's field types to binenc.Reader.
type reader struct{ binenc.Reader }

func newReader(b []byte) reader { return reader{binenc.NewReader(b, vclock.ErrMalformed)} }

func (r *reader) key() checkpoints.Key {
	k := checkpoints.Key{
		Lease: intern(r.Bytes("lease name", leases.MaxName)), Name: r.String("key", checkpoints.MaxName),
	}
	if err := checkpoints.ValidateKey(k); err != nil {
		r.Failf("%w", err)
		return checkpoints.Key{}
	}
	return k
}

func (r *reader) value(limit int) (v checkpoints.Value) {
	v.Token = tokens.Token(r.Uvarint("token", uint64(tokens.Max)))
	copy(v.Writer[:], r.Fixed("writer", len(v.Writer)))
	v.N, v.Deleted = r.Uvarint("n", vclock.MaxCounter), r.Bool("deleted flag")
	v.Data = append([]byte(nil), r.Bytes("data", limit)...)
	v.Node, v.Site = intern(r.Bytes("node", maxNodeName)), intern(r.Bytes("site", maxNodeName))
	at := r.Uvarint("time", math.MaxUint64)
	v.At = int64(at>>1) ^ -int64(at&1) // zigzag encoding, as in binary.Varint
	switch {
	case v.Token == 0 || v.Writer == checkpoints.Writer{} || v.N == 0:
		r.Failf("value has a zero token, writer or n")
	case v.Deleted && len(v.Data) > 0:
		r.Failf("tombstone has data")
	}
	return v
}

func (r *reader) state(l DecodeLimits) (s checkpoints.State) {
	s.Context = binenc.Read(&r.Reader, func(b []byte) (vclock.Context, []byte, error) {
		return vclock.ReadContext(b, l.Intervals)
	})

	n := int(r.Uvarint("version count", uint64(l.Versions)))
	if n > 0 {
		s.Versions = make([]checkpoints.Version, 0, min(n, r.Len()/minVersionSize+1))
	}

	for i := 0; i < n && r.Err() == nil; i++ {
		v := checkpoints.Version{Dot: binenc.Read(&r.Reader, vclock.ReadDot), Value: r.value(l.Value)}
		if i > 0 && s.Versions[i-1].Dot.Compare(v.Dot) >= 0 || !s.Context.Has(v.Dot) {
			r.Failf("version %v is out of order or not in the context", v.Dot)
		}
		s.Versions = append(s.Versions, v)
	}
	if r.Err() != nil {
		return checkpoints.State{}
	}
	return s
}

// intern shares one copy of the names that many keys and versions repeat.
func intern(b []byte) string { return unique.Make(string(b)).Value() }
