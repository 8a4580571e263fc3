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

// holderCases covers sequential use by one or more holders.
func holderCases() []testCase {
	return []testCase{
		{name: "new document", run: newDocument},
		{name: "same token again", run: sameToken},
		{name: "higher token", run: higherToken},
		{name: "lower token", run: lowerToken, detects: []Mutant{NoCondition}},
		{name: "maximum token", run: maxTokens, detects: []Mutant{NoCondition}},
		{name: "invalid tokens", run: badTokens},
		{name: "write-once", run: writeOnce},
		{name: "delete and re-create", run: deleted},
		{name: "several documents", run: severalDocuments},
		{name: "update function fails", run: failingUpdate},
		{name: "keys", run: keys},
		{name: "data", run: dataRoundTrip},
		{name: "store down", run: storeDown},
	}
}

func newDocument(c *fixture) {
	g := c.newGuard()
	if highest, err := g.HighestToken(c.ctx, c.key); highest != 0 || err != nil {
		c.Errorf("HighestToken of a missing key: got %v (%v), want 0", highest, err)
	}

	c.wantErr(read.do(c.withToken(base+1), g, c.key), "Get of a missing key", guard.ErrNotFound)
	c.put(g, base+1, "a")
	c.get(g, base+1, "a")
	c.wantStored(base+1, "a")
	if highest, err := g.HighestToken(c.ctx, c.key); highest != base+1 || err != nil {
		c.Errorf("HighestToken: got %v (%v), want %v", highest, err, base+1)
	}

	err := g.Update(c.withToken(base+1), c.key+"-2", func(old []byte) ([]byte, error) {
		if old != nil {
			c.Errorf("Update of a missing key: got %q, want nil", old)
		}
		return []byte("made"), nil
	})

	c.must(err, "Update of a missing key")
	c.must(g.Delete(c.withToken(base+1), c.key+"-3"), "Delete of a missing key")
	if g.Scope() != c.scope {
		c.Errorf("Scope: got %q, want %q", g.Scope(), c.scope)
	}
}

func sameToken(c *fixture) {
	g := c.newGuard()
	other := c.newGuard()
	c.put(g, base+1, "a")
	c.put(g, base+1, "b")
	c.must(g.Update(c.withToken(base+1), c.key, func(old []byte) ([]byte, error) {
		return append(old, 'c'), nil
	}), "Update")
	c.wantStored(base+1, "bc")
	c.put(other, base+1, "d")
	c.put(g, base+1, "e") // g's cached version is outdated
	c.wantStored(base+1, "e")
	c.get(other, base+1, "e")
}

func higherToken(c *fixture) {
	g := c.newGuard()
	other := c.newGuard()
	c.put(g, base+1, "a")
	c.get(other, base+2, "a")
	c.put(other, base+2, "b")
	c.put(g, base+3, "c")
	c.must(other.Update(c.withToken(base+4), c.key, func(old []byte) ([]byte, error) { return append(old, 'd'), nil }),
		"Update")
	c.wantStored(base+4, "cd")
}

func lowerToken(c *fixture) {
	newer := c.newGuard()
	oldHolder := c.newGuard()
	c.put(oldHolder, base+1, "older")
	c.put(newer, base+7, "newer")
	for _, op := range operations() {
		for name, g := range map[string]guard.Documents{
			"new": c.newGuard(), "the old holder's": oldHolder, "the new holder's": newer,
		} {
			c.wantStale(op.do(c.withToken(base+1), g, c.key), fmt.Sprintf("%s on %s guard", op.name, name),
				base+1, base+7)
		}
	}

	c.wantStored(base+7, "newer")
	c.put(newer, base+7, "again")
}

// wantStale checks that err is a StaleError with the given tokens and a known outcome.
func (c *fixture) wantStale(err error, desc string, offered, seen tokens.Token) {
	c.Helper()
	c.wantErr(err, desc, guard.ErrStale)
	c.wantNotErr(err, desc, guard.ErrUnknown)
	stale, ok := errors.AsType[*guard.StaleError](err)
	if ok && (stale.Scope != c.scope || stale.Offered != offered || stale.Seen != seen) {
		c.Errorf("%s: got scope %q, offered %v, seen %v; want %q, %v, %v",
			desc, stale.Scope, stale.Offered, stale.Seen, c.scope, offered, seen)
	}
}

