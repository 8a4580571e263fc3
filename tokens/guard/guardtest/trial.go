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
	// base is below all tokens of the suite: they are of epoch 1.
	base tokens.Token = 1 << 32
	// limit is how long a case may take.
	limit = 45 * time.Second
	// grace is how long a case waits for what may rightly wait for something else.
	grace = 250 * time.Millisecond
)

// trial is one run of a case.
type trial struct {
	testing.TB
	store      Store
	mutant     Mutant
	ctx        context.Context
	scope, key string
	wires      []*Injector
	group      sync.WaitGroup
}

// play runs a case, and ends all that it has started.
func (tc testCase) play(t testing.TB, s Store, m Mutant) {
	ctx, cancel := context.WithTimeoutCause(t.Context(), limit, fmt.Errorf("the case took longer than %v", limit))
	c := &trial{TB: t, store: s, mutant: m, ctx: ctx, scope: "scope-" + rand.Text(), key: "key-" + rand.Text()}
	defer func() {
		cancel()
		for _, w := range c.wires {
			w.Release()
		}
		c.group.Wait()
	}()
	tc.run(c)
}

// open returns a guard, of the trial's scope unless o says another.
func (c *trial) open(o Options) guard.Documents {
	o.Scope = cmp.Or(o.Scope, c.scope)
	o.Mutant = c.mutant
	return c.store.Open(c.TB, o)
}

// plain returns a guard without anything special.
func (c *trial) plain() guard.Documents { return c.open(Options{}) }

// wire returns a wire that is released when the trial ends.
func (c *trial) wire() *Injector {
	w := new(Injector)
	c.wires = append(c.wires, w)
	return w
}

// wired returns a guard over a wire.
func (c *trial) wired(repeats bool) (guard.Documents, *Injector) {
	w := c.wire()
	return c.open(Options{Injector: w, Retries: repeats}), w
}

// as returns the context of a holder.
func (c *trial) as(t tokens.Token) context.Context {
	return guard.With(c.ctx, guard.Fence{Scope: c.scope, Token: t})
}

// claim raises the fence before a case's own requests begin: the scope's, or key's where
// the document is there and has its own. An absent document is not touched.
func (c *trial) claim(g guard.Documents, t tokens.Token) {
	c.Helper()
	if c.store.SharedFence {
		c.ok(g.Claim(c.as(t)), "Claim")
	}
}

// put writes, and must be able to.
func (c *trial) put(g guard.Documents, t tokens.Token, data string) {
	c.Helper()
	if err := g.Put(c.as(t), c.key, []byte(data)); err != nil {
		c.Fatalf("Put %q under %v: %v", data, t, err)
	}
}

// get reads, and must find data.
func (c *trial) get(g guard.Documents, t tokens.Token, data string) {
	c.Helper()
	got, err := g.Get(c.as(t), c.key)
	if err != nil || string(got) != data {
		c.Fatalf("Get under %v: got %q (%v), want %q", t, got, err, data)
	}
}

// holds checks what the store has under the trial's key: the token of the last write, or a
// greater claim, and data; "": nothing.
func (c *trial) holds(t tokens.Token, data string) {
	c.Helper()
	token, got := c.store.Raw.Inspect(c.TB, c.scope, c.key)
	if token < t || string(got) != data {
		c.Errorf("the store has %q under %v, want %q under %v", got, token, data, t)
	}
}

// data is what the store has under the trial's key.
func (c *trial) data() string {
	c.Helper()
	_, data := c.store.Raw.Inspect(c.TB, c.scope, c.key)
	return string(data)
}

// ok fails the trial for an error.
func (c *trial) ok(err error, what string) {
	c.Helper()
	if err != nil {
		c.Fatalf("%s: %v", what, err)
	}
}

// is checks that err matches all targets.
func (c *trial) is(err error, what string, targets ...error) {
	c.Helper()
	for _, target := range targets {
		if !errors.Is(err, target) {
			c.Errorf("%s: got error %v, want one that matches %q", what, err, target)
		}
	}
}

// isNot checks that err matches none of the targets.
func (c *trial) isNot(err error, what string, targets ...error) {
	c.Helper()
	for _, target := range targets {
		if errors.Is(err, target) {
			c.Errorf("%s: got error %v, which matches %q", what, err, target)
		}
	}
}

// operation is one way to use a document.
type operation struct {
	name string
	do   func(ctx context.Context, g guard.Documents, key string) error
}

// writes are the operations that write, each something else than the cases do.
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
	claim = operation{"Claim", func(ctx context.Context, g guard.Documents, key string) error { return g.Claim(ctx, key) }}
)

// operations are all of them.
func operations() []operation { return append(writes[:len(writes):len(writes)], read, claim) }

// increment adds one to the number that a document has.
func increment(ctx context.Context, g guard.Documents, key string) error {
	return g.Update(ctx, key, func(old []byte) ([]byte, error) { return fmt.Append(nil, number(old)+1), nil })
}

// number reads what increment has written; nothing is 0.
func number(data []byte) (n int) {
	_, _ = fmt.Sscan(string(data), &n)
	return n
}

// bothRepeats makes two cases of one, with the client library's repeats off and on.
func bothRepeats(tc testCase, run func(c *trial, repeats bool)) []testCase {
	off, on := tc, tc
	off.name += ", repeats off"
	off.run = func(c *trial) { run(c, false) }
	on.name += ", repeats on"
	on.run = func(c *trial) { run(c, true) }
	return []testCase{off, on}
}
