package transport

import (
	"bytes"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"os"
	"sync/atomic"
	"time"
)

// rotatingCA is a PEM file of trusted CA certificates, which is read again when it changes. While the
// file is unusable, as it may be in the middle of a copy, the previous CAs stay in use.
//
// A client with a token calls current, which is safe for concurrent use. A keyPair calls load from its
// own reloader instead, because it accepts new CAs only together with its certificate.
type rotatingCA struct {
	file     string
	reloader reloader
	read     os.FileInfo         // the file at the last successful load, or nil; only load uses it
	certs    []*x509.Certificate // those in pool; only load and its caller use it
	pool     atomic.Pointer[x509.CertPool]
}

// current returns the file's CAs, or the last usable ones. load must have succeeded once.
func (r *rotatingCA) current() *x509.CertPool {
	r.reloader.run(func() { _ = r.load() })
	return r.pool.Load()
}

// load reads the file if it has changed. It is not safe for concurrent use with itself.
func (r *rotatingCA) load() error {
	info := stat(r.file)
	if r.read != nil && unchanged(r.read, info) {
		return nil
	}

	certs, err := readCA(r.file)
	if err != nil {
		return err
	}

	pool := x509.NewCertPool()
	for _, cert := range certs {
		pool.AddCert(cert)
	}

	r.read = info
	r.certs = certs
	r.pool.Store(pool)
	return nil
}

// readCA returns the certificates in a PEM file, of which at least one must be valid now. It includes
// the expired ones, so that a failed verification names them as the cause.
func readCA(file string) ([]*x509.Certificate, error) {
	data, err := os.ReadFile(file)
	if err != nil {
		return nil, fmt.Errorf("CA: %w", err)
	}

	certs, rest, err := parseCertificates(data)
	if err != nil {
		return nil, fmt.Errorf("CA file %s: %w", file, err)
	}
	if len(certs) == 0 {
		return nil, fmt.Errorf("CA file %s: no certificate in PEM format", file)
	}
	if err := checkAnyValid(certs); err != nil {
		return nil, fmt.Errorf("CA file %s: %w", file, err)
	}

	// If a truncated file were accepted, the CAs in its missing part would no longer be trusted.
	if bytes.Contains(rest, []byte("-----BEGIN")) {
		return nil, fmt.Errorf("CA file %s: its last certificate is incomplete; copy the file again", file)
	}
	return certs, nil
}

// parseCertificates returns the certificates in PEM data, and what follows the last complete block.
func parseCertificates(data []byte) (certs []*x509.Certificate, rest []byte, err error) {
	for {
		var block *pem.Block
		block, data = pem.Decode(data)
		if block == nil {
			return certs, data, nil
		}
		if block.Type != "CERTIFICATE" {
			continue
		}

		cert, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, nil, err
		}
		certs = append(certs, cert)
	}
}

// checkAnyValid returns nil if one of certs is valid now, and otherwise the error of the last one.
func checkAnyValid(certs []*x509.Certificate) error {
	var err error
	for _, cert := range certs {
		err = checkValidity(cert)
		if err == nil {
			return nil
		}
	}
	return err
}

// checkValidity returns an error if cert has expired or is not valid yet.
func checkValidity(cert *x509.Certificate) error {
	now := time.Now()
	if now.After(cert.NotAfter) {
		return fmt.Errorf("the certificate of %q expired on %s", cert.Subject, cert.NotAfter.UTC().Format(time.RFC3339))
	}
	if now.Before(cert.NotBefore) {
		return fmt.Errorf("the certificate of %q is not valid before %s",
			cert.Subject, cert.NotBefore.UTC().Format(time.RFC3339))
	}
	return nil
}
