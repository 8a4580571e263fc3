package transport

import (
	"bytes"
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/pki/certexpiry"
	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/leases"
)

// TLS configures TLS and authentication for a node or a client. A nil *TLS means plaintext.
type TLS struct {
	Server *tls.Config // for listening; clients may leave it nil
	// Client is for dialing. Leave ServerName empty to verify each server against the dialed host.
	// The certificate that ephemeral members share is then valid at any host.
	Client *tls.Config
	// Token, if set, returns the OIDC token that identifies a client. It is called concurrently, for
	// each call and every second for each session, so it must cache the token. Members leave it nil.
	Token func() (string, error)

	pair *keyPair // set by LoadTLS

	// roots returns what the CA file holds now, and firstRoots is what it held at first. A config follows
	// the file unless the caller has given it another pool.
	roots      func() *x509.CertPool
	firstRoots *x509.CertPool
}

// CheckMember returns an error if other members would reject the certificate from LoadTLS for a
// member at host. From then on, a reload must pass the same check, and keep a CA that t trusts.
// An empty host is not checked. It returns nil if t was not made by LoadTLS.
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
			Field: "Config.TLS", Value: t.pair.certFile,
			Want: fmt.Sprintf("a member certificate for the advertised host (%v)", err),
		}
	}

	t.pair.mu.Lock()
	defer t.pair.mu.Unlock()
	t.pair.memberHost = &host
	return nil
}

func checkMember(leaf *x509.Certificate, host string) error {
	if err := mux.VerifyMember([][]*x509.Certificate{{leaf}}); err != nil {
		return err
	}

	ephemeral := host == mux.EphemeralHost
	switch {
	case !slices.Contains(leaf.ExtKeyUsage, x509.ExtKeyUsageClientAuth):
		return errors.New("it lacks the extended key usage clientAuth")
	case ephemeral && !mux.IsEphemeral(leaf):
		return fmt.Errorf("it lacks the host %s, which makes it valid at any address", mux.EphemeralHost)
	case !ephemeral && mux.IsEphemeral(leaf):
		return fmt.Errorf("its host %s is only for ephemeral members that start with it", mux.EphemeralHost)
	case host == "":
		return nil
	}
	return leaf.VerifyHostname(host)
}

// CertificateStatus describes the certificate from LoadTLS.
type CertificateStatus struct {
	Leaf      *x509.Certificate // the certificate in use
	NotAfter  time.Time         // the earliest in the chain of the certificate in use, including the trusted CA
	Expiring  bool              // less than 30 days remain, and less than a quarter of that certificate's lifetime
	First     *x509.Certificate // the certificate that expires at NotAfter: Leaf, or one of its CAs
	Err       error             // why that chain is invalid, or nil
	ReloadErr error             // why its files could not replace it, or nil

	// TrustedCAs and RootCA are opaque digests, for comparing members. They identify the CAs in use from the CA
	// file, and the root of Leaf's chain. RootCA is empty if the file lacks that root.
	TrustedCAs, RootCA string
}

