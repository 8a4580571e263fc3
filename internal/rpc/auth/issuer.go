package auth

import (
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"sync/atomic"
	"time"

	"github.com/coreos/go-oidc/v3/oidc"
	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/hostaddr"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
)

const (
	refreshInterval = 5 * time.Minute                        // limits how long a withdrawn key is accepted
	retryInterval   = 5 * time.Second                        // after a failed fetch
	minInterval     = time.Second / 2                        // limits the fetches that forged tokens can cause
	stepTimeout     = 5 * time.Second                        // for a connect, a handshake or the start of a response
	fetchTimeout    = 2*hostaddr.LookupTimeout + stepTimeout // a fetch makes two requests
	keyWait         = 750 * time.Millisecond                 // less than a client waits for one member
	maxKeySet       = 1 << 20                                // bytes
)

var algorithms = []jose.SignatureAlgorithm{
	jose.RS256, jose.RS384, jose.RS512, jose.PS256, jose.PS384, jose.PS512, jose.ES256, jose.ES384,
	jose.ES512, jose.EdDSA,
}

type issuerConfig struct {
	Name     string `yaml:"name"`
	URL      string `yaml:"url"`
	Audience string `yaml:"audience"`
	CA       string `yaml:"ca"` // a file name in the policy file, and that file's content in an issuer
}

// issuer verifies the tokens of one OIDC issuer. It replaces oidc.RemoteKeySet, which fetches keys
// only on demand. A follower would then have none if it became the leader during an issuer outage.
type issuer struct {
	issuerConfig
	client *http.Client
	wake   chan struct{} // requests a fetch
	state  atomic.Pointer[keyState]
}

// keyState is the result of a fetch.
type keyState struct {
	keys  *keySet // from the last successful fetch; nil if there was none
	err   error   // why this fetch failed
	began time.Time
	next  chan struct{} // closed when the next one ends
}

// keySet holds an issuer's keys and the tokens that they have verified.
type keySet struct {
	ids      []string
	verifier *oidc.IDTokenVerifier
	verified cache[[sha256.Size]byte, claims]
}

type claims struct {
	subject string
	expires time.Time
}

var validIssuerName = regexp.MustCompile(`^[a-z][a-z0-9-]{0,62}$`)

func newIssuer(c issuerConfig, dir string) (*issuer, error) {
	if !validIssuerName.MatchString(c.Name) || c.Name == certKind || c.Name == memberKind {
		return nil, leases.Invalidf("name", c.Name, "lowercase letters, digits and -, other than cert and member")
	}
	if !isHTTPS(c.URL) {
		return nil, leases.Invalidf("url", c.URL, "the https URL in the iss claim of its tokens")
	}

	c.Audience = cmp.Or(c.Audience, "coordd")
	config := &tls.Config{MinVersion: tls.VersionTLS12}
	if file := c.CA; file != "" {
		if !filepath.IsAbs(file) {
			file = filepath.Join(dir, file)
		}
		data, err := os.ReadFile(file)
		if err != nil {
			return nil, fmt.Errorf("ca: %w", err)
		}
		c.CA, config.RootCAs = string(data), x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM(data) {
			return nil, &leases.InvalidError{Field: "ca", Value: file, Want: "a file with PEM certificates"}
		}
	}

	i := &issuer{issuerConfig: c, wake: make(chan struct{}, 1), client: &http.Client{
		Transport: &http.Transport{
			Proxy: http.ProxyFromEnvironment, TLSClientConfig: config, DisableKeepAlives: true,
			DialContext:         hostaddr.Dialer(&net.Dialer{Timeout: stepTimeout}),
			TLSHandshakeTimeout: stepTimeout, ResponseHeaderTimeout: stepTimeout,
		},
		CheckRedirect: checkRedirect,
	}}

	i.state.Store(&keyState{next: make(chan struct{})})
	return i, nil
}

