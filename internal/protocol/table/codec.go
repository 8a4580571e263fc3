package table

import (
	"encoding/binary"
	"fmt"
	"math"
	"time"

	"github.com/coordd/coordd/internal/binenc"
	"github.com/coordd/coordd/internal/version/format"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// Op and snapshot encodings are canonical: each value has exactly one, and decoders reject any
// other. See package binenc for the field formats.

// Maximum sizes of a header's release name and of the whole header.
const (
	maxSince  = 32
	maxHeader = 1 + binary.MaxVarintLen32 + 1 + maxSince
)

// AppendHeader appends the header of a log entry or snapshot, as selected by magic. since is the
// oldest release that can read this version: 1 to 32 characters from [0-9A-Za-z.+-]. It panics if
// since is invalid or version is 0.
func AppendHeader(b []byte, magic byte, version uint32, since string) []byte {
	if version == 0 || !validRelease(since) {
		panic(fmt.Sprintf("table: invalid header version %d, release %q", version, since))
	}
	b = append(b, magic)
	b = binary.AppendUvarint(b, uint64(version))
	return binenc.AppendBytes(b, since)
}

// ReadHeader decodes a header and returns the remaining input. It accepts any version; see
// format.CheckVersion. Errors match format.ErrCorrupt.
func ReadHeader(b []byte, magic byte) (version uint32, since string, rest []byte, err error) {
	d := newDecoder(b)
	if got := d.Byte("magic byte"); d.Err() == nil && got != magic {
		d.Failf("magic byte is %#02x, expected %#02x", got, magic)
	}

	version = d.Uint32("version")
	since = d.String("release", maxSince)
	if d.Err() == nil && (version == 0 || !validRelease(since)) {
		d.Failf("invalid version %d or release %q", version, since)
	}
	if d.Err() != nil {
		return 0, "", nil, fmt.Errorf("header: %w", d.Err())
	}
	return version, since, d.Rest(), nil
}

// validRelease restricts release names to characters that are safe to print in errors.
func validRelease(s string) bool {
	for _, c := range []byte(s) {
		if !('0' <= c && c <= '9' || 'a' <= c && c <= 'z' || 'A' <= c && c <= 'Z' || c == '.' || c == '-' || c == '+') {
			return false
		}
	}
	return s != "" && len(s) <= maxSince
}

// maxRecord limits an encoded op or lease, and maxPart an ImportPart op. The largest valid values
// use less than half and three quarters of these limits, respectively.
const (
	maxRecord = 4 << 10
	maxPart   = 256 << 10
)

func (k Kind) maxBody() int {
	if k == KindImportPart {
		return maxPart
	}
	return maxRecord
}

// AppendOp appends op's kind and its length-prefixed fields. It panics if op is invalid, because an
// undecodable op in the log would stop every node.
func AppendOp(b []byte, op Op) []byte {
	if err := op.invalid(); err != nil {
		panic("table: " + err.Error())
	}
	var space [512]byte
	b = append(b, byte(op.Kind))
	return binenc.AppendBytes(b, appendBody(space[:0], &op))
}

func appendBody(b []byte, op *Op) []byte {
	b = binary.AppendUvarint(b, uint64(op.Epoch))
	switch op.Kind {
	case KindBootstrap:
		b = append(b, op.Cluster[:]...)
		b = binary.AppendUvarint(b, uint64(op.InitialVoters))
		b = appendShards(b, op.Shards)
	case KindAcquire:
		b = binenc.AppendBytes(b, op.Name)
		b = append(append(b, op.Session[:]...), op.Attempt[:]...)
		b = appendLeaseFields(b, op.TTL, op.Owner, op.Attributes, op.AcquiredAt)
	case KindWithdraw:
		b = binenc.AppendBytes(b, op.Name)
		b = append(append(b, op.Session[:]...), op.Attempt[:]...)
	case KindRelease, KindRenew:
		b = binenc.AppendBytes(b, op.Name)
		b = append(b, op.Session[:]...)
		b = binary.AppendUvarint(b, uint64(op.Token))
	case KindExpire:
		b = binenc.AppendBytes(b, op.Name)
		b = binary.AppendUvarint(b, uint64(op.Token))
		b = binary.AppendUvarint(b, op.Stamp)
	case KindBreak:
		b = binenc.AppendBytes(b, op.Name)
		b = binary.AppendUvarint(b, uint64(op.Token))
		b = binenc.AppendBool(b, op.Now)
	case KindTransfer:
		b = binenc.AppendBytes(b, op.Name)
		b = append(b, op.Session[:]...)
		b = binary.AppendUvarint(b, uint64(op.Token))
		b = append(append(b, op.Successor[:]...), op.Attempt[:]...)
		b = appendLeaseFields(b, op.TTL, op.Owner, op.Attributes, op.AcquiredAt)
	case KindReclaim:
		b = binenc.AppendBytes(b, op.Name)
		b = append(b, op.Session[:]...)
		b = binary.AppendUvarint(b, uint64(op.Token))
		b = appendLeaseFields(b, op.TTL, op.Owner, op.Attributes, op.AcquiredAt)
	case KindDelegate:
		b = binenc.AppendBytes(b, op.Name)
		b = append(append(b, op.Session[:]...), op.Attempt[:]...)
		b = binary.AppendUvarint(b, uint64(op.Token))
		b = appendLeaseFields(b, op.TTL, op.Owner, op.Attributes, op.AcquiredAt)
	case KindReserve:
		b = binenc.AppendBytes(b, op.Name)
		b = append(b, op.Session[:]...)
		b = binary.AppendUvarint(b, uint64(op.Token))
		b = binary.AppendUvarint(b, uint64(op.Count))
	case KindImportPart:
		b = binary.AppendUvarint(b, uint64(len(op.Leases)))
		for _, l := range op.Leases {
			b = appendStaged(b, l)
		}
	case KindImport:
		b = binary.AppendUvarint(b, uint64(op.Count))
	case KindAdopt:
		b = appendShards(b, op.Shards)
	}
	return b
}

// DecodeOp decodes one op and returns the remaining input. op.Attributes aliases b; op.Leases does
// not. An unknown kind yields a *format.UnreadableError. Other errors match format.ErrCorrupt.
func DecodeOp(b []byte) (op Op, rest []byte, err error) {
	if rest, err = new(OpDecoder).Decode(b, &op); err != nil {
		return Op{}, nil, err
	}
	return op, rest, nil
}

// OpDecoder decodes a sequence of ops. Consecutive ops tend to come from one client, so it shares
// their owners' strings. The zero value is ready to use. It is not safe for concurrent use.
type OpDecoder struct{ owner leases.Owner }

// Decode is like DecodeOp, but overwrites *op, whose contents are undefined after an error.
func (o *OpDecoder) Decode(b []byte, op *Op) (rest []byte, err error) {
	d := newDecoder(b)
	*op = Op{Kind: Kind(d.Byte("kind"))}
	if d.Err() == nil && !op.Kind.known() {
		return nil, &format.UnreadableError{Format: fmt.Sprintf("op of %v", op.Kind)}
	}

	body := decoder{Reader: d.Record("body", op.Kind.maxBody()), owner: o.owner}
	body.op(op)
	if body.Finish() == nil {
		if err := op.invalid(); err != nil {
			body.Failf("%w", err)
		}
	}
	if body.Err() != nil {
		return nil, fmt.Errorf("%v: %w", op.Kind, body.Err())
	}

	o.owner = body.owner
	return d.Rest(), nil
}

func (d *decoder) op(op *Op) {
	op.Epoch = d.Uint32("epoch")
	switch op.Kind {
	case KindBootstrap:
		op.Cluster = d.id("cluster")
		op.InitialVoters = d.Uint32("initial voters")
		op.Shards = d.shards()
	case KindAcquire:
		op.Name = d.String("name", leases.MaxName)
		op.Session, op.Attempt = d.id("session"), d.id("attempt")
		op.TTL, op.Owner, op.Attributes, op.AcquiredAt = d.leaseFields()
	case KindWithdraw:
		op.Name = d.String("name", leases.MaxName)
		op.Session, op.Attempt = d.id("session"), d.id("attempt")
	case KindRelease, KindRenew:
		op.Name = d.String("name", leases.MaxName)
		op.Session = d.id("session")
		op.Token = d.token("token")
	case KindExpire:
		op.Name = d.String("name", leases.MaxName)
		op.Token = d.token("token")
		op.Stamp = d.Uvarint("stamp", math.MaxUint64)
	case KindBreak:
		op.Name = d.String("name", leases.MaxName)
		op.Token = d.token("token")
		op.Now = d.Bool("now flag")
	case KindTransfer:
		op.Name = d.String("name", leases.MaxName)
		op.Session = d.id("session")
		op.Token = d.token("token")
		op.Successor, op.Attempt = d.id("successor"), d.id("attempt")
		op.TTL, op.Owner, op.Attributes, op.AcquiredAt = d.leaseFields()
	case KindReclaim:
		op.Name = d.String("name", leases.MaxName)
		op.Session = d.id("session")
		op.Token = d.token("token")
		op.TTL, op.Owner, op.Attributes, op.AcquiredAt = d.leaseFields()
	case KindDelegate:
		op.Name = d.String("name", leases.MaxName)
		op.Session, op.Attempt = d.id("session"), d.id("attempt")
		op.Token = d.token("token")
		op.TTL, op.Owner, op.Attributes, op.AcquiredAt = d.leaseFields()
	case KindReserve:
		op.Name = d.String("name", leases.MaxName)
		op.Session = d.id("session")
		op.Token = d.token("token")
		op.Count = d.Uint32("count")
	case KindImportPart:
		for range d.Uvarint("number of leases", MaxPart) {
			op.Leases = append(op.Leases, d.staged())
		}
	case KindImport:
		op.Count = d.Uint32("count")
	case KindAdopt:
		op.Shards = d.shards()
	}
}

func appendShards(b []byte, s leases.Shards) []byte {
	b = binary.AppendUvarint(b, uint64(s.Count))
	return binary.AppendUvarint(b, uint64(s.Bytes))
}

func (d *decoder) shards() leases.Shards {
	return leases.Shards{Count: d.Uint32("number of shards"), Bytes: d.Uint32("shard bytes")}
}

// appendLeaseFields appends the fields shared by an acquire op and the resulting lease.
func appendLeaseFields(b []byte, ttl time.Duration, o leases.Owner, attributes []byte, at time.Time) []byte {
	b = binary.AppendUvarint(b, uint64(ttl/time.Millisecond))
	b = binenc.AppendBytes(b, o.Label)
	b = binenc.AppendBytes(b, o.Site)
	b = binenc.AppendBytes(b, o.Host)
	b = binary.AppendUvarint(b, uint64(o.PID))
	b = binenc.AppendBytes(b, attributes)
	return binary.AppendUvarint(b, toMillis(at))
}

func (d *decoder) leaseFields() (ttl time.Duration, o leases.Owner, attributes []byte, at time.Time) {
	ttl = time.Duration(d.Uvarint("ttl", math.MaxUint32)) * time.Millisecond
	o.Label = d.label("owner label", &d.owner.Label)
	o.Site = d.label("owner site", &d.owner.Site)
	o.Host = d.label("owner host", &d.owner.Host)
	o.PID = d.Uint32("pid")
	attributes = d.Bytes("attributes", leases.MaxAttributes)
	at = fromMillis(d.Uvarint("timestamp", maxMillis))
	return ttl, o, attributes, at
}

// maxMillis is the end of the year 9999, the limit of RFC 3339.
const maxMillis = 253402300799999

// toMillis clamps t to the years 1970 to 9999, so that a wrong wall clock cannot fail an acquire.
func toMillis(t time.Time) uint64 { return uint64(min(max(t.UnixMilli(), 0), maxMillis)) }

func fromMillis(ms uint64) time.Time {
	if ms == 0 {
		return time.Time{}
	}
	return time.UnixMilli(int64(ms)).UTC()
}

// decoder extends binenc.Reader with this package's field types.
type decoder struct {
	binenc.Reader
	owner leases.Owner // the last owner's strings
}

func newDecoder(b []byte) decoder { return decoder{Reader: binenc.NewReader(b, format.ErrCorrupt)} }

// label reads a string of an owner into *last. It allocates only if the value differs.
func (d *decoder) label(field string, last *string) string {
	if b := d.Bytes(field, leases.MaxLabel); string(b) != *last {
		*last = string(b)
	}
	return *last
}

func (d *decoder) token(field string) tokens.Token {
	return tokens.Token(d.Uvarint(field, uint64(tokens.Max)))
}

func (d *decoder) id(field string) (id leases.ID) {
	copy(id[:], d.Fixed(field, len(id)))
	return id
}