// Status checks the files for a new certificate, and describes the one in use. It returns the zero
// value if t is nil or was not made by LoadTLS.
func (t *TLS) Status() CertificateStatus {
	if t == nil || t.pair == nil {
		return CertificateStatus{}
	}

	_, err := t.pair.current()
	t.pair.mu.Lock()
	defer t.pair.mu.Unlock()
	first := t.pair.expiring
	status := CertificateStatus{
		Leaf: t.pair.loaded.Leaf, First: first, NotAfter: first.NotAfter,
		Expiring: time.Now().After(certexpiry.WarnAt(first)), Err: err, ReloadErr: t.pair.readErr,
		TrustedCAs: t.pair.trustedCAs, RootCA: t.pair.rootCA,
	}
	if t.pair.hung {
		status.ReloadErr = fmt.Errorf("certificate file %s: its file system does not respond", t.pair.certFile)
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

// ClientConfig returns Client with the CAs that the CA file holds now. Call it for each connection, and do not
// modify the result. It returns nil only if t is nil. A missing Client makes handshakes fail.
func (t *TLS) ClientConfig() *tls.Config {
	switch {
	case t == nil:
		return nil
	case t.Client == nil:
		return &tls.Config{MinVersion: tls.VersionTLS13}
	case t.roots == nil || t.Client.RootCAs != t.firstRoots:
		return t.Client
	}

	config := t.Client.Clone()
	config.RootCAs = t.roots()
	return config
}

// ClientCAs returns the CAs that Server trusts now, which follow the CA file. Server must not be nil.
func (t *TLS) ClientCAs() *x509.CertPool {
	if t.roots == nil || t.Server.ClientCAs != t.firstRoots {
		return t.Server.ClientCAs
	}
	return t.roots()
}

// serverConfig is the GetConfigForClient of Server. It returns nil while the CA file is unchanged.
func (t *TLS) serverConfig(*tls.ClientHelloInfo) (*tls.Config, error) {
	roots := t.ClientCAs()
	if roots == t.Server.ClientCAs {
		return nil, nil
	}

	config := t.Server.Clone()
	config.ClientCAs = roots
	return config, nil
}

// LoadTokenTLS is LoadTLS for a client that has an OIDC token instead of a certificate. It reads the
// token and the CAs again when their files change, so rotation needs no restart. While a file is
// missing or empty, it keeps the previous content.
func LoadTokenTLS(tokenFile, caFile string) (*TLS, error) {
	ca := &rotatingCA{file: caFile}
	if err := ca.load(); err != nil {
		return nil, err
	}

	pool := ca.pool.Load()

	file := &rotatingToken{file: tokenFile}
	if err := file.load(); err != nil {
		return nil, err
	}

	return &TLS{
		Client: &tls.Config{MinVersion: tls.VersionTLS13, RootCAs: pool}, Token: file.current,
		roots: ca.current, firstRoots: pool,
	}, nil
}

// rotatingCA is the CA file of a client without a certificate. It is safe for concurrent use.
type rotatingCA struct {
	file     string
	reloader reloader
	read     os.FileInfo         // the file at the last successful load; only load uses it
	certs    []*x509.Certificate // those in pool; only load and its caller use it
	pool     atomic.Pointer[x509.CertPool]
}

// current returns the file's CAs, or the last usable ones.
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

// ErrTLS matches the error of a handshake that failed because of the TLS settings or a certificate.
var ErrTLS = mux.ErrTLS

// LoadTLS reads a certificate, its key and the CA certificates from PEM files. It reloads them when
// the files change, so rotation needs no restart. If the new files are unusable, expired or not valid
// yet, it keeps the old ones until they expire. To dial with the current CAs yourself, use ClientConfig.
func LoadTLS(certFile, keyFile, caFile string) (*TLS, error) {
	for _, f := range []struct{ what, path string }{{"certificate", certFile}, {"key", keyFile}, {"CA", caFile}} {
		if f.path == "" {
			return nil, fmt.Errorf("no %s file: TLS needs a certificate, a key and a CA certificate", f.what)
		}
	}

	pair := &keyPair{certFile: certFile, keyFile: keyFile, ca: rotatingCA{file: caFile}}
	if err := pair.ca.load(); err != nil {
		return nil, err
	}

	pool := pair.ca.pool.Load()

	pair.reload()
	if pair.loaded == nil {
		return nil, pair.readErr
	}
	if _, err := pair.current(); err != nil {
		return nil, err
	}

	t := &TLS{
		pair: pair, roots: pair.currentRoots, firstRoots: pool,
		Server: &tls.Config{
			MinVersion: tls.VersionTLS13,
			ClientAuth: tls.RequireAndVerifyClientCert,
			ClientCAs:  pool,
			GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) {
				cert, _ := pair.current() // even if it has expired, so that the client learns the cause
				return cert, nil
			},
		},
		Client: &tls.Config{
			MinVersion: tls.VersionTLS13,
			RootCAs:    pool,
			GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
				cert, err := pair.current()
				if err != nil {
					return nil, errs.Errorf(errors.Join(mux.ErrTLS, err), "%v", err)
				}
				return cert, nil
			},
		},
	}

	t.Server.GetConfigForClient = t.serverConfig

	return t, nil
}

