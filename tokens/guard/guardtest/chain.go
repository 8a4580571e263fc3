package guardtest

import (
	"sync"
	"testing"

	"github.com/coordd/coordd/tokens"
)

// VersionChain finds out the order in which a store has taken writes, for one that tells none but gives
// each write of a key a version: a write under a condition names the version that it replaces,
// and is answered with its own. The zero Chain is empty. It is safe for concurrent use.
type VersionChain struct {
	mu   sync.Mutex // guards what follows
	keys map[string]*links
}

// links are a key's writes.
type links struct {
	next  map[string]link // by the version that was replaced; empty: nothing was there
	all   int
	blind bool // a write has named nothing
}

type link struct {
	version string
	token   tokens.Token
}

// Record takes down a write that the store has answered to have taken: its token, the version that
// it names as replaced (empty: it wants nothing to be there), and its own.
func (c *VersionChain) Record(key, replaced, version string, t tokens.Token) {
	c.mu.Lock()
	defer c.mu.Unlock()
	of := c.of(key)
	of.next[replaced] = link{version, t}
	of.all++
}

// RecordUnconditional takes down one without a condition: the order of the key's writes is not known then.
func (c *VersionChain) RecordUnconditional(key string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.of(key).blind = true
}

// of are a key's writes. The caller holds mu.
func (c *VersionChain) of(key string) *links {
	if c.keys == nil {
		c.keys = map[string]*links{}
	}
	if c.keys[key] == nil {
		c.keys[key] = &links{next: map[string]link{}}
	}
	return c.keys[key]
}

// Tokens returns the tokens of a key's writes in their order, as History wants them; nil: it is
// not known. It is an error of t's where one write is missing, or two replaced the same version.
func (c *VersionChain) Tokens(t testing.TB, key string) (all []tokens.Token) {
	t.Helper()
	c.mu.Lock()
	defer c.mu.Unlock()
	of := c.of(key)
	if of.blind {
		return nil
	}
	for at, ok := of.next[""]; ok && len(all) < of.all; at, ok = of.next[at.version] {
		all = append(all, at.token)
	}
	if len(all) != of.all {
		t.Errorf("of %d writes of %q that were taken %d follow one another", of.all, key, len(all))
	}
	return all
}