// maxTokens uses the largest tokens, which need the full precision of a float64.
func maxTokens(c *fixture) {
	g := c.newGuard()
	c.put(g, tokens.Max-1, "a")
	c.put(g, tokens.Max, "b")
	c.wantStale(writes[0].do(c.withToken(tokens.Max-1), c.newGuard(), c.key), "Put", tokens.Max-1, tokens.Max)
	if token, data := c.store.Raw.Inspect(c.TB, c.scope, c.key); token != tokens.Max || string(data) != "b" {
		c.Errorf("the store has %q with %v, want %q with %v", data, token, "b", tokens.Max)
	}
}

func badTokens(c *fixture) {
	g, inj := c.newFaultyGuard(false)
	for _, bad := range []tokens.Token{0, tokens.Max + 1, tokens.Max + 2, 1 << 63} {
		for _, op := range operations() {
			err := op.do(c.withToken(bad), g, c.key)
			c.wantErr(err, fmt.Sprintf("%s with %d", op.name, uint64(bad)), guard.ErrNoToken)
		}
	}
	if n := inj.Count(); n != 0 || c.data() != "" {
		c.Errorf("sent %d requests and stored %q, want no requests and no data", n, c.data())
	}
}

func writeOnce(c *fixture) {
	inj := c.newInjector()
	g := c.open(Options{WriteOnce: true, Injector: inj})
	other := c.open(Options{WriteOnce: true})
	// a claim is not a write
	c.wantErr(read.do(c.withToken(base+1), g, c.key), "Get of a missing key", guard.ErrNotFound)
	inj.Plan(sequence(DropResponse, Pass))
	c.put(g, base+1, "once") // a retry is not a second write
	inj.Plan(nil)
	for _, op := range writes {
		c.wantErr(op.do(c.withToken(base+1), g, c.key), op.name+" again", guard.ErrAlreadyWritten)
		c.wantErr(op.do(c.withToken(base+1), other, c.key), op.name+" again, by another guard", guard.ErrAlreadyWritten)
	}

	c.get(other, base+1, "once")
	c.get(other, base+2, "once")
	c.put(other, base+2, "twice")
	c.wantErr(writes[0].do(c.withToken(base+2), c.open(Options{WriteOnce: true}), c.key),
		"Put again", guard.ErrAlreadyWritten)
	c.wantStored(base+2, "twice")
}

func deleted(c *fixture) {
	g := c.newGuard()
	oldHolder := c.newGuard()
	c.put(oldHolder, base+1, "a")
	c.put(g, base+2, "b")
	c.must(g.Delete(c.withToken(base+2), c.key), "Delete")
	c.wantErr(read.do(c.withToken(base+2), g, c.key), "Get of a deleted key", guard.ErrNotFound)
	c.wantStored(base+2, "")
	for _, op := range operations() {
		c.wantStale(op.do(c.withToken(base+1), c.newGuard(), c.key), op.name+" after the deletion", base+1, base+2)
		c.wantErr(op.do(c.withToken(base+1), oldHolder, c.key), op.name+" after the deletion", guard.ErrStale)
	}

	c.wantStored(base+2, "")
	err := g.Update(c.withToken(base+2), c.key, func(old []byte) ([]byte, error) {
		if old != nil {
			c.Errorf("Update of a deleted key: got %q, want nil", old)
		}
		return []byte("c"), nil
	})

	c.must(err, "Update of a deleted key")
	c.wantStored(base+2, "c")
	c.must(g.Delete(c.withToken(base+3), c.key), "Delete")
	c.put(c.newGuard(), base+4, "d")
	c.wantStored(base+4, "d")
}

