// Package auth identifies callers by certificate or OIDC token, and decides what they may do. The
// policy file is described in docs/guides/security.md.
package auth

import (
	"bytes"
	"cmp"
	"context"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/leases"
)

// Verb is a kind of access to a name.
type Verb string

// The verbs of a policy. Acquire and Admin include Read.
const (
	Read    Verb = "read"    // read, list and watch leases, checkpoints and topics
	Acquire Verb = "acquire" // hold leases and write their checkpoints
	Publish Verb = "publish" // publish to topics
	Admin   Verb = "admin"   // break leases; on all names, run all admin commands
)

// DrillPrefix starts the names of the leases of coordd drill. Admin on all names includes Acquire on these.
const DrillPrefix = "coordd-drill/"

// Policy is a policy file in use. It is safe for concurrent use. A nil *Policy accepts no tokens,
// and gives every client certificate all verbs except Admin.
type Policy struct {
	file    string
	current atomic.Pointer[version]

	mu             sync.Mutex // guards loaded and polled; held while the file is read, which may block
	loaded, polled []byte     // the file's content at the last Reload and Changed
	reloadFailed   atomic.Bool
}

// version is the immutable content of the file at one time.
type version struct {
	rules    []rule
	issuers  map[string]*issuer    // by URL
	replaced chan struct{}         // closed when a later version takes effect
	merged   cache[string, grants] // by subject
	revoked  revocations

	revokedDigest, rulesDigest string
}

type policyFile struct {
	Issuers []issuerConfig `yaml:"issuers"`
	Rules   []rule         `yaml:"rules"`
	Revoked []string       `yaml:"revoked"`
}

type rule struct {
	Subjects   []string         `yaml:"subjects"`
	Names      []quotas.Pattern `yaml:"names"`
	Verbs      []Verb           `yaml:"verbs"`
	MaxPercent *int             `yaml:"max-percent"`
	MaxTTL     *time.Duration   `yaml:"max-ttl"`

	quota *quotas.Quota
	// readerQuota is for the subjects of a rule that reads all names, if they may do nothing else.
	readerQuota *quotas.Quota
}

// The limits of a rule that does not cover all names. The TTL is the default TTL ceiling, so it
// does not lengthen the grace period.
const (
	defaultMaxPercent = 25
	defaultMaxTTL     = 30 * time.Second
)

// grants is what the rules allow one subject.
type grants struct {
	names  verbNames
	quotas map[Verb][]*quotas.Quota // of its rules, in the file's order
	own    *quotas.Quota            // see Caller.OwnQuota
}

// verbNames lists the patterns of each verb, as returned by disjoint.
type verbNames map[Verb][]quotas.Pattern

var (
	defaultGrants = grants{names: verbNames{Read: {"*"}, Acquire: {"*"}, Publish: {"*"}}}
	unknownQuota  = &quotas.Quota{Percent: 1} // for the connections of certificates without a rule
	memberGrants  = grants{names: verbNames{Read: {"*"}, Acquire: {"*"}, Publish: {"*"}, Admin: {"*"}}}
)

func (g grants) equal(o grants) bool {
	return reflect.DeepEqual(g.names, o.names) && sameLimits(g.own, o.own) &&
		slices.EqualFunc(g.quotas[Acquire], o.quotas[Acquire], sameLimits)
}

func sameLimits(a, b *quotas.Quota) bool {
	return a == b || a != nil && b != nil && a.Rule == b.Rule && a.Percent == b.Percent && a.MaxTTL == b.MaxTTL
}

// LoadPolicy reads a policy file. It does not contact the issuers; see Run.
func LoadPolicy(file string) (*Policy, error) {
	p := &Policy{file: file}
	if err := p.Reload(); err != nil {
		return nil, err
	}
	return p, nil
}

