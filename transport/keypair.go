package transport

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/pki/certexpiry"
	"github.com/coordd/coordd/internal/rpc/mux"
)

const (
	// hungAfter is how long a check of the files may take before the status reports it.
	hungAfter = 5 * time.Second

	// Unchanged files are loaded again after these delays, if the failure may pass: their permissions
	// may be corrected, or a CA may become valid.
	retryUnreadable = time.Second
	retryChain      = 5 * time.Second
)

// keyPair is the certificate, key and trusted CAs of LoadTLS, which are reloaded when their files change.
//
// It could simply use whatever the files hold. But a rotation writes three files one at a time, and can
// be wrong. Open connections would hide a certificate that peers reject until the next failover needs
// new ones. So the files replace the certificate and CAs in use only together, and only if they pass
// checkReplacement. Once LoadTLS has returned, there is always a certificate, though it may expire.
//
// There is no timer. Each use checks the files, through a reloader. It is safe for concurrent use.
type keyPair struct {
	certFile, keyFile string
	reloader          reloader

	// Only reload uses these, and the reloader runs one at a time.
	ca      rotatingCA
	read    [3]os.FileInfo // the certificate, key and CA files at the last attempt; nil if missing
	retryAt time.Time      // when to try the same files again; zero: only once they change

	mu       sync.Mutex        // guards the fields below
	loaded   *tls.Certificate  // the certificate in use; only reload sets it, and may read it without mu
	roots    *x509.CertPool    // the CAs that were accepted together with loaded
	earliest *x509.Certificate // the first in the chain of loaded to expire
	trusted  bool              // some loaded certificate has had a chain to its roots
	readErr  error             // the result of the last attempt to load the files
	hung     bool              // the files have not responded for hungAfter

	trustedCAs, rootCA string // as in CertificateStatus

	isMember   bool   // TLS.CheckMember has succeeded, so replacements must suit a member too
	memberHost string // its argument
}

// current returns the files' certificate, or the last good one. If that or one of its CAs has
// expired, it also returns an error.
func (k *keyPair) current() (*tls.Certificate, error) {
	running := k.reloader.run(k.reload)

	k.mu.Lock()
	defer k.mu.Unlock()

	k.hung = running > hungAfter

	err := checkChainValidity(k.loaded.Leaf, k.earliest)
	if err == nil {
		return k.loaded, nil
	}
	if k.readErr != nil {
		return k.loaded, fmt.Errorf("certificate file %s: %w, and reloading failed: %w", k.certFile, err, k.readErr)
	}
	return k.loaded, fmt.Errorf("certificate file %s: %w", k.certFile, err)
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
	files := [3]os.FileInfo{stat(k.certFile), stat(k.keyFile), stat(k.ca.file)}
	upToDate := k.loaded != nil && slices.EqualFunc(k.read[:], files[:], unchanged)
	if upToDate && !k.retryIsDue() {
		return
	}

	k.read = files
	k.retryAt = time.Time{}

	cert, err := readKeyPair(k.certFile, k.keyFile)
	if _, unreadable := errors.AsType[*fs.PathError](err); unreadable {
		k.retryAt = time.Now().Add(retryUnreadable)
	}

	// If the CA file is unusable, go on with the previous CAs. That must not block a renewal.
	caErr := k.ca.load()

	k.mu.Lock()
	defer k.mu.Unlock()

	if err == nil {
		err = k.replace(cert)
	}
	if caErr != nil && k.retryAt.IsZero() {
		k.retryAt = time.Now().Add(retryUnreadable)
	}
	k.readErr = cmp.Or(err, caErr)
}

func (k *keyPair) retryIsDue() bool { return !k.retryAt.IsZero() && !time.Now().Before(k.retryAt) }

