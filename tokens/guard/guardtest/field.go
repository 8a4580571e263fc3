package guardtest

import (
	"errors"
	"fmt"
	"strings"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

// fieldCases are about what stands in the token's field.
func fieldCases() []testCase {
	all := []testCase{
		{name: "no field, adopted", run: adopt},
		{name: "no field, refused", run: refuseUnfenced},
		{name: "token of another program", run: adoptToken},
		{name: "name of the field", run: fieldName},
	}
	for _, bad := range []struct {
		name   string
		stored any
	}{
		{"stored text", "17"},
		{"stored fraction", 17.5},
		{"stored negative number", int64(-17)},
		{"stored number above all tokens", int64(tokens.Max) + 1},
	} {
		all = append(all, testCase{name: bad.name, run: func(c *trial) { stored(c, bad.stored) }})
	}
	return all
}

func adopt(c *trial) {
	c.store.Raw.Seed(c.TB, c.key, []byte("wild"), nil)
	g := c.plain()
	c.get(g, base+1, "wild")
	c.ok(g.Update(c.as(base+1), c.key, func(old []byte) ([]byte, error) { return append(old, " no more"...), nil }), "Update")
	c.holds(base+1, "wild no more")
	c.is(writes[0].do(c.as(base), c.plain(), c.key), "Put under a lower token", guard.ErrStale)
	for _, op := range writes { // without a read before
		key := c.key + op.name
		c.store.Raw.Seed(c.TB, key, []byte("wild"), nil)
		c.ok(op.do(c.as(base+1), c.plain(), key), op.name)
		c.is(op.do(c.as(base), c.plain(), key), op.name+" under a lower token", guard.ErrStale)
	}
}

func refuseUnfenced(c *trial) {
	c.store.Raw.Seed(c.TB, c.key, []byte("wild"), nil)
	g := c.open(Options{RejectUnfenced: true})
	for _, op := range c.touching() {
		c.is(op.do(c.as(base+1), g, c.key), op.name, guard.ErrCorruptToken)
	}
	if c.data() != "wild" {
		c.Errorf("the store has %q, want what was there", c.data())
	}
	c.ok(g.Put(c.as(base+1), c.key+"-2", []byte("a")), "Put of another document")
	c.ok(g.Put(c.as(base+1), c.key+"-2", []byte("b")), "Put of another document again")
}

// touching are the operations that look at the document: where one fence stands for all, a
// claim does not.
func (c *trial) touching() []operation {
	if c.store.SharedFence {
		return operations()[:len(operations())-1]
	}
	return operations()
}

// adoptToken is about a document that the usual recipe has written: with a token, and
// with neither a scope nor a write id.
func adoptToken(c *trial) {
	for _, op := range writes {
		for _, by := range []tokens.Token{base + 5, base + 6} {
			key := fmt.Sprint(c.key, op.name, by)
			c.scope += "x"
			c.store.Raw.Seed(c.TB, key, []byte("wild"), int64(base+5))
			for _, op := range c.touching() {
				c.is(op.do(c.as(base+4), c.plain(), key), op.name+" under a lower token", guard.ErrStale)
			}
			if _, data := c.store.Raw.Inspect(c.TB, c.scope, key); string(data) != "wild" {
				c.Errorf("the store has %q, want what was there", data)
			}
			c.ok(op.do(c.as(by), c.plain(), key), op.name)
			c.is(op.do(c.as(base+4), c.plain(), key), op.name+" under a lower token", guard.ErrStale)
		}
	}
}

func stored(c *trial, planted any) {
	c.store.Raw.Seed(c.TB, c.key, []byte("wild"), planted)
	g := c.plain()
	for _, op := range c.touching() {
		err := op.do(c.as(base+1), g, c.key)
		c.is(err, op.name, guard.ErrCorruptToken)
		c.isNot(err, op.name, guard.ErrUnknown)
		if bad, ok := errors.AsType[*guard.CorruptTokenError](err); ok && (bad.Key != c.key || bad.Field == "" || bad.Value == "") {
			c.Errorf("%s: got %+v, want key %q, the field and its value", op.name, bad, c.key)
		}
		if c.data() != "wild" {
			c.Fatalf("%s has written %q", op.name, c.data())
		}
	}
}

func fieldName(c *trial) {
	for _, bad := range []string{"1a", "a b", `a"b`, "a-b", "a.b", "ä", strings.Repeat("f", 65)} {
		g := c.open(Options{Field: bad})
		for _, op := range operations() {
			c.is(op.do(c.as(base+1), g, c.key), fmt.Sprintf("%s with field %.9q", op.name, bad), guard.ErrInvalid)
		}
	}
	g := c.open(Options{Field: "my_Token2"})
	c.put(g, base+2, "a")
	c.get(g, base+2, "a")
	zombie := c.open(Options{Field: "my_Token2"})
	c.stale(writes[0].do(c.as(base+1), zombie, c.key), "Put", base+1, base+2)
	c.get(g, base+2, "a")
}
