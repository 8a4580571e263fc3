package auth

import (
	"crypto/sha256"
	"crypto/x509"
	"fmt"
	"maps"
	"regexp"
	"slices"

	"github.com/coordd/coordd/leases"
)

var validRevoked = regexp.MustCompile(`^((cert|member):[^*]+|key:[0-9a-f]{64})$`)

// revocations holds the entries of a policy's revoked list.
type revocations map[string]bool

func newRevocations(entries []string) (revocations, error) {
	r := revocations{}
	for _, e := range entries {
		r[e] = true
		if !validRevoked.MatchString(e) {
			return nil, leases.Invalidf("revoked entry", e,
				"member:NAME, cert:NAME, or key: and 64 lowercase hexadecimal digits")
		}
	}
	return r, nil
}

// KeyEntry returns the entry of a revoked list that matches every certificate with the key of cert.
func KeyEntry(cert *x509.Certificate) string {
	return fmt.Sprintf("key:%x", sha256.Sum256(cert.RawSubjectPublicKeyInfo))
}

// check matches a name with either kind, so that a mistake in the kind leaves nothing trusted.
func (r revocations) check(cert *x509.Certificate) error {
	if len(r) == 0 || cert == nil {
		return nil
	}
	name := cert.Subject.CommonName
	key := KeyEntry(cert)
	if r[certKind+":"+name] || r[memberKind+":"+name] || r[key] {
		return fmt.Errorf("the certificate of %q is revoked", cert.Subject)
	}
	return nil
}

// CheckRevoked returns an error if the policy revokes cert. It accepts a nil cert.
func (p *Policy) CheckRevoked(cert *x509.Certificate) error {
	if p == nil {
		return nil
	}
	return p.current.Load().revoked.check(cert)
}

// Revocations returns a digest of the revoked list, for comparing members. A nil p has an empty list.
func (p *Policy) Revocations() string {
	if p == nil {
		return revocations{}.digest()
	}
	return p.current.Load().revokedDigest
}

func (r revocations) digest() string {
	return digest(fmt.Appendf(nil, "%q", slices.Sorted(maps.Keys(r))))
}

func digest(data []byte) string {
	sum := sha256.Sum256(data)
	return fmt.Sprintf("%x", sum[:4])
}

// Reloaded returns a channel that the next successful Reload closes. p must not be nil.
func (p *Policy) Reloaded() <-chan struct{} { return p.current.Load().replaced }
