// Package pki creates a certificate authority (CA) and its certificates as PEM files in a directory.
// Unusable arguments or files cause an error that wraps leases.ErrInvalid, and nothing is written.
package pki

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/hostaddr"
	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/leases"
)

// EphemeralHost is the host that makes a member certificate valid at any address.
const EphemeralHost = mux.EphemeralHost

// backdate lets a machine with a slow clock accept a new certificate.
const backdate = 5 * time.Minute

var (
	validName = regexp.MustCompile(`^\w[\w.@-]{0,63}$`) // RFC 5280 limits a common name to 64
	validHost = regexp.MustCompile(`^(\w[\w-]{0,62}\.)*(\w[\w-]*)?[A-Za-z][\w-]*$`)
)

// Files describes a certificate and its key.
type Files struct {
	Cert    string    `json:"cert"`
	Key     string    `json:"key"`
	CA      string    `json:"ca"`
	Hosts   []string  `json:"hosts,omitempty"`
	Expires time.Time `json:"expires"`
	Renewed bool      `json:"renewed"` // the key already existed, and only Cert was written
}

func paths(dir, name string) Files {
	base := filepath.Join(dir, name)
	return Files{Cert: base + ".pem", Key: base + ".key", CA: filepath.Join(dir, "ca.pem")}
}

func (f Files) exist() bool {
	_, certErr := os.Lstat(f.Cert)
	_, keyErr := os.Lstat(f.Key)
	return certErr == nil || keyErr == nil
}

// CreateCA writes ca.pem and ca.key, and creates dir if needed. It fails if either file exists.
func CreateCA(dir string, lifetime time.Duration) (Files, error) {
	f := paths(dir, "ca")
	if f.exist() {
		return Files{}, errs.Errorf(leases.ErrInvalid, "%s or %s already exists; use that CA or another directory",
			f.Cert, f.Key)
	}
	if err := os.MkdirAll(filepath.Dir(f.Cert), 0o700); err != nil {
		return Files{}, errs.Errorf(leases.ErrInvalid, "%v", err)
	}

	// The suffix tells the old and the new CA apart while a cluster trusts both.
	cert := template("coordd CA "+rand.Text()[:8], lifetime)
	cert.IsCA = true
	cert.MaxPathLenZero = true
	cert.KeyUsage = x509.KeyUsageCertSign
	return f.write(cert, nil, nil)
}

// Member is like Client, but the certificate can also serve at hosts, which are DNS names or IP
// addresses. A renewal without hosts keeps the previous ones. Loopback is not added, because the
// hosts decide which members the holder may speak for.
func Member(dir, name string, lifetime time.Duration, hosts ...string) (Files, error) {
	return issue(dir, name, lifetime, true, hosts)
}

// EphemeralMember is like Member, but coordd also accepts the certificate at any other address, so hosts may be empty.
func EphemeralMember(dir, name string, lifetime time.Duration, hosts ...string) (Files, error) {
	f := paths(dir, name)
	if old, err := tls.LoadX509KeyPair(f.Cert, f.Key); err == nil {
		// A renewal must not let the key of one member speak for all.
		if !mux.IsEphemeral(old.Leaf) {
			return Files{}, errs.Errorf(leases.ErrInvalid,
				"cannot renew %s: it is not for ephemeral members; choose another name, or remove it and %s",
				f.Cert, f.Key)
		}
		if len(hosts) == 0 {
			return Member(dir, name, lifetime)
		}
	}

	return Member(dir, name, lifetime, append(slices.Clone(hosts), EphemeralHost)...)
}

// Client writes NAME.pem and NAME.key, with the common name NAME, signed by the CA in dir. The
// certificate expires no later than the CA. If the files exist, it renews the certificate. It keeps
// the key, because two files cannot be replaced atomically.
func Client(dir, name string, lifetime time.Duration) (Files, error) {
	return issue(dir, name, lifetime, false, nil)
}

// Ensure is Member, or Client if there are no hosts. Unless renew is set, it keeps a certificate that has exactly
// those hosts. It replaces a key without a certificate, which an interrupted call may leave.
func Ensure(dir, name string, lifetime time.Duration, renew bool, hosts ...string) (Files, error) {
	if err := Validate(name, hosts...); err != nil {
		return Files{}, err
	}

	f := paths(dir, name)
	if _, err := os.Lstat(f.Cert); errors.Is(err, os.ErrNotExist) {
		_ = os.Remove(f.Key) // issue reports one that remains
	}

	old, err := tls.LoadX509KeyPair(f.Cert, f.Key)
	if names, ips := splitHosts(hosts); err == nil && !renew && slices.Equal(old.Leaf.DNSNames, names) &&
		slices.EqualFunc(old.Leaf.IPAddresses, ips, net.IP.Equal) {
		f.Hosts = hosts
		f.Expires = old.Leaf.NotAfter
		return f, nil
	}
	return issue(dir, name, lifetime, len(hosts) > 0, hosts)
}

// ReadCertificate returns the first certificate in a PEM file. If the file is missing, the error matches
// fs.ErrNotExist.
func ReadCertificate(file string) (*x509.Certificate, error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}

	block, _ := pem.Decode(text)
	if block == nil {
		return nil, errs.Errorf(leases.ErrInvalid, "%s has no certificate in PEM format", file)
	}

	cert, err := x509.ParseCertificate(block.Bytes)
	if err != nil {
		return nil, errs.Errorf(leases.ErrInvalid, "%s: %v", file, err)
	}
	return cert, nil
}

