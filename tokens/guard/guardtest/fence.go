package guardtest

import (
	"errors"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

// fenceCases covers fences that are deleted or lowered.
func fenceCases() []testCase {
	return []testCase{
		{name: "fence deleted", run: func(c *fixture) { fenceLost(c, 0) }},
		{name: "fence lowered", run: func(c *fixture) { fenceLost(c, base+4) }},
	}
}

// fenceLost checks that a guard does not mistake a lost fence for an empty store.
func fenceLost(c *fixture, to tokens.Token) {
	for _, op := range operations() {
		for name, t := range map[string]tokens.Token{"the same": base + 5, "a higher": base + 6} {
			if t == base+5 && (op.name == claim.name || c.store.SharedFence && op.name == read.name) {
				continue // the claim is cached, so these calls do not read the fence
			}
			c.key += "x"
			g := c.open(Options{Scope: c.scope + c.key})
			ctx := c.withFence(g.Scope(), base+5)
			c.must(g.Put(ctx, c.key, []byte("a")), "Put")
			c.store.Raw.SetFence(c.TB, g.Scope(), c.key, to)
			_, before := c.store.Raw.Inspect(c.TB, g.Scope(), c.key)
			err := op.do(c.withFence(g.Scope(), t), g, c.key)
			c.wantErr(err, op.name+" with "+name+" token", guard.ErrFenceLost)
			c.wantNotErr(err, op.name+" with "+name+" token", guard.ErrUnknown, guard.ErrStale)
			if lost, ok := errors.AsType[*guard.FenceLostError](err); ok &&
				(lost.Scope != g.Scope() || lost.Claimed != base+5 || lost.Found != to) {
				c.Errorf("%s with %s token: got %+v, want claimed %v, found %v", op.name, name, lost, base+5, to)
			}
			if _, after := c.store.Raw.Inspect(c.TB, g.Scope(), c.key); string(after) != string(before) {
				c.Errorf("%s with %s token changed %q to %q", op.name, name, before, after)
			}
		}
	}
}