// Reload reads the file again. If it is invalid, the previous policy stays in effect. So it does
// if the file revokes one of own, the member's certificates, which all members may share.
func (p *Policy) Reload(own ...*x509.Certificate) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	old := p.current.Load()
	next, err := p.read(old)
	if err == nil && slices.ContainsFunc(own, func(c *x509.Certificate) bool { return next.revoked.check(c) != nil }) {
		err = errors.New("it revokes this member's own certificate: replace the certificate first")
	}

	p.reloadFailed.Store(err != nil)
	if err != nil {
		return fmt.Errorf("policy %s: %w", p.file, err)
	}

	issuers := map[string][2]string{} // without the CAs, which may differ by site
	for url, i := range next.issuers {
		issuers[url] = [2]string{i.Name, i.Audience}
	}

	rules, _ := json.Marshal([]any{next.rules, issuers}) // they hold only strings and numbers
	next.revokedDigest, next.rulesDigest = next.revoked.digest(), digest(rules)
	p.current.Store(next)
	if old != nil {
		close(old.replaced)
	}
	return nil
}

// Rules returns a digest of the rules and issuers, for comparing members. It ignores comments and formatting.
func (p *Policy) Rules() string {
	if p == nil {
		return digest(nil)
	}
	return p.current.Load().rulesDigest
}

// Healthy reports whether the last Reload succeeded and the last request to each issuer did too.
func (p *Policy) Healthy() bool {
	if p == nil {
		return true
	}
	for _, i := range p.current.Load().issuers {
		if i.state.Load().err != nil {
			return false
		}
	}
	return !p.reloadFailed.Load()
}

// Run keeps the issuers' signing keys up to date until ctx is done. Tokens cannot be verified without
// it. A node calls it for its policy.
func (p *Policy) Run(ctx context.Context, log *slog.Logger) {
	for p != nil && ctx.Err() == nil {
		v := p.current.Load()
		refreshing, stop := context.WithCancel(ctx)
		var running sync.WaitGroup
		for _, i := range v.issuers {
			running.Go(func() { i.refreshKeys(refreshing, log) })
		}
		select {
		case <-v.replaced:
		case <-ctx.Done():
		}
		stop()
		running.Wait()
	}
}

// Changed reports whether the file differs from what Reload last read. The content must also be that of the previous
// call, because a file that is half written can be a valid policy. A pipe or a missing file never counts as changed.
func (p *Policy) Changed() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if info, err := os.Stat(p.file); err != nil || !info.Mode().IsRegular() {
		return false
	}
	previous := p.polled
	p.polled, _ = os.ReadFile(p.file) // Reload reports the error
	return bytes.Equal(p.polled, previous) && !bytes.Equal(p.polled, p.loaded)
}

// read parses and validates the file. Issuers with the same URL keep their keys from old. The caller holds mu.
func (p *Policy) read(old *version) (_ *version, err error) {
	if p.loaded, err = os.ReadFile(p.file); err != nil {
		return nil, errors.Unwrap(err) // the caller names the file
	}
	p.polled = p.loaded
	return parseVersion(p.loaded, filepath.Dir(p.file), old)
}

// CheckPolicy validates the text of a policy file, whose relative paths start at dir.
func CheckPolicy(text []byte, dir string) error {
	_, err := parseVersion(text, dir, nil)
	return err
}

func parseVersion(data []byte, dir string, old *version) (_ *version, err error) {
	var f policyFile
	decoder := yaml.NewDecoder(bytes.NewReader(data))
	decoder.KnownFields(true)
	if err := decoder.Decode(&f); err != nil && err != io.EOF {
		if typed, ok := errors.AsType[*yaml.TypeError](err); ok {
			return nil, errors.New(yamlTypes.Replace(strings.Join(typed.Errors, "; ")))
		}
		return nil, err
	}
	if decoder.Decode(new(any)) != io.EOF {
		return nil, errors.New("more than one YAML document: remove the --- separator")
	}

	v := &version{rules: f.Rules, issuers: map[string]*issuer{}, replaced: make(chan struct{})}
	if v.revoked, err = newRevocations(f.Revoked); err != nil {
		return nil, err
	}

	kinds := []string{certKind}
	for n, c := range f.Issuers {
		i, err := newIssuer(c, dir)
		switch {
		case err != nil:
			return nil, fmt.Errorf("issuer %d: %w", n+1, err)
		case slices.Contains(kinds, c.Name) || v.issuers[c.URL] != nil:
			return nil, fmt.Errorf("issuer %d: its name or url is already in use", n+1)
		case old != nil && old.issuers[c.URL] != nil:
			i = old.issuers[c.URL].replaceWith(i)
		}
		v.issuers[c.URL], kinds = i, append(kinds, c.Name)
	}
	if len(f.Rules) == 0 {
		return nil, errors.New("no rules, so every client would be denied: add a rule")
	}

	for n, r := range f.Rules {
		shared := slices.ContainsFunc(f.Rules[:n], rule.writes) || slices.ContainsFunc(f.Rules[n+1:], rule.writes)
		if err := cmp.Or(r.validate(kinds), f.Rules[n].setQuota(shared)); err != nil {
			return nil, fmt.Errorf("rule %d: %w", n+1, err)
		}
		for _, o := range cmp.Or(old, &version{}).rules {
			if slices.Equal(o.Subjects, r.Subjects) && sameLimits(o.quota, f.Rules[n].quota) {
				f.Rules[n].quota = o.quota // with its counts
			}
		}
	}
	return v, nil
}