// replaceWith returns i if next has the same settings. Otherwise next starts with i's keys, so that a
// mistake in its CA does not lock out all clients.
func (i *issuer) replaceWith(next *issuer) *issuer {
	if i.issuerConfig == next.issuerConfig {
		return i
	}
	if keys := i.state.Load().keys; keys != nil {
		next.state.Load().keys = &keySet{ids: keys.ids, verifier: keys.verifier}
	}
	return next
}

func isHTTPS(address string) bool {
	u, err := url.Parse(address)
	return err == nil && u.Scheme == "https" && u.Host != ""
}

func checkRedirect(r *http.Request, via []*http.Request) error {
	if r.URL.Scheme != "https" || len(via) > 5 {
		return errors.New("redirected to plaintext, or too often")
	}
	return nil
}

// refreshKeys fetches the keys now, periodically and on request, until ctx is done.
func (i *issuer) refreshKeys(ctx context.Context, log *slog.Logger) {
	for {
		select {
		case <-i.wake: // this fetch serves the request
		default:
		}
		began := time.Now()
		earliest := time.After(minInterval)
		keys, err := i.fetch(ctx)
		if ctx.Err() != nil {
			return
		}
		last := i.state.Swap(&keyState{cmp.Or(keys, i.state.Load().keys), err, began, make(chan struct{})})
		close(last.next)
		pause := refreshInterval
		if err != nil {
			pause = retryInterval
		}
		switch {
		case err != nil && last.err == nil:
			log.Warn("cannot fetch the issuer's keys; retrying", "issuer", i.Name,
				"cached", last.keys != nil, "err", err)
		case err == nil && (last.err != nil || last.keys == nil || !slices.Equal(keys.ids, last.keys.ids)):
			log.Info("fetched the issuer's keys", "issuer", i.Name, "keys", len(keys.ids))
		}
		select {
		case <-earliest:
		case <-ctx.Done():
		}
		select {
		case <-i.wake:
		case <-time.After(pause):
		case <-ctx.Done():
			return
		}
	}
}

// fetch reads the keys through OIDC discovery.
func (i *issuer) fetch(ctx context.Context) (*keySet, error) {
	ctx, cancel := context.WithTimeout(oidc.ClientContext(ctx, i.client), fetchTimeout)
	defer cancel()
	provider, err := oidc.NewProvider(ctx, i.URL)
	if err != nil {
		return nil, errors.New(wire.Truncate(err.Error(), wire.MaxDetail)) // it may quote a whole page
	}

	var discovery struct {
		Keys string `json:"jwks_uri"`
	}
	if provider.Claims(&discovery) != nil || !isHTTPS(discovery.Keys) {
		return nil, errors.New("its discovery document has no https jwks_uri")
	}

	req, err := http.NewRequestWithContext(ctx, http.MethodGet, discovery.Keys, nil)
	if err != nil {
		return nil, err
	}

	resp, err := i.client.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	var set struct{ Keys []json.RawMessage }
	if err := json.NewDecoder(io.LimitReader(resp.Body, maxKeySet)).Decode(&set); err != nil ||
		resp.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s responded with %s and no key set", discovery.Keys, resp.Status)
	}

	keys := &keySet{}
	static := &oidc.StaticKeySet{}
	for _, raw := range set.Keys {
		var key jose.JSONWebKey
		// RFC 7517, section 5: skip other types
		if key.UnmarshalJSON(raw) == nil && key.IsPublic() && key.Use != "enc" {
			keys.ids, static.PublicKeys = append(keys.ids, key.KeyID), append(static.PublicKeys, key.Key)
		}
	}
	if len(keys.ids) == 0 {
		return nil, fmt.Errorf("%s lists no signing keys", discovery.Keys)
	}

	config := &oidc.Config{SkipClientIDCheck: true, SkipExpiryCheck: true} // verify checks both, with clearer errors
	for _, a := range algorithms {
		config.SupportedSigningAlgs = append(config.SupportedSigningAlgs, string(a))
	}

	keys.verifier = oidc.NewVerifier(i.URL, static, config)
	return keys, nil
}

