package leases

import "fmt"

// Proof is a secret that shows that its bearer was granted a lease. Fencing tokens are public, so
// reclaims and checkpoint writes also need the proof. It applies to one name and token, and never
// changes. The zero value means unset.
type Proof [16]byte

// ParseProof parses 32 hexadecimal digits. Any error is an *InvalidError that does not quote s.
func ParseProof(s string) (Proof, error) {
	id, err := ParseID(s)
	if err != nil {
		return Proof{}, Invalidf("proof", fmt.Sprintf("%d bytes", len(s)),
			"32 hexadecimal digits, as returned by the acquire")
	}
	return Proof(id), nil
}

// IsZero reports whether p is unset.
func (p Proof) IsZero() bool { return p == Proof{} }

// String returns p in hexadecimal. Do not log it.
func (p Proof) String() string { return ID(p).String() }
