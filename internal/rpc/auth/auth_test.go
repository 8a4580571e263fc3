package auth

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/internal/testing/oidctest"
	"github.com/coordd/coordd/leases"
)

func write(t *testing.T, file, text string) string {
	t.Helper()
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return file
}

// run loads a policy and refreshes its keys until the test ends.
func run(t *testing.T, text string) *Policy {
	t.Helper()
	p, err := LoadPolicy(write(t, filepath.Join(t.TempDir(), "policy.yaml"), text))
	if err != nil {
		t.Fatal(err)
	}
	var running sync.WaitGroup
	running.Go(func() { p.Run(t.Context(), slog.New(slog.DiscardHandler)) })
	t.Cleanup(running.Wait)
	return p
}

// await repeats an authentication until its error matches want, which may be nil.
func await(t *testing.T, p *Policy, token string, want error) *Caller {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	for tick := time.Tick(10 * time.Millisecond); ; <-tick {
		c, err := p.Authenticate(ctx, "Bearer "+token, nil)
		if errors.Is(err, want) {
			return c
		}
		if ctx.Err() != nil {
			t.Fatalf("got %v, want %v", err, want)
		}
	}
}

const anyRule = "\nrules: [{subjects: ['cert:a'], names: [a], verbs: [read]}]"

func TestInvalidPolicyIsReportedAndTheOldOneStays(t *testing.T) {
	p := run(t, anyRule)
	rule := func(subject, prefix, verb string) string {
		return fmt.Sprintf("rules: [{subjects: [%q], names: [%q], verbs: [%s]}]", subject, prefix, verb)
	}
	for text, want := range map[string]string{
		"":                            "no rules",
		"rules: [":                    "line 1",
		"rule: []":                    "field rule is unknown: want issuers, rules or revoked",
		"revoked: [n1]" + anyRule:     `invalid revoked entry "n1"`,
		"rules: [{prefix: a}]":        "field prefix is unknown: want subjects, names, verbs,",
		"rules: [{subjects: cert:a}]": "into a list",
		anyRule + "\n---" + anyRule:   "more than one YAML document",
		"rules: [{subjects: ['cert:a'], verbs: [read]}]":             `use names: ["*"]`,
		"rules: [{subjects: ['cert:a'], names: [~], verbs: [read]}]": `use names: ["*"]`,
		rule(
			"a", "a", "read",
		): `rule 1: invalid subject "a": want cert:NAME`,
		rule("*", "a", "read"):          "invalid subject",
		rule("eks:a", "a", "read"):      "invalid subject",
		rule("member:n1", "a", "read"):  "invalid subject",
		rule("cert:*:a", "a", "read"):   "invalid subject",
		rule("cert:a", "jobs/", "read"): `want "jobs/*"`,
		rule("cert:a", "", "read"):      `want "*"`,
		rule("cert:a", "@jobs", "read"): `want "@jobs/*"`,
		rule("cert:a", "a/*/b", "read"): "at most one *",
		rule("cert:a", "@ /*", "read"):  "invalid name",
		"rules: [{subjects: ['cert:a'], names: [a], verbs: [acquire], max-percent: 0}]": "want 1 to 100",
		"rules: [{subjects: ['cert:a'], names: [a], verbs: [acquire], max-ttl: 1h}]":    "want 1s to 5m",
		"rules: [{subjects: ['cert:a'], names: [a], verbs: [acquire], max-ttl: 60}]":    "max-ttl with a unit",
		"rules: [{subjects: ['cert:a'], names: [a], verbs: [read], max-ttl: 1m}]":       "limits only acquires",
		"rules: [{prefixes: [a]}]":   "use names, and end each prefix with *",
		rule("cert:a", "a", "write"): `invalid verb "write"`,
		"issuers: [{name: member, url: 'https://a'}]" +
			anyRule: `issuer 1: invalid name "member"`,
		"issuers: [{name: 'a:b', url: 'https://a'}]" + anyRule:              "invalid name",
		"issuers: [{name: a, url: 'http://a'}]" + anyRule:                   "invalid url",
		"issuers: [{name: a, url: 'https://a', ca: x}]" + anyRule:           "no such file",
		"issuers: [{name: a, url: 'https://a', ca: policy.yaml}]" + anyRule: "PEM certificates",
		"issuers: [{name: a, url: 'https://a'}, {name: a, url: 'https://b'}]" +
			anyRule: "issuer 2: its name or url is already in use",
		"issuers: [{name: a, url: 'https://a'}, {name: b, url: 'https://a'}]" +
			anyRule: "issuer 2: its name or url is already in use",
	} {
		write(t, p.file, text)
		if err := p.Reload(); err == nil || !strings.Contains(err.Error(), want) ||
			!strings.Contains(err.Error(), p.file) {
			t.Errorf("%q: got %v, want the file and %q", text, err, want)
		}
		if p.Healthy() || !p.Assume("cert:a").May(Read, "a") {
			t.Fatalf("%q: want the old policy, reported as unhealthy", text)
		}
	}
	if write(t, p.file, anyRule); p.Reload() != nil || !p.Healthy() {
		t.Error("a valid file did not restore the policy's health")
	}
}