// yamlTypes replaces the Go types in the decoder's errors.
var yamlTypes = strings.NewReplacer(
	"not found in type auth.policyFile", "is unknown: want issuers, rules or revoked",
	"not found in type auth.issuerConfig", "is unknown: want name, url, audience or ca",
	"prefixes not found in type auth.rule", `prefixes is not supported: use names, and end each prefix with *`,
	"not found in type auth.rule", "is unknown: want subjects, names, verbs, max-percent or max-ttl",
	"into []string", "into a list", "into []auth.Verb", "into a list", "into []quotas.Pattern", "into a list",
	"into time.Duration", "into a duration: write max-ttl with a unit, such as 60s",
	"auth.", "",
)

var validSubject = regexp.MustCompile(`^([^:]+):([^*]+\*?|\*)$`)

func (r rule) validate(kinds []string) error {
	if len(r.Subjects) == 0 || len(r.Names) == 0 || len(r.Verbs) == 0 {
		return errors.New(`subjects, names and verbs are required; use names: ["*"] for all names`)
	}

	for _, s := range r.Subjects {
		if m := validSubject.FindStringSubmatch(s); m == nil || !slices.Contains(kinds, m[1]) {
			return leases.Invalidf("subject", s, "%s:NAME, with an optional * at the end",
				strings.Join(kinds, ":NAME or "))
		}
	}

	for _, p := range r.Names {
		if err := validatePattern(p); err != nil {
			return err
		}
	}

	for _, verb := range r.Verbs {
		if memberGrants.names[verb] == nil {
			return &leases.InvalidError{Field: "verb", Value: string(verb), Want: "read, acquire, publish or admin"}
		}
	}
	return nil
}

func (r rule) writes() bool {
	return slices.Contains(r.Verbs, Acquire) || slices.Contains(r.Verbs, Publish)
}

// setQuota validates the rule's limits and applies the defaults. shared says that another rule may acquire or publish.
func (r *rule) setQuota(shared bool) error {
	percent := defaultMaxPercent
	ttl := defaultMaxTTL
	names := disjoint(r.Names)
	if slices.Contains(names, "*") {
		percent = 100
		ttl = leases.MaxTTL
	} else if !shared && r.writes() {
		percent = 100
	}

	percent, ttl = *cmp.Or(r.MaxPercent, &percent), *cmp.Or(r.MaxTTL, &ttl)
	switch {
	case r.MaxTTL != nil && !slices.Contains(r.Verbs, Acquire):
		return errors.New("max-ttl limits only acquires: add that verb, or remove it")
	case percent < 1 || percent > 100:
		return &leases.InvalidError{Field: "max-percent", Value: fmt.Sprint(percent), Want: "1 to 100"}
	case ttl < leases.MinTTL || ttl > leases.MaxTTL:
		return leases.Invalidf("max-ttl", ttl.String(), "%v to %v", leases.MinTTL, leases.MaxTTL)
	}

	quota := func(percent int) *quotas.Quota {
		q := admission.NewQuota(percent)
		q.Rule, q.ID, q.Names, q.MaxTTL = fmt.Sprint(names), fmt.Sprint(r.Subjects, names), names, ttl
		return q
	}

	r.quota = quota(percent)
	if r.MaxPercent == nil && percent == 100 {
		r.readerQuota = quota(defaultMaxPercent)
	}
	return nil
}

