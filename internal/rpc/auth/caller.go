package auth

import (
	"context"
	"crypto/x509"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/leases"
)

// A subject is a kind or an issuer's name, a colon, and a certificate's common name or a token's sub.
const (
	certKind   = "cert"
	memberKind = "member"
	maxSubject = 512 // bytes after the colon
)

// Caller is an authenticated caller, with its permissions at the time of authentication. It is safe
// for concurrent use. A nil *Caller, as on a plaintext connection, may do anything.
type Caller struct {
	Subject string // such as "cert:billing" or "eks:system:serviceaccount:jobs:billing"

	grants  grants
	policy  *Policy  // nil if the permissions cannot change
	version *version // the source of grants
	issuer  *issuer  // nil without a token
	token   atomic.Pointer[claims]
}

// Authenticate identifies a caller by the value of its Authorization header or, if that is empty, by
// the verified chains of its certificate. The error matches leases.ErrUnauthenticated, or
// leases.ErrUnavailable if the issuer's keys cannot be fetched.
func (p *Policy) Authenticate(
	ctx context.Context, authorization string, chains [][]*x509.Certificate,
) (*Caller, error) {
	scheme, token, _ := strings.Cut(authorization, " ")
	switch {
	case authorization == "" && len(chains) == 0:
		return nil, unauthenticated("no credentials; send a client certificate or a token")
	case authorization == "":
		return p.Certified(chains), nil
	case !strings.EqualFold(scheme, "Bearer"):
		return nil, unauthenticated("unsupported Authorization header: want Bearer and a token")
	case p == nil:
		return nil, unauthenticated("this member accepts no tokens; start it with a --policy that lists the issuer")
	}

	v := p.current.Load()
	claims, issuer, err := v.verify(ctx, strings.TrimSpace(token))
	if err != nil {
		return nil, err
	}

	c := &Caller{Subject: claims.subject, grants: v.grants(claims.subject), policy: p, version: v, issuer: issuer}
	c.token.Store(&claims)
	return c, nil
}

// Certified returns the caller for the verified chains of a certificate, which must not be empty.
func (p *Policy) Certified(chains [][]*x509.Certificate) *Caller {
	kind := certKind
	if mux.IsMember(chains) {
		kind = memberKind
	}
	return p.Assume(kind + ":" + chains[0][0].Subject.CommonName)
}

// Assume returns the caller for a subject that a member has authenticated.
func (p *Policy) Assume(subject string) *Caller {
	c := &Caller{Subject: subject}
	switch {
	case c.IsMember():
		c.grants = memberGrants
	case p != nil:
		c.policy, c.version = p, p.current.Load()
		c.grants = c.version.grants(subject)
	default:
		c.grants = defaultGrants
	}
	return c
}

func unauthenticated(format string, args ...any) error {
	return errs.Errorf(leases.ErrUnauthenticated, "not authenticated: "+format, args...)
}

// IsMember reports whether c has a member certificate. The policy does not apply to members.
func (c *Caller) IsMember() bool { return c == nil || strings.HasPrefix(c.Subject, memberKind+":") }

// Known reports whether any rule applies to c.
func (c *Caller) Known() bool { return c == nil || len(c.grants.names) > 0 }

// May reports whether c may use verb on a name. The empty name stands for all names.
func (c *Caller) May(verb Verb, name string) bool {
	return c == nil || slices.ContainsFunc(c.grants.names[verb], func(p quotas.Pattern) bool { return p.Match(name) })
}

// Within returns the parts of prefix on which c may use verb, as sorted and disjoint patterns.
func (c *Caller) Within(verb Verb, prefix string) (parts []quotas.Pattern) {
	whole := quotas.Pattern(prefix + "*")
	if c == nil {
		return []quotas.Pattern{whole}
	}

	for _, p := range c.grants.names[verb] {
		if p.Covers(whole) {
			return []quotas.Pattern{whole}
		}
		if whole.Covers(p) {
			parts = append(parts, p)
		}
	}
	return parts
}

// Quota returns the limits of the last rule that lets c acquire a name, or a name in a domain. It is
// nil if the policy does not apply to c.
func (c *Caller) Quota(name string) *quotas.Quota { return c.QuotaFor(Acquire, name) }

// QuotaFor is like Quota for any verb.
func (c *Caller) QuotaFor(verb Verb, name string) *quotas.Quota {
	if c == nil {
		return nil
	}
	for _, q := range slices.Backward(c.grants.quotas[verb]) {
		if q.Match(name) {
			return q
		}
	}
	return nil
}

// OwnQuota returns the quota for what has no name, such as a connection. It is that of c's first rule
// with less than 100%, or nil.
func (c *Caller) OwnQuota() *quotas.Quota {
	if c == nil {
		return nil
	}
	return c.grants.own
}

// Refresh replaces c's token with a later one for the same subject, which extends its open calls.
func (c *Caller) Refresh(ctx context.Context, token string) error {
	if c.issuer == nil {
		return unauthenticated("the session was not opened with a token")
	}
	claims, _, err := c.policy.current.Load().verify(ctx, token)
	if err == nil && claims.subject != c.Subject {
		err = unauthenticated("the new token is for %s, not %s", claims.subject, c.Subject)
	}
	if err == nil {
		c.token.Store(&claims)
	}
	return err
}

// errPolicyChanged makes clients reconnect, and so authenticate under the new policy.
var errPolicyChanged = errs.Errorf(leases.CausePolicyChanged, "the caller's permissions have changed; reconnect")

// Limit returns a context for a long call. It is canceled, with a cause for the client, when c's
// token expires or its permissions change. The caller must call stop.
func (c *Caller) Limit(ctx context.Context) (_ context.Context, stop func()) {
	if c == nil || c.policy == nil {
		return ctx, func() {}
	}
	ctx, cancel := context.WithCancelCause(ctx)
	// Most HTTP calls end sooner, and then need no goroutine.
	watch := time.AfterFunc(50*time.Millisecond, func() { cancel(c.awaitRevocation(ctx)) })
	return ctx, func() { watch.Stop(); cancel(nil) }
}

func (c *Caller) awaitRevocation(ctx context.Context) error {
	for v := c.version; ; {
		var expiry <-chan time.Time
		if token := c.token.Load(); token != nil {
			if err := token.checkExpiry(); err != nil {
				return err
			}
			expiry = time.After(min(time.Until(token.expires), time.Minute)) // a refresh may shorten it
		}
		select {
		case <-ctx.Done():
			return nil
		case <-expiry:
		case <-v.replaced:
			v = c.policy.current.Load()
			if !v.grants(c.Subject).equal(c.grants) || c.issuer != nil && v.issuers[c.issuer.URL] != c.issuer {
				return errPolicyChanged
			}
		}
	}
}