func TestRules(t *testing.T) {
	p := run(t, `rules:
  - {subjects: ["cert:job", "cert:team-*"], names: [b/*, a/x/*], verbs: [acquire]}
  - {subjects: ["cert:job"], names: [a/*], verbs: [read]}
  - {subjects: ["cert:job"], names: [t/*], verbs: [publish]}
  - {subjects: ["cert:exact"], names: [n, n-2, n!, m, m*, m!, "@d/1"], verbs: [acquire]}`)
	for _, c := range []struct {
		subject string
		verb    Verb
		prefix  string
		want    []quotas.Pattern
	}{
		{"cert:job", Read, "", []quotas.Pattern{"a/*", "b/*"}},
		{"cert:job", Acquire, "a", []quotas.Pattern{"a/x/*"}},
		{"cert:job", Acquire, "b/1", []quotas.Pattern{"b/1*"}},
		{"cert:job", Publish, "", []quotas.Pattern{"t/*"}},
		{"cert:job", Admin, "", nil},
		{"cert:team-1", Read, "", []quotas.Pattern{"a/x/*", "b/*"}},
		{"cert:exact", Read, "", []quotas.Pattern{"@d/1", "m*", "n", "n!", "n-2"}},
		{"cert:exact", Read, "n-2", []quotas.Pattern{"n-2"}},
		{"cert:exact", Read, "n-20", nil},
		{"cert:exact", Acquire, "@d/", []quotas.Pattern{"@d/1"}},
		{"cert:job2", Read, "", nil},
		{"other:job", Read, "", nil},
		{"member:n1", Admin, "", []quotas.Pattern{"*"}},
	} {
		if got := p.Assume(c.subject).Within(c.verb, c.prefix); !slices.Equal(got, c.want) {
			t.Errorf("%s, %s, %q: got %q, want %q", c.subject, c.verb, c.prefix, got, c.want)
		}
	}
	if c := p.Assume("cert:exact"); !c.May(Acquire, "n") || c.May(Acquire, "n-3") || c.May(Acquire, "n*") {
		t.Error("want a name without a * to match only itself")
	}
	if c := (*Policy)(nil).Assume("cert:any"); !c.May(Acquire, "") || c.May(Admin, "a") {
		t.Error("without a policy, want every verb except admin")
	}
}

func TestLastMatchingRuleSetsTheQuota(t *testing.T) {
	p := run(t, `rules:
  - {subjects: ["cert:all"], names: ["*"], verbs: [acquire]}
  - {subjects: ["cert:job"], names: [a/*, "@d/1", "@e*"], verbs: [acquire]}
  - {subjects: ["cert:job"], names: [a/long], verbs: [acquire], max-percent: 50, max-ttl: 2m}
  - {subjects: ["cert:job"], names: ["*"], verbs: [read]}`)
	for request, want := range map[string]string{
		"cert:all a/1": "100 5m0s", "cert:job a/1": "25 30s", "cert:job a/long": "50 2m0s", "cert:job a/*": "25 30s",
		"cert:job @d": "25 30s", "cert:job @e1": "25 30s", "cert:job @d1": "", "member:n1 a/1": "",
	} {
		subject, name, _ := strings.Cut(request, " ")
		got := ""
		if q := p.Assume(subject).Quota(name); q != nil {
			got = fmt.Sprint(q.Percent, q.MaxTTL)
		}
		if got != want {
			t.Errorf("%s: got %q, want %q", request, got, want)
		}
	}
}