// Validate checks the name and the hosts of a certificate.
func Validate(name string, hosts ...string) error {
	if !validName.MatchString(name) || strings.EqualFold(name, "ca") {
		return errs.Errorf(leases.ErrInvalid,
			`invalid name %q: want 1 to 64 letters, digits or "_.@-", not "ca" and not starting with ".@-"`, name)
	}
	for _, host := range hosts {
		if hostaddr.Wildcard(host) || net.ParseIP(host) == nil && !validHost.MatchString(host) {
			return errs.Errorf(leases.ErrInvalid,
				"invalid host %q: want a DNS name or IP address without a port or wildcard", host)
		}
	}
	return nil
}

func splitHosts(hosts []string) (names []string, ips []net.IP) {
	for _, host := range hosts {
		if ip := net.ParseIP(host); ip != nil {
			ips = append(ips, ip)
		} else {
			names = append(names, host)
		}
	}
	return names, ips
}

func issue(dir, name string, lifetime time.Duration, member bool, hosts []string) (Files, error) {
	if err := Validate(name, hosts...); err != nil {
		return Files{}, err
	}

	f := paths(dir, name)
	cert := template(name, lifetime)
	cert.DNSNames, cert.IPAddresses = splitHosts(hosts)
	ca, err := tls.LoadX509KeyPair(f.CA, paths(dir, "ca").Key)
	switch {
	case err != nil:
		return Files{}, errs.Errorf(leases.ErrInvalid,
			"cannot load the CA: %v; run coordd cert ca first, or set --dir", err)
	case !ca.Leaf.IsCA || time.Now().After(ca.Leaf.NotAfter):
		return Files{}, errs.Errorf(leases.ErrInvalid,
			"%s has expired or is not a CA; run coordd cert ca in another directory", f.CA)
	case cert.NotAfter.After(ca.Leaf.NotAfter):
		cert.NotAfter = ca.Leaf.NotAfter
	}

	var key crypto.Signer
	f.Renewed = f.exist()
	if f.Renewed {
		old, err := tls.LoadX509KeyPair(f.Cert, f.Key)
		// A renewal must not give a client's key the rights of a member or of another name.
		if err == nil &&
			(old.Leaf.Subject.CommonName != name ||
				slices.Contains(old.Leaf.ExtKeyUsage, x509.ExtKeyUsageServerAuth) != member) {
			err = errors.New("it has another role or name")
		}
		if err != nil {
			return Files{}, errs.Errorf(leases.ErrInvalid,
				"cannot renew %s: %v; choose another name, or remove it and %s", f.Cert, err, f.Key)
		}
		key = old.PrivateKey.(crypto.Signer)
		if member && len(hosts) == 0 {
			cert.DNSNames = old.Leaf.DNSNames
			cert.IPAddresses = old.Leaf.IPAddresses
		}
	}

	f.Hosts = slices.Clone(cert.DNSNames)
	for _, ip := range cert.IPAddresses {
		f.Hosts = append(f.Hosts, ip.String())
	}

	cert.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	if member {
		if len(f.Hosts) == 0 {
			return Files{}, errs.Errorf(leases.ErrInvalid,
				"member %q has no host; pass its advertised host with --host", name)
		}
		cert.ExtKeyUsage = append(cert.ExtKeyUsage, x509.ExtKeyUsageServerAuth)
		cert.URIs = append(cert.URIs, mux.MemberURI())
	}
	return f.write(cert, key, &ca)
}

// template leaves the serial number unset, so that crypto/x509 picks a random one.
func template(name string, lifetime time.Duration) *x509.Certificate {
	now := time.Now().UTC().Truncate(time.Second)
	return &x509.Certificate{
		Subject: pkix.Name{CommonName: name}, NotBefore: now.Add(-backdate), NotAfter: now.Add(lifetime),
		KeyUsage: x509.KeyUsageDigitalSignature, BasicConstraintsValid: true,
	}
}

// write signs and writes cert. If key is nil, it creates one. If ca is nil, cert is self-signed.
func (f Files) write(cert *x509.Certificate, key crypto.Signer, ca *tls.Certificate) (_ Files, err error) {
	if key == nil {
		if key, err = createKey(f.Key); err != nil {
			return Files{}, err
		}
		defer func() {
			if err != nil { // a key without a certificate would block the next attempt
				err = errors.Join(err, os.Remove(f.Key))
			}
		}()
	}
	if ca == nil {
		ca = &tls.Certificate{Leaf: cert, PrivateKey: key}
	}

	der, err := x509.CreateCertificate(rand.Reader, cert, ca.Leaf, key.Public(), ca.PrivateKey)
	if err != nil {
		return Files{}, err
	}

	temp := f.Cert + "." + rand.Text()
	if err := createPEM(temp, 0o644, "CERTIFICATE", der); err != nil {
		return Files{}, err
	}
	if err := os.Rename(temp, f.Cert); err != nil {
		return Files{}, errors.Join(err, os.Remove(temp))
	}

	f.Expires = cert.NotAfter
	return f, nil
}

func createKey(path string) (crypto.Signer, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, err
	}
	return key, createPEM(path, 0o600, "PRIVATE KEY", der)
}

// createPEM fails if path exists, so concurrent commands cannot overwrite each other's keys.
func createPEM(path string, mode os.FileMode, kind string, der []byte) error {
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, mode)
	if err != nil {
		return err
	}
	if err := errors.Join(pem.Encode(f, &pem.Block{Type: kind, Bytes: der}), f.Sync(), f.Close()); err != nil {
		return errors.Join(err, os.Remove(path))
	}
	return nil
}
