package guardtest

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

const (
	// base is the lowest token that the suite uses.
	base        tokens.Token = 1 << 32
	caseTimeout              = 3 * time.Minute
	// blockedAfter is how much longer than usual a call may take before it counts as blocked.
	blockedAfter = 250 * time.Millisecond
)

// fixture holds the state of one run of a case.
type fixture struct {
	testing.TB
	store      Store
	mutant     Mutant
	ctx        context.Context
	scope, key string
	injectors  []*Injector
	group      sync.WaitGroup
}

// execute runs the case and waits for the goroutines that it started.
func (tc testCase) execute(t testing.TB, s Store, m Mutant) {
	ctx, cancel := context.WithTimeoutCause(t.Context(), caseTimeout, fmt.Errorf("case timed out after %v",
		caseTimeout))
	c := &fixture{TB: t, store: s, mutant: m, ctx: ctx, scope: "scope-" + rand.Text(), key: "key-" + rand.Text()}
	defer func() {
		cancel()
		for _, inj := range c.injectors {
			inj.Release()
		}
		c.group.Wait()
	}()
	tc.run(c)
}

// open returns a new guard. The scope defaults to the fixture's.
func (c *fixture) open(o Options) guard.Documents {
	o.Scope = cmp.Or(o.Scope, c.scope)
	o.Mutant = c.mutant
	return c.store.Open(c.TB, o)
}

func (c *fixture) newGuard() guard.Documents { return c.open(Options{}) }

// newInjector returns an injector that is released when the case ends.
func (c *fixture) newInjector() *Injector {
	inj := new(Injector)
	c.injectors = append(c.injectors, inj)
	return inj
}

func (c *fixture) newFaultyGuard(retries bool) (guard.Documents, *Injector) {
	inj := c.newInjector()
	return c.open(Options{Injector: inj, Retries: retries}), inj
}

func (c *fixture) withToken(t tokens.Token) context.Context {
	return guard.With(c.ctx, guard.Fence{Scope: c.scope, Token: t})
}

// claim raises a shared fence in advance, so that planned faults hit the write and not the claim.
func (c *fixture) claim(g guard.Documents, t tokens.Token) {
	c.Helper()
	if c.store.SharedFence {
		c.must(g.Claim(c.withToken(t)), "Claim")
	}
}

func (c *fixture) put(g guard.Documents, t tokens.Token, data string) {
	c.Helper()
	if err := g.Put(c.withToken(t), c.key, []byte(data)); err != nil {
		c.Fatalf("Put %q with %v: %v", data, t, err)
	}
}

// get checks that Get returns data.
func (c *fixture) get(g guard.Documents, t tokens.Token, data string) {
	c.Helper()
	got, err := g.Get(c.withToken(t), c.key)
	if err != nil || string(got) != data {
		c.Fatalf("Get with %v: got %q (%v), want %q", t, got, err, data)
	}
}

// wantStored checks that the store has data ("" for none) with token t or a later claim.
func (c *fixture) wantStored(t tokens.Token, data string) {
	c.Helper()
	token, got := c.store.Raw.Inspect(c.TB, c.scope, c.key)
	if token < t || string(got) != data {
		c.Errorf("the store has %q with %v, want %q with %v", got, token, data, t)
	}
}

// data reads the fixture's key without a guard.
func (c *fixture) data() string {
	c.Helper()
	_, data := c.store.Raw.Inspect(c.TB, c.scope, c.key)
	return string(data)
}

func (c *fixture) must(err error, desc string) {
	c.Helper()
	if err != nil {
		c.Fatalf("%s: %v", desc, err)
	}
}

func (c *fixture) wantErr(err error, desc string, targets ...error) {
	c.Helper()
	for _, target := range targets {
		if !errors.Is(err, target) {
			c.Errorf("%s: got %v, want %q", desc, err, target)
		}
	}
}

func (c *fixture) wantNotErr(err error, desc string, targets ...error) {
	c.Helper()
	for _, target := range targets {
		if errors.Is(err, target) {
			c.Errorf("%s: got error %v, which matches %q", desc, err, target)
		}
	}
}

type operation struct {
	name string
	do   func(ctx context.Context, g guard.Documents, key string) error
}

// writes lists the write operations. Their values differ from any that the cases write.
var writes = []operation{
	{"Put", func(ctx context.Context, g guard.Documents, key string) error {
		return g.Put(ctx, key, []byte("by Put"))
	}},
	{"Update", func(ctx context.Context, g guard.Documents, key string) error {
		return g.Update(ctx, key, func([]byte) ([]byte, error) { return []byte("by Update"), nil })
	}},
	{"Delete", func(ctx context.Context, g guard.Documents, key string) error { return g.Delete(ctx, key) }},
}

var (
	read = operation{"Get", func(ctx context.Context, g guard.Documents, key string) error {
		_, err := g.Get(ctx, key)
		return err
	}}
	claim = operation{
		"Claim", func(ctx context.Context, g guard.Documents, key string) error { return g.Claim(ctx, key) },
	}
)

func operations() []operation { return append(writes[:len(writes):len(writes)], read, claim) }

func increment(ctx context.Context, g guard.Documents, key string) error {
	return g.Update(ctx, key, func(old []byte) ([]byte, error) { return fmt.Append(nil, number(old)+1), nil })
}

// number parses a counter written by increment. Empty data is 0.
func number(data []byte) (n int) {
	_, _ = fmt.Sscan(string(data), &n)
	return n
}

// retryVariants returns tc twice, with the client library's retries off and on.
func retryVariants(tc testCase, run func(c *fixture, retries bool)) []testCase {
	off := tc
	on := tc
	off.name += ", retries off"
	off.run = func(c *fixture) { run(c, false) }
	on.name += ", retries on"
	on.run = func(c *fixture) { run(c, true) }
	return []testCase{off, on}
}
