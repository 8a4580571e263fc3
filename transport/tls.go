package transport

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/pki/certexpiry"
	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/leases"
)

// ErrTLS matches the error of a handshake that failed because of the TLS settings or a certificate.
var ErrTLS = mux.ErrTLS

// TLS holds the credentials of a member or a client. A nil *TLS means plaintext.
//
// [LoadTLS] and [LoadTokenTLS] return one that follows its files as they are rotated. For credentials
// from another source, set the fields yourself. A TLS is safe for concurrent use, provided that its
// fields do not change once it is in use.
type TLS struct {
	// Server is for listening. Clients may leave it nil.
	Server *tls.Config
	// Client is for dialing. Leave ServerName empty to verify each server against the dialed host.
	// There is one exception. Ephemeral members have no fixed address, so they share a certificate
	// with a reserved host name, which is accepted at any host.
	Client *tls.Config
	// Token, if set, returns the OIDC token that identifies a client. It is called concurrently, for
	// each call and every second for each session, so it must cache the token. Members leave it nil.
	Token func() (string, error)

	pair *keyPair // nil unless LoadTLS made this

	// A tls.Config has callbacks for its certificate, but its CAs are fixed. So each connection gets a
	// copy with the result of roots, which is what the CA file holds now. firstRoots is what it held at
	// first. If a config has another pool, the caller has replaced it, and that pool is left alone.
	// Both are nil if there is no CA file.
	roots      func() *x509.CertPool
	firstRoots *x509.CertPool
}

// LoadTLS reads a certificate, its key and the CA certificates from PEM files, for a client or a member.
//
// It reloads them when the files change, so rotation needs no restart. If the new files are unusable,
// expired or not valid yet, it keeps the old ones until they expire. To dial with the current CAs
// yourself, use [TLS.ClientConfig].
func LoadTLS(certFile, keyFile, caFile string) (*TLS, error) {
	files := []struct{ what, path string }{{"certificate", certFile}, {"key", keyFile}, {"CA", caFile}}
	for _, f := range files {
		if f.path == "" {
			return nil, fmt.Errorf("no %s file: TLS needs a certificate, a key and a CA certificate", f.what)
		}
	}

	pair := &keyPair{certFile: certFile, keyFile: keyFile, ca: rotatingCA{file: caFile}}
	if err := pair.ca.load(); err != nil {
		return nil, err
	}
	pool := pair.ca.pool.Load()

	// The first certificate must be readable, and valid now.
	pair.reload()
	if pair.loaded == nil {
		return nil, pair.readErr
	}
	if _, err := pair.current(); err != nil {
		return nil, err
	}

	t := &TLS{pair: pair, roots: pair.currentRoots, firstRoots: pool}
	t.Server = &tls.Config{
		MinVersion:         tls.VersionTLS13,
		ClientAuth:         tls.RequireAndVerifyClientCert,
		ClientCAs:          pool,
		GetConfigForClient: t.serverConfig,
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) {
			cert, _ := pair.current() // even if it has expired, so that the client learns the cause
			return cert, nil
		},
	}
	t.Client = &tls.Config{
		MinVersion: tls.VersionTLS13,
		RootCAs:    pool,
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			cert, err := pair.current()
			if err != nil {
				return nil, errs.Errorf(errors.Join(mux.ErrTLS, err), "%v", err) // matches ErrTLS; same text
			}
			return cert, nil
		},
	}
	return t, nil
}

// LoadTokenTLS is [LoadTLS] for a client that has an OIDC token instead of a certificate. tokenFile
// holds a JWT, and caFile the PEM certificates of the CAs that have issued the members' certificates.
//
// It reads the token and the CAs again when their files change, so rotation needs no restart. While a
// file is missing or empty, it keeps the previous content.
func LoadTokenTLS(tokenFile, caFile string) (*TLS, error) {
	ca := &rotatingCA{file: caFile}
	if err := ca.load(); err != nil {
		return nil, err
	}
	pool := ca.pool.Load()

	token := &rotatingToken{file: tokenFile}
	if err := token.load(); err != nil {
		return nil, err
	}

	return &TLS{
		Client:     &tls.Config{MinVersion: tls.VersionTLS13, RootCAs: pool},
		Token:      token.current,
		roots:      ca.current,
		firstRoots: pool,
	}, nil
}

