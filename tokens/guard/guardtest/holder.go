package guardtest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

// holderCases are about holders one after the other.
func holderCases() []testCase {
	return []testCase{
		{name: "fresh document", run: fresh},
		{name: "same token again", run: sameToken},
		{name: "higher token", run: higherToken},
		{name: "lower token", run: lowerToken, finds: []Mutant{NoCondition}},
		{name: "greatest tokens", run: greatestTokens, finds: []Mutant{NoCondition}},
		{name: "bad tokens", run: badTokens},
		{name: "write-once", run: writeOnce},
		{name: "delete and re-create", run: deleted},
		{name: "several documents", run: several},
		{name: "update that fails", run: failingUpdate},
		{name: "keys", run: keys},
		{name: "data", run: dataAsGiven},
		{name: "store down", run: down},
	}
}

func fresh(c *trial) {
	g := c.plain()
	if newest, err := g.HighestToken(c.ctx, c.key); newest != 0 || err != nil {
		c.Errorf("HighestToken of nothing: got %v (%v), want 0", newest, err)
	}
	c.is(read.do(c.as(base+1), g, c.key), "Get of nothing", guard.ErrNotFound)
	c.put(g, base+1, "a")
	c.get(g, base+1, "a")
	c.holds(base+1, "a")
	if newest, err := g.HighestToken(c.ctx, c.key); newest != base+1 || err != nil {
		c.Errorf("HighestToken: got %v (%v), want %v", newest, err, base+1)
	}
	err := g.Update(c.as(base+1), c.key+"-2", func(old []byte) ([]byte, error) {
		if old != nil {
			c.Errorf("Update of nothing: got %q, want nil", old)
		}
		return []byte("made"), nil
	})
	c.ok(err, "Update of nothing")
	c.ok(g.Delete(c.as(base+1), c.key+"-3"), "Delete of nothing")
	if g.Scope() != c.scope {
		c.Errorf("Scope: got %q, want %q", g.Scope(), c.scope)
	}
}

func sameToken(c *trial) {
	g, other := c.plain(), c.plain()
	c.put(g, base+1, "a")
	c.put(g, base+1, "b")
	c.ok(g.Update(c.as(base+1), c.key, func(old []byte) ([]byte, error) { return append(old, 'c'), nil }), "Update")
	c.holds(base+1, "bc")
	c.put(other, base+1, "d")
	c.put(g, base+1, "e") // what it remembers is outdated
	c.holds(base+1, "e")
	c.get(other, base+1, "e")
}

func higherToken(c *trial) {
	g, other := c.plain(), c.plain()
	c.put(g, base+1, "a")
	c.get(other, base+2, "a")
	c.put(other, base+2, "b")
	c.put(g, base+3, "c")
	c.ok(other.Update(c.as(base+4), c.key, func(old []byte) ([]byte, error) { return append(old, 'd'), nil }), "Update")
	c.holds(base+4, "cd")
}

func lowerToken(c *trial) {
	newer, knows := c.plain(), c.plain()
	c.put(knows, base+1, "older")
	c.put(newer, base+7, "newer")
	for _, op := range operations() {
		for who, g := range map[string]guard.Documents{"fresh": c.plain(), "knows it": knows, "has seen the newer one": newer} {
			c.stale(op.do(c.as(base+1), g, c.key), fmt.Sprintf("%s by who %s", op.name, who), base+1, base+7)
		}
	}
	c.holds(base+7, "newer")
	c.put(newer, base+7, "again")
}

// stale checks a refusal in all its parts.
func (c *trial) stale(err error, what string, offered, seen tokens.Token) {
	c.Helper()
	c.is(err, what, guard.ErrStale)
	c.isNot(err, what, guard.ErrUnknown)
	stale, ok := errors.AsType[*guard.StaleError](err)
	if ok && (stale.Scope != c.scope || stale.Offered != offered || stale.Seen != seen) {
		c.Errorf("%s: got scope %q, offered %v, seen %v; want %q, %v, %v", what, stale.Scope, stale.Offered, stale.Seen, c.scope, offered, seen)
	}
}

