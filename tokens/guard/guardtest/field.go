package guardtest

import (
	"errors"
	"fmt"
	"strings"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

// fieldCases covers missing and invalid values in the token field.
func fieldCases() []testCase {
	all := []testCase{
		{name: "missing token accepted", run: acceptUnfenced},
		{name: "missing token rejected", run: rejectUnfenced},
		{name: "token written by another program", run: legacyToken},
		{name: "custom field name", run: fieldName},
	}

	for _, bad := range []struct {
		name   string
		stored any
	}{
		{"stored text", "17"},
		{"stored fraction", 17.5},
		{"stored negative number", int64(-17)},
		{"stored number too large", int64(tokens.Max) + 1},
	} {
		all = append(all, testCase{name: bad.name, run: func(c *fixture) { corruptToken(c, bad.stored) }})
	}
	return all
}

func acceptUnfenced(c *fixture) {
	c.store.Raw.Seed(c.TB, c.key, []byte("legacy"), nil)
	g := c.newGuard()
	c.get(g, base+1, "legacy")
	c.must(g.Update(c.withToken(base+1), c.key, func(old []byte) ([]byte, error) {
		return append(old, " updated"...), nil
	}), "Update")

	c.wantStored(base+1, "legacy updated")
	c.wantErr(writes[0].do(c.withToken(base), c.newGuard(), c.key), "Put with a lower token", guard.ErrStale)
	for _, op := range writes { // without a prior read
		key := c.key + op.name
		c.store.Raw.Seed(c.TB, key, []byte("legacy"), nil)
		c.must(op.do(c.withToken(base+1), c.newGuard(), key), op.name)
		c.wantErr(op.do(c.withToken(base), c.newGuard(), key), op.name+" with a lower token", guard.ErrStale)
	}
}

func rejectUnfenced(c *fixture) {
	c.store.Raw.Seed(c.TB, c.key, []byte("legacy"), nil)
	g := c.open(Options{RejectUnfenced: true})
	for _, op := range c.documentOps() {
		c.wantErr(op.do(c.withToken(base+1), g, c.key), op.name, guard.ErrCorruptToken)
	}
	if c.data() != "legacy" {
		c.Errorf("the store has %q, want it unchanged", c.data())
	}
	c.must(g.Put(c.withToken(base+1), c.key+"-2", []byte("a")), "Put of another document")
	c.must(g.Put(c.withToken(base+1), c.key+"-2", []byte("b")), "Put of another document again")
}

// documentOps returns the operations that access the document. Claiming a shared fence does not.
func (c *fixture) documentOps() []operation {
	if c.store.SharedFence {
		return operations()[:len(operations())-1]
	}
	return operations()
}

// legacyToken covers a document that has a token but no scope or write ID.
func legacyToken(c *fixture) {
	for _, op := range writes {
		for _, by := range []tokens.Token{base + 5, base + 6} {
			key := fmt.Sprint(c.key, op.name, by)
			c.scope += "x"
			c.store.Raw.Seed(c.TB, key, []byte("legacy"), int64(base+5))
			for _, op := range c.documentOps() {
				c.wantErr(op.do(c.withToken(base+4), c.newGuard(), key), op.name+" with a lower token", guard.ErrStale)
			}
			if _, data := c.store.Raw.Inspect(c.TB, c.scope, key); string(data) != "legacy" {
				c.Errorf("the store has %q, want it unchanged", data)
			}
			c.must(op.do(c.withToken(by), c.newGuard(), key), op.name)
			c.wantErr(op.do(c.withToken(base+4), c.newGuard(), key), op.name+" with a lower token", guard.ErrStale)
		}
	}
}

func corruptToken(c *fixture, injected any) {
	c.store.Raw.Seed(c.TB, c.key, []byte("legacy"), injected)
	g := c.newGuard()
	for _, op := range c.documentOps() {
		err := op.do(c.withToken(base+1), g, c.key)
		c.wantErr(err, op.name, guard.ErrCorruptToken)
		c.wantNotErr(err, op.name, guard.ErrUnknown)
		if bad, ok := errors.AsType[*guard.CorruptTokenError](err); ok &&
			(bad.Key != c.key || bad.Field == "" || bad.Value == "") {
			c.Errorf("%s: got %+v, want key %q, the field and its value", op.name, bad, c.key)
		}
		if c.data() != "legacy" {
			c.Fatalf("%s wrote %q", op.name, c.data())
		}
	}
}

func fieldName(c *fixture) {
	for _, bad := range []string{"1a", "a b", `a"b`, "a-b", "a.b", "ä", strings.Repeat("f", 65)} {
		g := c.open(Options{Field: bad})
		for _, op := range operations() {
			c.wantErr(op.do(c.withToken(base+1), g, c.key), fmt.Sprintf("%s with field %.9q", op.name, bad),
				guard.ErrInvalid)
		}
	}

	g := c.open(Options{Field: "my_Token2"})
	c.put(g, base+2, "a")
	c.get(g, base+2, "a")
	oldHolder := c.open(Options{Field: "my_Token2"})
	c.wantStale(writes[0].do(c.withToken(base+1), oldHolder, c.key), "Put", base+1, base+2)
	c.get(g, base+2, "a")
}