// ClientConfig returns Client with the CAs that the CA file holds now. Call it for each connection,
// and do not modify the result. It returns nil only if t is nil. If Client is nil, the result has no
// certificate and trusts only the system's CAs, so a handshake with a member normally fails. It never
// falls back to plaintext.
func (t *TLS) ClientConfig() *tls.Config {
	if t == nil {
		return nil
	}
	if t.Client == nil { // a nil config would select plaintext
		return &tls.Config{MinVersion: tls.VersionTLS13}
	}
	if !t.followsCAFile(t.Client.RootCAs) {
		return t.Client
	}

	config := t.Client.Clone()
	config.RootCAs = t.roots()
	return config
}

// ClientCAs returns the CAs that Server trusts now, which follow the CA file. Server must not be nil.
// A member uses them to check its open connections again.
func (t *TLS) ClientCAs() *x509.CertPool {
	if !t.followsCAFile(t.Server.ClientCAs) {
		return t.Server.ClientCAs
	}
	return t.roots()
}

// followsCAFile reports whether a config's pool is the one that was loaded from the CA file.
func (t *TLS) followsCAFile(pool *x509.CertPool) bool { return t.roots != nil && pool == t.firstRoots }

// serverConfig is the GetConfigForClient of Server. While the CA file is unchanged, it returns nil,
// which selects Server itself.
func (t *TLS) serverConfig(*tls.ClientHelloInfo) (*tls.Config, error) {
	roots := t.ClientCAs()
	if roots == t.Server.ClientCAs {
		return nil, nil
	}

	config := t.Server.Clone()
	config.ClientCAs = roots
	return config, nil
}

// CheckMember returns an error if other members would reject the certificate from LoadTLS for a
// member at host. From then on, a new certificate must pass the same check, and must have a chain to
// the CA file if an earlier one had. An empty host is not checked. It returns nil if t was not made
// by LoadTLS.
//
// Package node calls it, so applications need not.
func (t *TLS) CheckMember(host string) error {
	if t == nil || t.pair == nil {
		return nil
	}

	cert, err := t.pair.current()
	if err != nil {
		return err
	}
	if err := checkMember(cert.Leaf, host); err != nil {
		return &leases.InvalidError{
			Field: "Config.TLS",
			Value: t.pair.certFile,
			Want:  fmt.Sprintf("a member certificate for the advertised host (%v)", err),
		}
	}

	t.pair.mu.Lock()
	defer t.pair.mu.Unlock()

	t.pair.isMember = true
	t.pair.memberHost = host
	return nil
}

// CertificateStatus describes the certificate from LoadTLS.
type CertificateStatus struct {
	Leaf      *x509.Certificate // the certificate in use
	NotAfter  time.Time         // the earliest in the chain of the certificate in use, including the trusted CA
	Expiring  bool              // less than 30 days remain, and less than a quarter of that certificate's lifetime
	First     *x509.Certificate // the certificate that expires at NotAfter: Leaf, or one of its CAs
	Err       error             // why that chain is invalid, or nil
	ReloadErr error             // why its files could not replace it, or nil

	// TrustedCAs and RootCA are opaque digests, for comparing members. They identify the CAs in use
	// from the CA file, and the root of Leaf's chain. RootCA is empty if the chain did not verify
	// when it was loaded, as when the file lacks that root.
	TrustedCAs, RootCA string
}

// Status checks the files for a new certificate, and describes the one in use. It returns the zero
// value if t is nil or was not made by LoadTLS.
func (t *TLS) Status() CertificateStatus {
	if t == nil || t.pair == nil {
		return CertificateStatus{}
	}

	pair := t.pair
	_, err := pair.current()

	pair.mu.Lock()
	defer pair.mu.Unlock()

	status := CertificateStatus{
		Leaf:       pair.loaded.Leaf,
		NotAfter:   pair.earliest.NotAfter,
		Expiring:   time.Now().After(certexpiry.WarnAt(pair.earliest)),
		First:      pair.earliest,
		Err:        err,
		ReloadErr:  pair.readErr,
		TrustedCAs: pair.trustedCAs,
		RootCA:     pair.rootCA,
	}
	if pair.hung {
		status.ReloadErr = fmt.Errorf("certificate file %s: its file system does not respond", pair.certFile)
	}
	return status
}

// commonName returns the name by which a policy knows the certificate from LoadTLS, or "".
func (t *TLS) commonName() string {
	if leaf := t.Status().Leaf; leaf != nil {
		return leaf.Subject.CommonName
	}
	return ""
}