func readCA(file string) ([]*x509.Certificate, error) {
	data, err := os.ReadFile(file)
	if err != nil {
		return nil, fmt.Errorf("CA: %w", err)
	}

	var certs []*x509.Certificate
	found := false
	var expired error
	for {
		var block *pem.Block
		block, data = pem.Decode(data)
		if block == nil {
			break
		}
		if block.Type != "CERTIFICATE" {
			continue
		}
		cert, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, fmt.Errorf("CA file %s: %w", file, err)
		}
		certs = append(certs, cert) // even if it has expired, so that verification names it as the cause
		if err := checkValidity(cert); err != nil {
			expired = err
			continue
		}
		found = true
	}

	switch {
	case found && bytes.Contains(data, []byte("-----BEGIN")): // the rest would no longer be trusted
		return nil, fmt.Errorf("CA file %s: its last certificate is incomplete; copy the file again", file)
	case found:
		return certs, nil
	case expired != nil:
		return nil, fmt.Errorf("CA file %s: %w", file, expired)
	}
	return nil, fmt.Errorf("CA file %s: no certificate in PEM format", file)
}

func checkValidity(cert *x509.Certificate) error {
	switch now := time.Now(); {
	case now.After(cert.NotAfter):
		return fmt.Errorf("the certificate of %q expired on %s", cert.Subject, cert.NotAfter.UTC().Format(time.RFC3339))
	case now.Before(cert.NotBefore):
		return fmt.Errorf("the certificate of %q is not valid before %s",
			cert.Subject, cert.NotBefore.UTC().Format(time.RFC3339))
	}
	return nil
}

// hungAfter is how long a check of the files may take before the status reports it.
const hungAfter = 5 * time.Second

// keyPair is a certificate, its key and the trusted CAs, which are reloaded when their files change.
type keyPair struct {
	certFile, keyFile string
	ca                rotatingCA // only reload uses it

	reloader reloader
	read     [3]os.FileInfo // the files at the last load attempt, or nil if missing; only reload uses it
	retryAt  time.Time      // when to try the same files again, or zero; only reload uses it

	mu       sync.Mutex // guards the fields below
	loaded   *tls.Certificate
	roots    *x509.CertPool    // those of ca, once they are accepted together with loaded
	expiring *x509.Certificate // the first in the chain of loaded to expire
	readErr  error             // the result of the last load attempt
	hung     bool              // the files have not responded for hungAfter
	trusted  bool              // a loaded certificate has had a chain to roots

	trustedCAs, rootCA string // as in CertificateStatus

	memberHost *string // nil for a client; see CheckMember
}

// current returns the files' certificate, or the last good one. If that or one of its CAs has
// expired, it also returns an error.
func (k *keyPair) current() (*tls.Certificate, error) {
	running := k.reloader.run(k.reload)
	k.mu.Lock()
	defer k.mu.Unlock()
	k.hung = running > hungAfter
	if err := cmp.Or(checkValidity(k.loaded.Leaf), checkValidity(k.expiring)); err != nil {
		if k.readErr != nil {
			return k.loaded, fmt.Errorf("certificate file %s: %w, and reloading failed: %w", k.certFile, err, k.readErr)
		}
		return k.loaded, fmt.Errorf("certificate file %s: %w", k.certFile, err)
	}
	return k.loaded, nil
}

// currentRoots returns the CAs that belong to the certificate from current.
func (k *keyPair) currentRoots() *x509.CertPool {
	k.reloader.run(k.reload)

	k.mu.Lock()
	defer k.mu.Unlock()
	return k.roots
}

// reload reads the files if they have changed. It is not safe for concurrent use with itself.
func (k *keyPair) reload() {
	now := [3]os.FileInfo{stat(k.certFile), stat(k.keyFile), stat(k.ca.file)}
	if k.loaded != nil && slices.EqualFunc(k.read[:], now[:], unchanged) &&
		(k.retryAt.IsZero() || time.Now().Before(k.retryAt)) {
		return
	}

	k.read = now
	k.retryAt = time.Time{}
	cert, err := readKeyPair(k.certFile, k.keyFile)
	if _, unreadable := errors.AsType[*fs.PathError](err); unreadable {
		k.retryAt = time.Now().Add(time.Second)
	}

	caErr := k.ca.load() // an unusable CA file must not block a renewal

	k.mu.Lock()
	defer k.mu.Unlock()
	if err == nil {
		err = k.replace(cert, k.ca.pool.Load())
	}
	if err == nil {
		k.trustedCAs, k.rootCA = trustDigest(k.ca.certs), rootDigest(cert, k.ca.certs)
	}
	if caErr != nil && k.retryAt.IsZero() {
		k.retryAt = time.Now().Add(time.Second)
	}

	k.readErr = cmp.Or(err, caErr)
}

