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

// trustDigest identifies the CAs in a CA file. It leaves out those that another one in the file has issued, because
// each site may list its own intermediate.
func trustDigest(cas []*x509.Certificate) string {
	var top []*x509.Certificate
	for _, ca := range cas {
		hasParent := slices.ContainsFunc(cas, func(parent *x509.Certificate) bool {
			return !bytes.Equal(parent.RawSubjectPublicKeyInfo, ca.RawSubjectPublicKeyInfo) &&
				bytes.Equal(parent.RawSubject, ca.RawIssuer) && ca.CheckSignatureFrom(parent) == nil
		})
		if !hasParent {
			top = append(top, ca)
		}
	}

	return keyDigest(top)
}

// rootDigest identifies the root CA of cert's chain. It returns "" if that root is not among cas.
func rootDigest(cert *tls.Certificate, cas []*x509.Certificate) string {
	opts := x509.VerifyOptions{
		Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool(),
		KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny},
	}

	for _, ca := range cas {
		if bytes.Equal(ca.RawSubject, ca.RawIssuer) {
			opts.Roots.AddCert(ca)
		} else {
			opts.Intermediates.AddCert(ca)
		}
	}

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

// keyDigest identifies a set of CAs by their keys, so that renewing a CA's certificate does not change it.
func keyDigest(cas []*x509.Certificate) string {
	var keys []string
	for _, ca := range cas {
		keys = append(keys, string(ca.RawSubjectPublicKeyInfo))
	}
	slices.Sort(keys)

	sum := sha256.Sum256([]byte(strings.Join(slices.Compact(keys), "")))
	return hex.EncodeToString(sum[:8])
}