// keysFor returns the keys to verify a token with. If the key ID is new, it waits briefly for a fetch.
// Only one that began after the request shows that the issuer has no such key.
func (i *issuer) keysFor(ctx context.Context, id string) (*keySet, error) {
	asked := time.Now()
	timeout := time.After(keyWait)
	for waiting := true; waiting; {
		s := i.state.Load()
		fresh := s.began.After(asked)
		if s.keys != nil && (id == "" || slices.Contains(s.keys.ids, id)) || fresh && s.err == nil {
			return s.keys, nil
		}
		if fresh {
			break
		}
		select {
		case i.wake <- struct{}{}:
		default:
		}
		resume := admission.PauseTurn(ctx)
		select {
		case <-s.next:
		case <-timeout:
			waiting = false
		case <-ctx.Done():
			waiting = false
		}
		if resume() != nil {
			break
		}
	}
	return nil, errs.Errorf(leases.CauseNoIssuerKeys,
		"cannot fetch the signing keys of issuer %q; see the member's log", i.Name)
}

// verify returns the claims and issuer of a valid token. Errors never quote the token.
func (v *version) verify(ctx context.Context, raw string) (claims, *issuer, error) {
	if len(raw) > wire.MaxToken {
		return claims{}, nil, unauthenticated(
			"the token exceeds the limit of %d KiB; have its issuer omit large claims, such as groups",
			wire.MaxToken>>10)
	}

	hash := hashToken(raw)
	for _, i := range v.issuers {
		if keys := i.state.Load().keys; keys != nil {
			if c, ok := keys.verified.get(hash); ok {
				return c, i, c.checkExpiry()
			}
		}
	}

	var unverified jwt.Claims
	token, err := jwt.ParseSigned(raw, algorithms)
	if err != nil || token.UnsafeClaimsWithoutVerification(&unverified) != nil {
		return claims{}, nil, unauthenticated("the token is not a JWT signed with a public-key algorithm")
	}

	i := v.issuers[unverified.Issuer]
	if i == nil {
		return claims{}, nil, unauthenticated("the token's issuer %.200q is not in the policy", unverified.Issuer)
	}

	keys, err := i.keysFor(ctx, token.Headers[0].KeyID)
	if err != nil {
		return claims{}, nil, err
	}

	id, err := keys.verifier.Verify(ctx, raw)
	switch {
	case err != nil:
		return claims{}, nil, unauthenticated("the token's signature does not match a key of issuer %q", i.Name)
	case !slices.Contains(id.Audience, i.Audience):
		return claims{}, nil, unauthenticated("the token's audience is %q: want %q", id.Audience, i.Audience)
	case id.Subject == "" || len(id.Subject) > maxSubject || id.Expiry.IsZero():
		return claims{}, nil, unauthenticated("the token needs an exp claim, and a sub claim of at most %d bytes",
			maxSubject)
	case time.Until(unverified.NotBefore.Time()) > 5*time.Minute: // go-oidc's allowance for clock skew
		return claims{}, nil, unauthenticated("the token is not valid yet; check the clocks")
	}

	c := claims{i.Name + ":" + id.Subject, id.Expiry}
	keys.verified.put(hash, c)
	return c, i, c.checkExpiry()
}

// hashToken hashes in pieces, because a copy of the token on the heap costs as much as the hash.
func hashToken(raw string) (sum [sha256.Size]byte) {
	h := sha256.New()
	for piece := [256]byte{}; raw != ""; {
		n := copy(piece[:], raw)
		h.Write(piece[:n])
		raw = raw[n:]
	}
	h.Sum(sum[:0])
	return sum
}

func (c claims) checkExpiry() error {
	if time.Until(c.expires) > 0 {
		return nil
	}
	return unauthenticated("the token of %s expired at %s; get a new one",
		c.subject, c.expires.UTC().Format(time.RFC3339))
}