func TestOnlyWritingRuleHasAllResources(t *testing.T) {
	const job = `{subjects: ["cert:job"], names: [job], verbs: [acquire]}`
	other := func(verb string) string { return `{subjects: ["cert:other"], names: ["*"], verbs: [` + verb + `]}` }
	for rules, want := range map[string]int{
		job: 100,
		other("admin") + "," + job + "," + other("read"):   100,
		other("acquire") + "," + job:                       25,
		job + "," + other("publish"):                       25,
		strings.Replace(job, "}", ", max-percent: 10}", 1): 10,
	} {
		q := run(t, "rules: ["+rules+"]").Assume("cert:job").Quota("job")
		if q.Percent != want || q.MaxTTL != 30*time.Second {
			t.Errorf("%s: got %d%% and %v, want %d%% and 30s", rules, q.Percent, q.MaxTTL, want)
		}
	}
}

func TestReaderOfAllNamesHasAQuota(t *testing.T) {
	p := run(t, `rules:
  - {subjects: ["cert:viewer", "cert:all", "cert:job"], names: ["*"], verbs: [read]}
  - {subjects: ["cert:trusted"], names: ["*"], verbs: [read], max-percent: 100}
  - {subjects: ["cert:all"], names: ["*"], verbs: [acquire]}
  - {subjects: ["cert:job"], names: [job], verbs: [acquire]}`)
	for subject, want := range map[string]string{"viewer": "[*] 25", "job": "[job] 25", "all": "", "trusted": ""} {
		got := ""
		if q := p.Assume("cert:" + subject).OwnQuota(); q != nil {
			got = fmt.Sprint(q.Rule, " ", q.Percent)
		}
		if got != want {
			t.Errorf("%s: got %q, want %q", subject, got, want)
		}
	}
}

func TestOnlyValidTokensAreAccepted(t *testing.T) {
	t.Parallel()
	eks, aks, stranger := oidctest.Start(t), oidctest.Start(t), oidctest.Start(t)
	p := run(t, "issuers: ["+eks.Config("eks")+", "+aks.Config("aks")+"]"+anyRule)
	for want, issuer := range map[string]*oidctest.Issuer{"eks:job": eks, "aks:job": aks} {
		if got := await(t, p, issuer.Token("job", time.Hour), nil).Subject; got != want {
			t.Errorf("got the subject %q, want %q", got, want)
		}
	}
	with := func(claim string, value any) string { return eks.Token("job", time.Hour, map[string]any{claim: value}) }
	valid, other := strings.Split(eks.Token("job", time.Hour), "."), strings.Split(eks.Token("ops", time.Hour), ".")
	signer, _ := jose.NewSigner(jose.SigningKey{Algorithm: jose.HS256, Key: make([]byte, 32)}, nil)
	symmetric, _ := jwt.Signed(signer).Claims(jwt.Claims{Issuer: eks.URL, Subject: "job"}).Serialize()
	for token, want := range map[string]string{
		eks.Token("job", -time.Second): "expired at",
		base64.RawURLEncoding.EncodeToString([]byte(`{"alg":"none"}`)) + "." + valid[1] + ".": "not a JWT signed",
		symmetric: "not a JWT signed",
		"garbage": "not a JWT signed",
		valid[0] + "." + other[1] + "." + valid[2]:                  "signature does not match",
		aks.Token("job", time.Hour, map[string]any{"iss": eks.URL}): "signature does not match",
		stranger.Token("job", time.Hour):                            "is not in the policy",
		with("aud", "sts"):                                          `audience is ["sts"]: want "coordd"`,
		with("aud", nil):                                            "audience",
		with("exp", nil):                                            "needs an exp claim",
		with("sub", ""):                                             "a sub claim",
		with("nbf", time.Now().Add(time.Hour).Unix()):               "not valid yet",
	} {
		for range 2 { // the second try may use the cache
			_, err := p.Authenticate(t.Context(), "Bearer "+token, nil)
			if errors.Is(err, leases.ErrUnavailable) { // a slow fetch
				await(t, p, token, leases.ErrUnauthenticated)
			} else if !errors.Is(err, leases.ErrUnauthenticated) || !strings.Contains(err.Error(), want) ||
				strings.Contains(err.Error(), token) {
				t.Errorf("got %v, want %q without the token", err, want)
			}
		}
	}
}