// replace keeps the previous certificate and CAs if peers would reject cert, because open connections would hide
// that until the next failover. The caller must hold mu.
func (k *keyPair) replace(cert *tls.Certificate, roots *x509.CertPool) (err error) {
	expiring, chainErr := firstToExpire(cert, roots)
	if k.loaded != nil {
		if time.Now().Before(cert.Leaf.NotBefore) {
			k.retryAt = cert.Leaf.NotBefore
		} else if chainErr != nil { // one of its CAs may not be valid yet
			k.retryAt = time.Now().Add(5 * time.Second)
		}
		_, unknown := errors.AsType[x509.UnknownAuthorityError](chainErr)
		switch err = cmp.Or(checkValidity(cert.Leaf), checkValidity(expiring)); {
		case err != nil:
		case k.trusted && chainErr != nil && !unknown: // such as an intermediate that its CA may not sign
			err = chainErr
		case k.memberHost == nil: // the members may trust a CA that a client does not
		case k.trusted && unknown:
			err = fmt.Errorf("%w; add its CA to the CA file of every member and client", chainErr)
		default:
			err = checkMember(cert.Leaf, *k.memberHost)
		}
	}
	if err != nil {
		return fmt.Errorf("certificate file %s: %w", k.certFile, err)
	}

	k.loaded = cert
	k.roots = roots
	k.expiring = expiring
	k.trusted = k.trusted || chainErr == nil
	k.retryAt = time.Time{}
	return nil
}

// firstToExpire returns the certificate that expires first in cert's longest-lived chain to one of roots. Without
// a chain, as when only the other side trusts its CA, it considers what cert presents, and also returns the cause.
func firstToExpire(cert *tls.Certificate, roots *x509.CertPool) (*x509.Certificate, error) {
	opts := x509.VerifyOptions{
		Roots: roots, Intermediates: x509.NewCertPool(), KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny},
	}
	if time.Now().Before(cert.Leaf.NotBefore) { // the issuer's clock is ahead
		opts.CurrentTime = cert.Leaf.NotBefore
	}

	presented := []*x509.Certificate{cert.Leaf}
	for _, der := range cert.Certificate[1:] {
		if ca, err := x509.ParseCertificate(der); err == nil {
			opts.Intermediates.AddCert(ca)
			presented = append(presented, ca)
		}
	}

	chains, err := cert.Leaf.Verify(opts)
	if invalid, ok := errors.AsType[x509.CertificateInvalidError](err); ok && invalid.Reason == x509.Expired {
		presented = append(presented, invalid.Cert)
	}
	if err != nil {
		return certexpiry.First([][]*x509.Certificate{presented}), err
	}
	return certexpiry.First(chains), nil
}

func stat(file string) os.FileInfo {
	info, err := os.Stat(file)
	if err != nil {
		return nil
	}
	return info
}

// unchanged also compares file identity, because a replacement can have the same size and mtime.
func unchanged(before, now os.FileInfo) bool {
	if before == nil || now == nil {
		return before == nil && now == nil
	}
	return os.SameFile(before, now) && before.ModTime().Equal(now.ModTime()) && before.Size() == now.Size()
}

func readKeyPair(certFile, keyFile string) (*tls.Certificate, error) {
	certPEM, err := os.ReadFile(certFile)
	if err != nil {
		return nil, fmt.Errorf("certificate: %w", err)
	}

	keyPEM, err := os.ReadFile(keyFile)
	if err != nil {
		return nil, fmt.Errorf("key: %w", err)
	}

	cert, err := tls.X509KeyPair(certPEM, keyPEM)
	if err != nil {
		return nil, fmt.Errorf(
			"certificate file %s with key file %s: %w; use a PEM certificate and the key that it was issued for",
			certFile, keyFile, err,
		)
	}
	return &cert, nil
}
