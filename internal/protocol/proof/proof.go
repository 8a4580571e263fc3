// Package proof issues and verifies proofs of grant (docs/design/protocol.md, section 2).
//
// A proof is the HMAC-SHA-256 (RFC 2104) of a token and a lease name, truncated to 128 bits. Any
// member can verify it with the cluster's key alone, even after all records of the grant are lost.
package proof

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"hash"
	"log/slog"

	"github.com/coordd/coordd/leases"
)

// Key is a cluster's secret. Packages fmt and slog print a placeholder for it. The zero value means
// unknown, and verifies nothing.
type Key [32]byte

const redacted = "[redacted]"

// NewKey returns a random key.
func NewKey() (k Key) {
	rand.Read(k[:])
	return k
}

// IsZero reports whether k is unknown.
func (k Key) IsZero() bool { return k == Key{} }

// Format implements fmt.Formatter.
func (Key) Format(f fmt.State, _ rune) { fmt.Fprint(f, redacted) }

// LogValue implements slog.LogValuer.
func (Key) LogValue() slog.Value { return slog.StringValue(redacted) }

// MarshalText returns the secret in hexadecimal, for storage.
func (k Key) MarshalText() ([]byte, error) { return hex.AppendEncode(nil, k[:]), nil }

// UnmarshalText is the inverse of MarshalText. Its error does not quote the input.
func (k *Key) UnmarshalText(text []byte) error {
	b, err := hex.AppendDecode(nil, text)
	if err != nil || len(b) != len(k) {
		return errors.New("invalid proof key: want 64 hexadecimal digits")
	}
	*k = Key(b)
	return nil
}

// Verify returns nil if p was issued for ref, which does not imply that the lease is still held.
// The error matches leases.ErrUnavailable if k is zero, and leases.ErrInvalid otherwise.
func (k Key) Verify(ref leases.Ref, p leases.Proof) error {
	if k.IsZero() {
		return &leases.UnavailableError{Reason: "this node cannot verify proofs until it joins its cluster"}
	}
	if want := k.Signer().Sign(ref); hmac.Equal(p[:], want[:]) {
		return nil
	}
	value := redacted
	if p.IsZero() {
		value = "none"
	}
	return leases.Invalidf("proof", value,
		"the one that was returned when this lease was acquired with token %v", ref.Token)
}

// Signer issues proofs without allocating or repeating the key setup. It is not safe for concurrent
// use.
type Signer struct {
	mac hash.Hash
	buf []byte
}

// Signer returns a new Signer for k.
func (k Key) Signer() *Signer { return &Signer{mac: hmac.New(sha256.New, k[:])} }

// Sign returns the proof for a grant.
func (s *Signer) Sign(ref leases.Ref) leases.Proof {
	// The token has a fixed length, so the encoding is unambiguous.
	s.buf = append(binary.BigEndian.AppendUint64(s.buf[:0], uint64(ref.Token)), ref.Name...)
	s.mac.Reset()
	s.mac.Write(s.buf)
	s.buf = s.mac.Sum(s.buf[:0])
	return leases.Proof(s.buf)
}
