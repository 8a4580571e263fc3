package table

import (
	"bytes"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/coordd/coordd/internal/version/format"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// shardVersion is the register format that this release writes, and the highest it reads.
const shardVersion = 1

// EncodeShard returns s as canonical JSON, at most 96 bytes larger than Table.Fill reports. It
// panics if s is invalid, because writing it would corrupt the register.
func EncodeShard(s Shard) []byte {
	if err := s.invalid(); err != nil {
		panic("table: " + err.Error())
	}
	return appendShard(nil, s)
}

func appendShard(b []byte, s Shard) []byte {
	b = append(b, `{"format":`...)
	b = strconv.AppendUint(b, shardVersion, 10)
	b = appendNumber(b, "epoch", uint64(s.Epoch))
	b = append(b, `,"closed":`...)
	b = strconv.AppendBool(b, s.Closed)
	b = appendNumber(b, "counter", uint64(s.Counter))
	b = append(b, `,"leases":[`...)
	for i, l := range s.Leases {
		if i > 0 {
			b = append(b, ',')
		}
		b = appendLeaseJSON(b, l)
	}
	return append(b, "]}"...)
}

// EncodedSize returns the number of bytes that l takes in a shard register.
func EncodedSize(l *leases.Lease) int { return len(appendLeaseJSON(nil, l)) + len(",") }

func appendLeaseJSON(b []byte, l *leases.Lease) []byte {
	b = append(b, `{"name":`...)
	b = appendText(b, l.Name)
	b = append(b, `,"holder":"`...)
	b = append(hex.AppendEncode(b, l.Session[:]), '"')
	b = appendNumber(b, "token", uint64(l.Token))
	b = appendNumber(b, "ttl_ms", uint64(l.TTL/time.Millisecond))
	if !l.Attempt.IsZero() {
		b = append(b, `,"attempt":"`...)
		b = append(hex.AppendEncode(b, l.Attempt[:]), '"')
	}

	b = appendNumber(b, "stamp", l.Stamp)
	if l.Broken {
		b = append(b, `,"broken":true`...)
	}
	if l.Owner != (leases.Owner{}) {
		b = appendOwner(append(b, `,"owner":`...), l.Owner)
	}
	if len(l.Attributes) > 0 {
		b = append(b, `,"attributes":"`...)
		b = append(base64.StdEncoding.AppendEncode(b, l.Attributes), '"')
	}
	if !l.AcquiredAt.IsZero() {
		b = append(b, `,"acquired_at":"`...)
		b = append(l.AcquiredAt.UTC().AppendFormat(b, timeLayout), '"')
	}
	return append(b, '}')
}

// timeLayout is RFC 3339 in UTC with milliseconds. It always takes 24 bytes.
const timeLayout = "2006-01-02T15:04:05.000Z"

func appendOwner(b []byte, o leases.Owner) []byte {
	b = append(b, '{')
	for _, f := range [...]struct{ field, value string }{{"label", o.Label}, {"site", o.Site}, {"host", o.Host}} {
		if f.value != "" {
			b = append(b, '"')
			b = append(append(b, f.field...), `":`...)
			b = append(appendText(b, f.value), ',')
		}
	}
	if o.PID != 0 {
		b = append(b, `"pid":`...)
		b = append(strconv.AppendUint(b, uint64(o.PID), 10), ',')
	}

	b[len(b)-1] = '}' // overwrite the trailing comma
	return b
}

func appendNumber(b []byte, field string, n uint64) []byte {
	b = append(b, `,"`...)
	b = append(append(b, field...), `":`...)
	return strconv.AppendUint(b, n, 10)
}

// appendText appends the UTF-8 string s as JSON with minimal escaping. It avoids encoding/json
// because the encoded size must never change.
func appendText(b []byte, s string) []byte {
	const digits = "0123456789abcdef"
	b = append(b, '"')
	for i := range len(s) {
		switch c := s[i]; {
		case c == '"' || c == '\\':
			b = append(b, '\\', c)
		case c < ' ':
			b = append(b, '\\', 'u', '0', '0', digits[c>>4], digits[c&15])
		default:
			b = append(b, c)
		}
	}
	return append(b, '"')
}

// leaseCost is the encoded size of a lease with empty strings and maximal numbers, plus a comma.
const leaseCost = len(
	`{"name":"","holder":"0123456789abcdef0123456789abcdef","token":9007199254740991,"ttl_ms":4294967295,` +
		`"attempt":"0123456789abcdef0123456789abcdef","stamp":18446744073709551615,"broken":true,` +
		`"owner":{"label":"","site":"","host":"","pid":4294967295},"attributes":"","acquired_at":"2006-01-02T15:04:05.000Z"},`,
)

// cost returns the maximum encoded size of a lease, which renewing or breaking it never exceeds.
// The result decides whether a grant succeeds, so it must be the same in every release (W9). Any
// future encoding must fit within it.
func cost(name string, o leases.Owner, attributes []byte) uint32 {
	n := leaseCost + textCost(name) + textCost(o.Label) + textCost(o.Site) + textCost(o.Host)
	return uint32(n + (len(attributes)+2)/3*4)
}

// textCost returns the size of appendText's output without the quotes.
func textCost(s string) int {
	n := len(s)
	for i := range len(s) {
		switch c := s[i]; {
		case c == '"' || c == '\\':
			n++
		case c < ' ':
			n += len(`\u0000`) - 1
		}
	}
	return n
}

// shardJSON is the decoded form of a register.
type shardJSON struct {
	Format  uint32      `json:"format"`
	Epoch   uint32      `json:"epoch"`
	Closed  bool        `json:"closed"`
	Counter uint32      `json:"counter"`
	Leases  []leaseJSON `json:"leases"`
}

type leaseJSON struct {
	Name       string       `json:"name"`
	Holder     leases.ID    `json:"holder"`
	Token      uint64       `json:"token"`
	TTL        uint32       `json:"ttl_ms"`
	Attempt    leases.ID    `json:"attempt"`
	Stamp      uint64       `json:"stamp"`
	Broken     bool         `json:"broken"`
	Owner      leases.Owner `json:"owner"`
	Attributes []byte       `json:"attributes"`
	AcquiredAt string       `json:"acquired_at"`
}

// DecodeShard is the inverse of EncodeShard. Empty input yields the zero Shard. A newer format
// yields a *format.UnreadableError. Other errors match format.ErrCorrupt.
func DecodeShard(b []byte) (Shard, error) {
	if len(b) == 0 {
		return Shard{}, nil
	}

	s, err := decodeShard(b)
	if err == nil {
		return s, nil
	}

	var head struct {
		Format uint32 `json:"format"`
	}
	if json.Unmarshal(b, &head) == nil && head.Format > shardVersion {
		return Shard{}, &format.UnreadableError{
			Format: "shard register", Version: head.Format, MaxVersion: shardVersion,
		}
	}
	return Shard{}, fmt.Errorf("shard register: %w: %w", format.ErrCorrupt, err)
}

func decodeShard(b []byte) (Shard, error) {
	var r shardJSON
	d := json.NewDecoder(bytes.NewReader(b))
	d.DisallowUnknownFields()
	if err := d.Decode(&r); err != nil {
		return Shard{}, err
	}

	s := Shard{Epoch: r.Epoch, Closed: r.Closed, Counter: r.Counter}
	for i := range r.Leases {
		l, err := r.Leases[i].lease()
		if err != nil {
			return Shard{}, err
		}
		s.Leases = append(s.Leases, l)
	}
	if err := s.invalid(); err != nil {
		return Shard{}, err
	}
	if canonical := appendShard(make([]byte, 0, len(b)), s); !bytes.Equal(canonical, b) {
		return Shard{}, fmt.Errorf("non-canonical encoding at byte %d", 1+commonPrefixLen(canonical, b))
	}
	return s, nil
}

func commonPrefixLen(a, b []byte) (n int) {
	for n < min(len(a), len(b)) && a[n] == b[n] {
		n++
	}
	return n
}

func (r *leaseJSON) lease() (*leases.Lease, error) {
	l := &leases.Lease{
		Name: r.Name, Session: r.Holder, Attempt: r.Attempt, Token: tokens.Token(r.Token),
		TTL:   time.Duration(r.TTL) * time.Millisecond,
		Owner: r.Owner, Stamp: r.Stamp, Broken: r.Broken,
	}
	if len(r.Attributes) > 0 {
		l.Attributes = r.Attributes
	}
	if r.AcquiredAt != "" {
		at, err := time.Parse(timeLayout, r.AcquiredAt)
		if err != nil {
			return nil, err
		}
		l.AcquiredAt = at
	}
	return l, nil
}

// invalid returns an error if s violates an invariant of Table.
func (s *Shard) invalid() error {
	switch {
	case s.Epoch > tokens.MaxEpoch:
		return fmt.Errorf("epoch %d exceeds the limit of %d", s.Epoch, tokens.MaxEpoch)
	case s.Epoch == 0 && (s.Closed || s.Counter != 0 || len(s.Leases) > 0):
		return errors.New("non-empty shard has no epoch")
	}

	var last string // sorts before every valid name
	for _, l := range s.Leases {
		if err := invalidLease(l); err != nil {
			return err
		}
		switch {
		case l.Name <= last:
			return fmt.Errorf("lease %.40q is out of order after lease %.40q", l.Name, last)
		case !replicable(l.Name):
			return fmt.Errorf("lease %.40q has a reserved name", l.Name)
		case !isText(l.Name, l.Owner):
			return fmt.Errorf("lease %.40q has a name or owner that is not UTF-8", l.Name)
		case l.Token.Epoch() > s.Epoch:
			return fmt.Errorf("lease %.40q has token %v from an epoch after %d", l.Name, l.Token, s.Epoch)
		case l.Stamp == 0:
			return fmt.Errorf("lease %.40q has no stamp", l.Name)
		case !l.AcquiredAt.Equal(fromMillis(toMillis(l.AcquiredAt))):
			return fmt.Errorf("lease %.40q has an invalid timestamp", l.Name)
		}
		last = l.Name
	}
	return nil
}
