package guardtest

import (
	"context"
	"errors"
	"slices"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

// scopeCases covers lease names and the isolation between them.
func scopeCases() []testCase {
	return []testCase{
		{name: "unusual lease names", run: names},
		{name: "two leases", run: twoScopes},
		{name: "document of another lease", run: wrongScope},
		{name: "token of another lease", run: otherToken},
		{name: "moved to another lease", run: rescope},
	}
}

// withFence returns a context with a token for the given scope.
func (c *fixture) withFence(scope string, t tokens.Token) context.Context {
	return guard.With(c.ctx, guard.Fence{Scope: scope, Token: t})
}

func names(c *fixture) {
	for i, scope := range []string{
		"@eu-west/" + c.scope, c.scope + " /ü?#\\'\"%41+", c.scope + "é", c.scope + ".a_b-c", c.scope + "X",
		c.scope + "x",
	} {
		g := c.open(Options{Scope: scope})
		key := c.key + string(rune('a'+i))
		c.must(g.Put(c.withFence(scope, base+tokens.Token(9-i)), key, []byte(scope)), "Put in "+scope)
		c.wantErr(g.Put(c.withFence(scope, base), key, nil), "Put with a lower token", guard.ErrStale)
	}
}

// twoScopes checks that the tokens of different scopes are independent.
func twoScopes(c *fixture) {
	other := c.scope + "-other"
	g := c.newGuard()
	h := c.open(Options{Scope: other})
	c.put(g, base+100, "a")
	c.must(h.Put(c.withFence(other, base+5), c.key+"-2", []byte("b")), "Put with a lower token of another lease")
	c.put(g, base+100, "c")
	both := guard.With(c.withToken(base+100), guard.Fence{Scope: other, Token: base + 5})
	c.must(g.Put(both, c.key, []byte("d")), "Put with both tokens")
	c.must(h.Put(both, c.key+"-2", []byte("e")), "Put with both tokens")
	c.wantErr(h.Put(c.withFence(other, base+4), c.key+"-2", nil), "Put with a lower token", guard.ErrStale)
	c.wantStored(base+100, "d")
}

func wrongScope(c *fixture) {
	c.put(c.newGuard(), base+5, "mine")
	other := c.scope + "-other"
	for _, t := range []tokens.Token{base + 1, base + 5, base + 9} {
		g := c.open(Options{Scope: other})
		for _, op := range c.documentOps() {
			err := op.do(c.withFence(other, t), g, c.key)
			c.wantErr(err, op.name, guard.ErrScope)
			c.wantNotErr(err, op.name, guard.ErrStale, guard.ErrUnknown)
			if wrong, ok := errors.AsType[*guard.ScopeError](err); ok &&
				(wrong.Key != c.key || wrong.Scope != other || wrong.Stored != c.scope) {
				c.Errorf("%s: got %+v, want key %q, scope %q, stored %q", op.name, wrong, c.key, other, c.scope)
			}
		}
	}

	c.wantStored(base+5, "mine")
	c.put(c.newGuard(), base+5, "still mine")
}

func otherToken(c *fixture) {
	g, inj := c.newFaultyGuard(false)
	others := []string{c.scope + "-a", c.scope + "-b"}
	ctx := c.ctx
	for _, s := range others {
		ctx = guard.With(ctx, guard.Fence{Scope: s, Token: base + 1})
	}

	for _, op := range operations() {
		c.wantErr(op.do(c.ctx, g, c.key), op.name+" without a token", guard.ErrNoToken)
		err := op.do(ctx, g, c.key)
		c.wantErr(err, op.name+" with other tokens", guard.ErrNoToken)
		if noToken, ok := errors.AsType[*guard.NoTokenError](err); ok &&
			(noToken.Scope != c.scope || !slices.Equal(noToken.Others, others)) {
			c.Errorf("%s: got %+v, want scope %q, others %q", op.name, noToken, c.scope, others)
		}
	}
	if n := inj.Count(); n != 0 {
		c.Errorf("%d requests were sent, want none", n)
	}
}

type rescoper interface {
	Rescope(ctx context.Context, from string, keys ...string) error
}

func rescope(c *fixture) {
	to := c.scope + "-new"
	g := c.open(Options{Scope: to})
	err := error(nil)
	r, ok := g.(rescoper)
	if !ok {
		c.Skip("the guard has no Rescope")
	}

	old := c.newGuard()
	c.put(old, base+50, "a")
	ctx := c.withFence(to, base+3) // lower tokens are valid in another scope
	c.wantErr(r.Rescope(ctx, c.scope+"-wrong", c.key), "Rescope from a wrong name", guard.ErrScope)
	c.must(r.Rescope(ctx, c.scope, c.key, c.key+"-absent"), "Rescope")
	c.must(r.Rescope(ctx, c.scope, c.key), "Rescope again")
	for _, op := range append(writes[:len(writes):len(writes)], read) {
		c.wantErr(op.do(c.withToken(base+50), old, c.key), op.name+" by the old holder", guard.ErrScope)
	}

	for _, op := range c.documentOps() {
		c.wantErr(op.do(c.withToken(base+60), c.newGuard(), c.key), op.name+" under the old name", guard.ErrScope)
	}

	got, err := g.Get(ctx, c.key)
	if string(got) != "a" || err != nil {
		c.Errorf("Get: got %q (%v), want the data unchanged", got, err)
	}

	c.must(g.Put(ctx, c.key, []byte("b")), "Put")
	c.wantErr(g.Put(c.withFence(to, base+2), c.key, nil), "Put with a lower token", guard.ErrStale)
}