// greatestTokens differ by one where doubles still tell them apart.
func greatestTokens(c *trial) {
	g := c.plain()
	c.put(g, tokens.Max-1, "a")
	c.put(g, tokens.Max, "b")
	c.stale(writes[0].do(c.as(tokens.Max-1), c.plain(), c.key), "Put", tokens.Max-1, tokens.Max)
	if token, data := c.store.Raw.Inspect(c.TB, c.scope, c.key); token != tokens.Max || string(data) != "b" {
		c.Errorf("the store has %q under %v, want %q under %v", data, token, "b", tokens.Max)
	}
}

func badTokens(c *trial) {
	g, w := c.wired(false)
	for _, bad := range []tokens.Token{0, tokens.Max + 1, tokens.Max + 2, 1 << 63} {
		for _, op := range operations() {
			err := op.do(c.as(bad), g, c.key)
			c.is(err, fmt.Sprintf("%s under %d", op.name, uint64(bad)), guard.ErrNoToken)
		}
	}
	if n := w.Count(); n != 0 || c.data() != "" {
		c.Errorf("%d requests were sent, and the store has %q; want none and nothing", n, c.data())
	}
}

func writeOnce(c *trial) {
	w := c.wire()
	g, other := c.open(Options{WriteOnce: true, Injector: w}), c.open(Options{WriteOnce: true})
	c.is(read.do(c.as(base+1), g, c.key), "Get of nothing", guard.ErrNotFound) // a claim is no write
	w.Plan(func(n int) Fault { return []Fault{DropResponse, Pass}[min(n, 1)] })
	c.put(g, base+1, "once") // and the repeat of a write without an answer no second one
	w.Plan(nil)
	for _, op := range writes {
		c.is(op.do(c.as(base+1), g, c.key), op.name+" again", guard.ErrAlreadyWritten)
		c.is(op.do(c.as(base+1), other, c.key), op.name+" again, by another guard", guard.ErrAlreadyWritten)
	}
	c.get(other, base+1, "once")
	c.get(other, base+2, "once")
	c.put(other, base+2, "twice")
	c.is(writes[0].do(c.as(base+2), c.open(Options{WriteOnce: true}), c.key), "Put again", guard.ErrAlreadyWritten)
	c.holds(base+2, "twice")
}

func deleted(c *trial) {
	g, knows := c.plain(), c.plain()
	c.put(knows, base+1, "a")
	c.put(g, base+2, "b")
	c.ok(g.Delete(c.as(base+2), c.key), "Delete")
	c.is(read.do(c.as(base+2), g, c.key), "Get of what was deleted", guard.ErrNotFound)
	c.holds(base+2, "")
	for _, op := range operations() {
		c.stale(op.do(c.as(base+1), c.plain(), c.key), op.name+" after the deletion", base+1, base+2)
		c.is(op.do(c.as(base+1), knows, c.key), op.name+" after the deletion", guard.ErrStale)
	}
	c.holds(base+2, "")
	err := g.Update(c.as(base+2), c.key, func(old []byte) ([]byte, error) {
		if old != nil {
			c.Errorf("Update of what was deleted: got %q, want nil", old)
		}
		return []byte("c"), nil
	})
	c.ok(err, "Update of what was deleted")
	c.holds(base+2, "c")
	c.ok(g.Delete(c.as(base+3), c.key), "Delete")
	c.put(c.plain(), base+4, "d")
	c.holds(base+4, "d")
}