func TestKeysSurviveAnOutageAndFollowRotation(t *testing.T) {
	t.Parallel()
	issuer := oidctest.Start(t)
	p := run(t, "issuers: ["+issuer.Config("k")+"]"+anyRule)
	for state := &p.current.Load().issuers[issuer.URL].state; state.Load().keys == nil; { // without a request
		<-state.Load().next
	}
	issuer.Down.Store(true)
	old, unseen := issuer.Token("a", time.Hour), issuer.Token("b", time.Hour)
	await(t, p, old, nil)

	issuer.RotateKey()
	rotated := issuer.Token("a", time.Hour)
	await(t, p, rotated, leases.ErrUnavailable)
	if err := p.Reload(); err != nil {
		t.Fatal(err)
	}
	if _, err := p.Authenticate(t.Context(), "Bearer "+unseen, nil); err != nil || p.Healthy() {
		t.Errorf("after a failed fetch and a reload: got %v and healthy %v, want the cached keys and unhealthy",
			err, p.Healthy())
	}

	write(t, p.file, fmt.Sprintf("issuers: [{name: renamed, url: %q}]", issuer.URL)+anyRule) // without its CA
	if err := p.Reload(); err != nil || await(t, p, old, nil).Subject != "renamed:a" {
		t.Errorf("after a change of the issuer's settings: got %v, want the cached keys and the new name", err)
	}
	write(t, p.file, "issuers: ["+issuer.Config("k")+"]"+anyRule)
	if err := p.Reload(); err != nil {
		t.Fatal(err)
	}

	issuer.Down.Store(false)
	await(t, p, rotated, nil)
	start, before := time.Now(), issuer.Fetches.Load()
	var forgers sync.WaitGroup
	for range 100 {
		forgers.Go(func() { p.Authenticate(t.Context(), "Bearer "+old, nil) })
	}
	forgers.Wait()
	await(t, p, old, leases.ErrUnauthenticated)
	if got, limit := issuer.Fetches.Load()-before, 2+int64(time.Since(start)/minInterval); got > limit {
		t.Errorf("tokens with an unknown key caused %d fetches, want at most %d", got, limit)
	}
	issuer.RotateKey() // just after a fetch
	if _, err := p.Authenticate(t.Context(), "Bearer "+issuer.Token("a", time.Hour), nil); errors.Is(err,
		leases.ErrUnauthenticated) {
		t.Errorf("a token with a new key: got %v, want it accepted or retryable", err)
	}
}

func TestCallsEndWithTheirCredentials(t *testing.T) {
	t.Parallel()
	issuer := oidctest.Start(t)
	const rules = "\nrules: [{subjects: ['k:a', 'cert:a'], names: [a], verbs: [read]}, {subjects: " +
		"['cert:b'], names: [%s], verbs: [read]}]"
	p := run(t, "issuers: ["+issuer.Config("k")+"]"+fmt.Sprintf(rules, "b"))
	limit := func(c *Caller) context.Context {
		ctx, stop := c.Limit(t.Context())
		t.Cleanup(stop)
		return ctx
	}
	wantEnd := func(what string, ctx context.Context, want error) {
		t.Helper()
		select {
		case <-ctx.Done():
		case <-time.After(30 * time.Second):
		}
		if got := context.Cause(ctx); !errors.Is(got, want) {
			t.Fatalf("%s: got %v, want %v", what, got, want)
		}
	}
	await(t, p, issuer.Token("a", time.Hour), nil)
	renewed, swapped := await(t, p, issuer.Token("a", 3*time.Second), nil), await(t, p,
		issuer.Token("a", 4*time.Second), nil)
	long, short, unchanged, changed := limit(renewed), limit(swapped), limit(p.Assume("cert:a")),
		limit(p.Assume("cert:b"))
	if err := renewed.Refresh(t.Context(), issuer.Token("a", time.Hour)); err != nil {
		t.Fatal(err)
	}
	if err := swapped.Refresh(t.Context(), issuer.Token("b", time.Hour)); err == nil {
		t.Error("a refresh accepted another subject's token")
	}
	write(t, p.file, "issuers: ["+issuer.Config("k")+"]"+fmt.Sprintf(rules, "c"))
	if err := p.Reload(); err != nil {
		t.Fatal(err)
	}
	wantEnd("changed permissions", changed, errPolicyChanged)
	wantEnd("expired token", short, leases.ErrUnauthenticated)
	if long.Err() != nil || unchanged.Err() != nil {
		t.Fatalf("unaffected calls ended: %v, %v", context.Cause(long), context.Cause(unchanged))
	}
	write(t, p.file, "issuers: [{name: k, url: 'https://127.0.0.1:1'}]"+fmt.Sprintf(rules, "c"))
	if err := p.Reload(); err != nil {
		t.Fatal(err)
	}
	wantEnd("replaced issuer", long, errPolicyChanged)
}

