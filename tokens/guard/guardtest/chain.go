package guardtest

import (
	"sync"
	"testing"

	"github.com/coordd/coordd/tokens"
)

// VersionChain reconstructs the write order for a store that has versions (ETags) but no history.
// Each conditional write links the version it replaced to its own. The zero value is ready to use
// and safe for concurrent use.
type VersionChain struct {
	mu   sync.Mutex // guards the fields below
	keys map[string]*links
}

// links holds the writes of one key.
type links struct {
	next          map[string]link // by replaced version; "" for the write that created the key
	count         int
	unconditional bool // a write had no condition
}

type link struct {
	version string
	token   tokens.Token
}

// Record adds an acknowledged write with token t. replaced is empty if the write created the key.
func (c *VersionChain) Record(key, replaced, version string, t tokens.Token) {
	c.mu.Lock()
	defer c.mu.Unlock()
	l := c.linksFor(key)
	l.next[replaced] = link{version, t}
	l.count++
}

// RecordUnconditional adds a write without a condition, which makes the key's order unknown.
func (c *VersionChain) RecordUnconditional(key string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.linksFor(key).unconditional = true
}

// linksFor returns the writes of key. The caller holds mu.
func (c *VersionChain) linksFor(key string) *links {
	if c.keys == nil {
		c.keys = map[string]*links{}
	}
	if c.keys[key] == nil {
		c.keys[key] = &links{next: map[string]link{}}
	}
	return c.keys[key]
}

// Tokens returns the tokens of a key's writes in order, or nil if the order is unknown. It fails t
// if a write is missing or two writes replaced the same version.
func (c *VersionChain) Tokens(t testing.TB, key string) (all []tokens.Token) {
	t.Helper()
	c.mu.Lock()
	defer c.mu.Unlock()
	l := c.linksFor(key)
	if l.unconditional {
		return nil
	}

	for at, ok := l.next[""]; ok && len(all) < l.count; at, ok = l.next[at.version] {
		all = append(all, at.token)
	}
	if len(all) != l.count {
		t.Errorf("%d writes of %q succeeded, but only %d form a chain", l.count, key, len(all))
	}
	return all
}