func severalDocuments(c *fixture) {
	g := c.newGuard()
	oldHolder := c.newGuard()
	all := []string{c.key + "-1", c.key + "-2", c.key + "-3"}
	for _, k := range all[:2] {
		c.must(oldHolder.Put(c.withToken(base+1), k, []byte(k)), "Put")
	}

	c.must(g.Claim(c.withToken(base+2), all...), "Claim")
	c.must(g.Claim(c.withToken(base+2), all...), "Claim again")
	for _, k := range all {
		for _, op := range operations() {
			c.wantErr(op.do(c.withToken(base+1), oldHolder, k), op.name, guard.ErrStale)
		}
	}

	for _, k := range all[:2] {
		if got, err := g.Get(c.withToken(base+2), k); string(got) != k || err != nil {
			c.Errorf("Get %q: got %q (%v), want its own data", k, got, err)
		}
	}
	if highest, err := g.HighestToken(c.ctx, all...); highest != base+2 || err != nil {
		c.Errorf("HighestToken: got %v (%v), want %v", highest, err, base+2)
	}
	if !c.store.SharedFence {
		c.wantErr(g.Claim(c.withToken(base+2)), "Claim without keys", guard.ErrInvalid)
		_, err := g.HighestToken(c.ctx)
		c.wantErr(err, "HighestToken without keys", guard.ErrInvalid)
	}
}

func failingUpdate(c *fixture) {
	g := c.newGuard()
	c.put(g, base+1, "a")
	failure := errors.New("no")
	err := g.Update(c.withToken(base+1), c.key, func([]byte) ([]byte, error) { return []byte("b"), failure })
	c.wantErr(err, "Update", failure)
	c.wantNotErr(err, "Update", guard.ErrUnknown)
	c.wantStored(base+1, "a")
}

func keys(c *fixture) {
	g := c.newGuard()
	for _, bad := range []string{"", strings.Repeat("k", 513), "\xff"} {
		for _, op := range operations() {
			c.wantErr(op.do(c.withToken(base+1), g, bad), fmt.Sprintf("%s of key %.9q", op.name, bad), guard.ErrInvalid)
		}
	}

	odd := []string{c.key + " ü|'%41+&", c.key + "é", strings.ToUpper(c.key) + "x", strings.ToLower(c.key) + "x"}
	for _, k := range odd {
		c.must(g.Put(c.withToken(base+1), k, []byte(k)), "Put "+k)
	}

	// A guard may reject these, but must not store them under another name.
	for _, k := range []string{c.key + " /ü?#\\'\"%41+&", c.key + "/../x"} {
		if err := g.Put(c.withToken(base+1), k, []byte(k)); !errors.Is(err, guard.ErrInvalid) {
			c.must(err, "Put "+k)
			odd = append(odd, k)
		}
	}

	for _, k := range odd {
		if got, err := g.Get(c.withToken(base+1), k); string(got) != k || err != nil {
			c.Errorf("Get %q: got %q (%v), want its own data", k, got, err)
		}
		if _, got := c.store.Raw.Inspect(c, c.scope, k); string(got) != k {
			c.Errorf("the store has %q under %q, want that key's data", got, k)
		}
	}
}

func dataRoundTrip(c *fixture) {
	g := c.newGuard()
	long := bytes.Repeat([]byte{0, 1, 254, 255, '"', '\\', '\n', 0xc3}, 4096)
	for _, data := range [][]byte{{}, long, []byte(`{"n": 1}`)} {
		buf := slices.Clone(data)
		c.must(g.Put(c.withToken(base+1), c.key, buf), "Put")
		clear(buf) // the guard must not retain the slice
		got, err := g.Get(c.withToken(base+1), c.key)
		if !bytes.Equal(got, data) || err != nil {
			c.Fatalf("Get: got %d bytes %.20q (%v), want %d bytes %.20q", len(got), got, err, len(data), data)
		}
		clear(got)
		if again, err := g.Get(c.withToken(base+1), c.key); !bytes.Equal(again, data) || err != nil {
			c.Errorf("second Get: got %d bytes (%v), want the same data", len(again), err)
		}
	}
}

func storeDown(c *fixture) {
	g := c.open(Options{Down: true})
	for _, op := range operations() {
		err := op.do(c.withToken(base+1), g, c.key)
		c.wantErr(err, op.name, guard.ErrNotSent)
		c.wantNotErr(err, op.name, guard.ErrUnknown, guard.ErrStale, guard.ErrFenceLost)
	}

	ended, cancel := context.WithCancel(c.withToken(base + 1))
	cancel()
	for _, op := range operations() {
		err := op.do(ended, c.newGuard(), c.key)
		if err == nil {
			c.Errorf("%s with a canceled context: got no error", op.name)
		}
		c.wantNotErr(err, op.name+" with a canceled context", guard.ErrUnknown, guard.ErrStale)
	}
}