// Otherwise the clients of an issuer that is down would delay health checks and all other token clients.
func TestWaitForKeysHoldsNoTurn(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		l, _ := f.Host("n1").Listen(t.Context(), "n1:7420")
		defer l.Close()
		f.Host("client").Dial(t.Context(), "n1:7420")
		conn, _ := admission.NewGate(16, nil, slog.New(slog.DiscardHandler)).Listener(l).Accept()
		silent, _ := newIssuer(issuerConfig{Name: "a", URL: "https://a"}, "")
		start := time.Now()
		var requests sync.WaitGroup
		for range 200 {
			requests.Go(func() {
				ctx, leave, _ := admission.AwaitTurn(t.Context(), conn.LocalAddr())
				defer leave()
				silent.keysFor(ctx, "new")
			})
		}
		if requests.Wait(); time.Since(start) != keyWait {
			t.Errorf("the requests took %v, want %v", time.Since(start), keyWait)
		}
	})
}

// Otherwise a reader could keep the holders of its names from reconnecting.
func TestRulesWithTheSameNamesHaveTheirOwnTickets(t *testing.T) {
	p := run(t, `rules: [{subjects: ["cert:holder"], names: [a], verbs: [acquire]},
  {subjects: ["cert:reader"], names: [a], verbs: [read]}]`)
	bubble.Test(t, func(t *testing.T) {
		f, gate := memnet.New(1), admission.NewGate(16, nil, slog.New(slog.DiscardHandler))
		gate.Secret = func() []byte { return []byte("secret") }
		l, _ := f.Host("n1").Listen(t.Context(), "n1:7420")
		defer l.Close()
		ticket := func(subject string) string {
			f.Host("client").Dial(t.Context(), "n1:7420")
			conn, _ := gate.Listener(l).Accept()
			admission.Authenticated(conn.LocalAddr(), p.Assume(subject).OwnQuota())
			return admission.TicketFor(conn.LocalAddr())
		}
		if got := ticket("cert:holder"); got == ticket("cert:reader") {
			t.Errorf("both rules got %q", got)
		}
	})
}

// A member reports it in every probe, and seems to have failed if it does not respond.
func TestHealthyDoesNotWaitForAReload(t *testing.T) {
	p := run(t, anyRule)
	if err := errors.Join(os.Remove(p.file), syscall.Mkfifo(p.file, 0o600)); err != nil {
		t.Fatal(err)
	}
	var running sync.WaitGroup
	defer running.Wait()
	running.Go(func() { p.Reload() })
	stalled, err := os.OpenFile(p.file, os.O_WRONLY, 0) // returns when Reload has opened it
	if err != nil {
		t.Fatal(err)
	}
	defer stalled.Close()
	done := make(chan bool, 1)
	running.Go(func() { done <- p.Healthy() })
	select {
	case <-done:
	case <-time.After(10 * time.Second):
		t.Error("Healthy waits for the file")
	}
}

func TestFileChangesOnceItIsStable(t *testing.T) {
	const rule = "- {subjects: [cert:a], names: [a], verbs: [read]}\n"
	file := write(t, filepath.Join(t.TempDir(), "policy"), "rules:\n"+rule)
	p, err := LoadPolicy(file)
	if err != nil {
		t.Fatal(err)
	}
	var got []bool
	for _, rules := range []int{1, 2, 3, 3, 3, 0, 0, 0} { // without rules, it is invalid
		write(t, file, "rules:\n"+strings.Repeat(rule, rules))
		if got = append(got, p.Changed()); got[len(got)-1] {
			_ = p.Reload()
		}
	}
	if want := []bool{3: true, 6: true, 7: false}; !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestAdminAcquiresOnlyDrillNames(t *testing.T) {
	p := run(t, `rules: [{subjects: ["cert:ops"], names: ["*"], verbs: [admin]},
  {subjects: ["cert:team"], names: ["c*"], verbs: [admin]}]`)
	for _, name := range []string{DrillPrefix + "a", "", "nightly", "coordd-drill", "a/" + DrillPrefix} {
		ops, team := p.Assume("cert:ops").May(Acquire, name), p.Assume("cert:team").May(Acquire, name)
		if team || ops != (name == DrillPrefix+"a") {
			t.Errorf("%q: ops may acquire it: %v, team: %v", name, ops, team)
		}
	}
}