// NewSharedQuota returns a quota for all clients whose OwnQuota is nil. It refuses nothing, but limits
// their calls in progress, so that they cannot starve Raft and the arbiter's calls.
func NewSharedQuota() *quotas.Quota {
	q := admission.NewQuota(100)
	q.Rule = "(max-percent 100)"
	return q
}

// Quotas returns the quotas below 100% of the rules that list verb. Read selects all rules.
func (p *Policy) Quotas(verb Verb) (all []*quotas.Quota) {
	if p == nil {
		return nil
	}
	for _, r := range p.current.Load().rules {
		if r.quota.Partial() && (verb == Read || slices.Contains(r.Verbs, verb)) {
			all = append(all, r.quota)
		}
	}
	return all
}

// QuotaOf returns the last quota below 100% whose rule allows acquiring name, or nil.
func (p *Policy) QuotaOf(name string) *quotas.Quota {
	if p == nil {
		return nil
	}
	for _, r := range slices.Backward(p.current.Load().rules) {
		if r.quota.Partial() && slices.Contains(r.Verbs, Acquire) && r.quota.Match(name) {
			return r.quota
		}
	}
	return nil
}

func validatePattern(p quotas.Pattern) error {
	invalid := func(want string) error { return &leases.InvalidError{Field: "name", Value: string(p), Want: want} }
	switch name := p.Prefix(); {
	case strings.Contains(name, "*"):
		return invalid("at most one *, at the end")
	case !p.Exact():
		return leases.ValidatePart("name", name)
	case name == "" || strings.HasSuffix(name, "/"):
		return invalid(fmt.Sprintf("%q, because a name without a * matches only itself", name+"*"))
	case leases.IsDomain(name):
		return invalid(fmt.Sprintf("%q for the names in the domain", name+"/*"))
	default:
		return leases.ValidateName(name)
	}
}

// disjoint returns the patterns that no other one covers, in the order of the names that they match.
func disjoint(patterns []quotas.Pattern) (kept []quotas.Pattern) {
	order := func(a, b quotas.Pattern) int { return cmp.Or(cmp.Compare(a.Prefix(), b.Prefix()), len(b)-len(a)) }
	for _, p := range slices.SortedFunc(slices.Values(patterns), order) {
		if len(kept) == 0 || !kept[len(kept)-1].Covers(p) {
			kept = append(kept, p)
		}
	}
	return kept
}

func (r rule) matches(subject string) bool {
	return slices.ContainsFunc(r.Subjects, func(s string) bool { return quotas.Pattern(s).Match(subject) })
}

// grants merges the rules for a subject. The caller must not modify the result.
func (v *version) grants(subject string) grants {
	if g, ok := v.merged.get(subject); ok {
		return g
	}

	g := grants{names: verbNames{}, quotas: map[Verb][]*quotas.Quota{}}
	var reader *quotas.Quota
	for _, r := range v.rules {
		if !r.matches(subject) {
			continue
		}
		reader = cmp.Or(reader, r.readerQuota)
		if g.own == nil && r.quota.Partial() {
			g.own = r.quota
		}
		for _, verb := range r.Verbs {
			g.quotas[verb] = append(g.quotas[verb], r.quota)
			g.names[verb] = append(g.names[verb], r.Names...)
			if verb == Acquire || verb == Admin {
				g.names[Read] = append(g.names[Read], r.Names...)
			}
		}
	}
	if slices.Contains(g.names[Admin], "*") {
		g.names[Acquire] = append(g.names[Acquire], DrillPrefix+"*")
	}
	if len(g.names) == 0 {
		g.own = unknownQuota
	} else if g.own == nil && len(g.names) == 1 && g.names[Read] != nil {
		g.own = reader
	}

	for verb, patterns := range g.names {
		g.names[verb] = disjoint(patterns)
	}

	v.merged.put(subject, g)
	return g
}
