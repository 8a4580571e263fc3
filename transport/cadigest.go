package transport

import (
	"bytes"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"slices"
	"strings"
)

// Rotating a CA takes several steps on every member, and a member that misses one fails only when it
// next needs a connection. So members report two short digests in their CertificateStatus: which CAs
// they trust, and which has issued their own certificate. The cluster's status can then compare them.
// The digests must be equal whenever the difference between two members is harmless.

// trustDigest identifies the CAs in a CA file. It leaves out those that another one in the file has
// issued, because each site may list its own intermediate.
//
// Two CAs that have signed each other are both left out, unless the file also has their self-signed
// certificates.
func trustDigest(cas []*x509.Certificate) string {
	var top []*x509.Certificate
	for _, ca := range cas {
		hasParent := slices.ContainsFunc(cas, func(parent *x509.Certificate) bool { return issuedBy(ca, parent) })
		if !hasParent {
			top = append(top, ca)
		}
	}

	return keyDigest(top)
}

// issuedBy reports whether parent has signed ca with another key than ca's own. A root is therefore not
// issued by itself, or by a renewal of itself.
func issuedBy(ca, parent *x509.Certificate) bool {
	if bytes.Equal(parent.RawSubjectPublicKeyInfo, ca.RawSubjectPublicKeyInfo) {
		return false
	}
	return bytes.Equal(parent.RawSubject, ca.RawIssuer) && ca.CheckSignatureFrom(parent) == nil
}

// rootDigest identifies the root CA of cert's chain. It returns "" if the chain does not verify
// now, for example because that root is not among cas or a certificate has expired. cert must have
// a Leaf and a chain, as one from readKeyPair does.
func rootDigest(cert *tls.Certificate, cas []*x509.Certificate) string {
	opts := x509.VerifyOptions{
		Roots:         x509.NewCertPool(),
		Intermediates: x509.NewCertPool(),
		KeyUsages:     []x509.ExtKeyUsage{x509.ExtKeyUsageAny},
	}

	// Only self-issued CAs count as roots, so that the chain does not end at a site's intermediate.
	for _, ca := range cas {
		if bytes.Equal(ca.RawSubject, ca.RawIssuer) {
			opts.Roots.AddCert(ca)
		} else {
			opts.Intermediates.AddCert(ca)
		}
	}

	// The certificate file may have more intermediates after the leaf.
	for _, der := range cert.Certificate[1:] {
		if ca, err := x509.ParseCertificate(der); err == nil {
			opts.Intermediates.AddCert(ca)
		}
	}

	chains, err := cert.Leaf.Verify(opts)
	if err != nil {
		return ""
	}

	var roots []*x509.Certificate
	for _, chain := range chains {
		roots = append(roots, chain[len(chain)-1])
	}
	return keyDigest(roots)
}

// keyDigest identifies a set of CAs by their keys, so that renewing a CA's certificate does not change
// it. Neither does their order, or a duplicate.
func keyDigest(cas []*x509.Certificate) string {
	var keys []string
	for _, ca := range cas {
		keys = append(keys, string(ca.RawSubjectPublicKeyInfo))
	}
	slices.Sort(keys)
	keys = slices.Compact(keys)

	const digestBytes = 8 // enough to notice a mistake; no access depends on it
	sum := sha256.Sum256([]byte(strings.Join(keys, "")))
	return hex.EncodeToString(sum[:digestBytes])
}