// replace starts to use cert and the latest CAs, unless peers would reject them. Only reload calls it,
// and holds mu.
func (k *keyPair) replace(cert *tls.Certificate) error {
	roots := k.ca.pool.Load()
	expiring, chainErr := firstToExpire(cert, roots)

	// The first certificate is always accepted, because there is no other to keep.
	if k.loaded != nil {
		if time.Now().Before(cert.Leaf.NotBefore) {
			k.retryAt = cert.Leaf.NotBefore
		} else if chainErr != nil { // one of its CAs may not be valid yet
			k.retryAt = time.Now().Add(retryChain)
		}

		if err := k.checkReplacement(cert.Leaf, expiring, chainErr); err != nil {
			return fmt.Errorf("certificate file %s: %w", k.certFile, err)
		}
	}

	k.loaded = cert
	k.roots = roots
	k.earliest = expiring
	k.trusted = k.trusted || chainErr == nil
	k.trustedCAs = trustDigest(k.ca.certs)
	k.rootCA = rootDigest(cert, k.ca.certs)
	k.retryAt = time.Time{}
	return nil
}

// checkReplacement returns why peers would reject leaf, or nil. expiring and chainErr are the results
// of firstToExpire. The caller must hold mu.
func (k *keyPair) checkReplacement(leaf, expiring *x509.Certificate, chainErr error) error {
	if err := checkChainValidity(leaf, expiring); err != nil {
		return err
	}

	// The chain can be judged only if the CA file has ever verified this side's own certificate.
	if k.trusted && chainErr != nil {
		if _, unknownCA := errors.AsType[x509.UnknownAuthorityError](chainErr); !unknownCA {
			return chainErr // such as an intermediate that its CA may not sign
		}

		// A client may go on, because the members may trust a CA that it does not.
		if k.isMember {
			return fmt.Errorf("%w; add its CA to the CA file of every member and client", chainErr)
		}
	}

	if k.isMember {
		return checkMember(leaf, k.memberHost)
	}
	return nil
}

// checkMember returns why other members would reject leaf for a member at host. An empty host is not
// checked. Ephemeral members have no fixed address, and pass mux.EphemeralHost instead.
func checkMember(leaf *x509.Certificate, host string) error {
	if err := mux.VerifyMember([][]*x509.Certificate{{leaf}}); err != nil {
		return err
	}

	ephemeral := host == mux.EphemeralHost
	switch {
	case !slices.Contains(leaf.ExtKeyUsage, x509.ExtKeyUsageClientAuth): // members also dial each other
		return errors.New("it lacks the extended key usage clientAuth")
	case ephemeral && !mux.IsEphemeral(leaf):
		return fmt.Errorf("it lacks the host %s, which makes it valid at any address", mux.EphemeralHost)
	case !ephemeral && mux.IsEphemeral(leaf):
		return fmt.Errorf("its host %s is only for ephemeral members that start with it", mux.EphemeralHost)
	case host == "":
		return nil
	default:
		return leaf.VerifyHostname(host)
	}
}

// checkChainValidity returns an error unless leaf, and the first in its chain to expire, are valid now.
func checkChainValidity(leaf, expiring *x509.Certificate) error {
	if err := checkValidity(leaf); err != nil {
		return err
	}
	return checkValidity(expiring)
}

// firstToExpire returns the certificate that expires first in cert's longest-lived chain to one of
// roots. There may be no chain, as when only the other side trusts its CA. It then considers the
// certificates that cert presents, and also returns the cause.
func firstToExpire(cert *tls.Certificate, roots *x509.CertPool) (*x509.Certificate, error) {
	opts := x509.VerifyOptions{
		Roots:         roots,
		Intermediates: x509.NewCertPool(),
		KeyUsages:     []x509.ExtKeyUsage{x509.ExtKeyUsageAny},
	}
	// Judge a certificate that is not valid yet as of its start, so that its chain is still found.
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
	if err == nil {
		return certexpiry.First(chains), nil
	}

	// The cause may be an expired CA from the CA file, which cert does not present.
	if invalid, ok := errors.AsType[x509.CertificateInvalidError](err); ok && invalid.Reason == x509.Expired {
		presented = append(presented, invalid.Cert)
	}
	return certexpiry.First([][]*x509.Certificate{presented}), err
}

// readKeyPair is like tls.LoadX509KeyPair, with errors that name the files.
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