func several(c *trial) {
	g, zombie := c.plain(), c.plain()
	all := []string{c.key + "-1", c.key + "-2", c.key + "-3"}
	for _, k := range all[:2] {
		c.ok(zombie.Put(c.as(base+1), k, []byte(k)), "Put")
	}
	c.ok(g.Claim(c.as(base+2), all...), "Claim")
	c.ok(g.Claim(c.as(base+2), all...), "Claim again")
	for _, k := range all {
		for _, op := range operations() {
			c.is(op.do(c.as(base+1), zombie, k), op.name, guard.ErrStale)
		}
	}
	for _, k := range all[:2] {
		if got, err := g.Get(c.as(base+2), k); string(got) != k || err != nil {
			c.Errorf("Get %q: got %q (%v), want its own data", k, got, err)
		}
	}
	if newest, err := g.HighestToken(c.ctx, all...); newest != base+2 || err != nil {
		c.Errorf("HighestToken: got %v (%v), want %v", newest, err, base+2)
	}
	if !c.store.SharedFence {
		c.is(g.Claim(c.as(base+2)), "Claim of no key", guard.ErrInvalid)
		_, err := g.HighestToken(c.ctx)
		c.is(err, "HighestToken of no key", guard.ErrInvalid)
	}
}

func failingUpdate(c *trial) {
	g := c.plain()
	c.put(g, base+1, "a")
	failure := errors.New("no")
	err := g.Update(c.as(base+1), c.key, func([]byte) ([]byte, error) { return []byte("b"), failure })
	c.is(err, "Update", failure)
	c.isNot(err, "Update", guard.ErrUnknown)
	c.holds(base+1, "a")
}

func keys(c *trial) {
	g := c.plain()
	for _, bad := range []string{"", strings.Repeat("k", 513), "\xff"} {
		for _, op := range operations() {
			c.is(op.do(c.as(base+1), g, bad), fmt.Sprintf("%s of key %.9q", op.name, bad), guard.ErrInvalid)
		}
	}
	odd := []string{c.key + " /ü?#\\'\"%41+&", c.key + "/../x", c.key + "é", strings.ToUpper(c.key) + "x", strings.ToLower(c.key) + "x"}
	for _, k := range odd {
		c.ok(g.Put(c.as(base+1), k, []byte(k)), "Put "+k)
	}
	for _, k := range odd {
		if got, err := g.Get(c.as(base+1), k); string(got) != k || err != nil {
			c.Errorf("Get %q: got %q (%v), want its own data", k, got, err)
		}
	}
}

func dataAsGiven(c *trial) {
	g := c.plain()
	long := bytes.Repeat([]byte{0, 1, 254, 255, '"', '\\', '\n', 0xc3}, 4096)
	for _, data := range [][]byte{{}, long, []byte(`{"n": 1}`)} {
		mine := slices.Clone(data)
		c.ok(g.Put(c.as(base+1), c.key, mine), "Put")
		clear(mine) // it is the caller's again
		got, err := g.Get(c.as(base+1), c.key)
		if !bytes.Equal(got, data) || err != nil {
			c.Fatalf("Get: got %d bytes %.20q (%v), want %d bytes %.20q", len(got), got, err, len(data), data)
		}
		clear(got)
		if again, err := g.Get(c.as(base+1), c.key); !bytes.Equal(again, data) || err != nil {
			c.Errorf("Get again: got %d bytes (%v), want those of before", len(again), err)
		}
	}
}

func down(c *trial) {
	g := c.open(Options{Down: true})
	for _, op := range operations() {
		err := op.do(c.as(base+1), g, c.key)
		c.is(err, op.name, guard.ErrNotSent)
		c.isNot(err, op.name, guard.ErrUnknown, guard.ErrStale, guard.ErrFenceLost)
	}
	ended, cancel := context.WithCancel(c.as(base + 1))
	cancel()
	for _, op := range operations() {
		err := op.do(ended, c.plain(), c.key)
		if err == nil {
			c.Errorf("%s in a context that has ended: got no error", op.name)
		}
		c.isNot(err, op.name+" in a context that has ended", guard.ErrUnknown, guard.ErrStale)
	}
}
