package guardtest

import (
	"errors"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

// fenceCases are about fences that go back.
func fenceCases() []testCase {
	return []testCase{
		{name: "fence deleted by hand", run: func(c *trial) { fenceLost(c, 0) }},
		{name: "fence set back", run: func(c *trial) { fenceLost(c, base+4) }},
	}
}

// fenceLost moves the fence, which must not be taken for a fresh start.
func fenceLost(c *trial, to tokens.Token) {
	for _, op := range operations() {
		for name, t := range map[string]tokens.Token{"the same": base + 5, "a higher": base + 6} {
			if t == base+5 && (op.name == claim.name || c.store.SharedFence && op.name == read.name) {
				continue // done once, and not looked at again
			}
			c.key += "x"
			g := c.open(Options{Scope: c.scope + c.key})
			ctx := c.under(g.Scope(), base+5)
			c.ok(g.Put(ctx, c.key, []byte("a")), "Put")
			c.store.Raw.SetFence(c.TB, g.Scope(), c.key, to)
			_, before := c.store.Raw.Inspect(c.TB, g.Scope(), c.key)
			err := op.do(c.under(g.Scope(), t), g, c.key)
			c.is(err, op.name+" under "+name+" token", guard.ErrFenceLost)
			c.isNot(err, op.name+" under "+name+" token", guard.ErrUnknown, guard.ErrStale)
			if lost, ok := errors.AsType[*guard.FenceLostError](err); ok && (lost.Scope != g.Scope() || lost.Claimed != base+5 || lost.Found != to) {
				c.Errorf("%s under %s token: got %+v, want claimed %v, found %v", op.name, name, lost, base+5, to)
			}
			if _, after := c.store.Raw.Inspect(c.TB, g.Scope(), c.key); string(after) != string(before) {
				c.Errorf("%s under %s token has changed %q to %q", op.name, name, before, after)
			}
		}
	}
}
