package replicated

import (
	"slices"
	"sync"
)

// Limits of a cache. Records of one proposal share their data.
const (
	maxCachedKeys  = 4096
	maxCachedBytes = 32 << 20
)

// cache holds the last known state of recently used keys. It only saves round trips, so an entry may be
// dropped at any time. It is safe for concurrent use.
type cache struct {
	replicas int

	mu    sync.Mutex // guards the fields below and the entries
	keys  map[string]*entry
	bytes int
}

type entry struct {
	records []record  // by replica
	owned   *proposal // this node's last write, whose ballot it may use again (P3)
	reached bool      // the last round found a majority
	passed  ballot    // this node's last ballot, or the last that it waited for
	bytes   int
}

// in returns the records that belong to the stores of a set.
func (e *entry) in(set marker) []record {
	return slices.DeleteFunc(slices.Clone(e.records), func(r record) bool { return !set.has(r.Store) })
}

// with calls f with a key's entry, under the lock.
func (c *cache) with(key string, f func(*entry)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	e := c.keys[key]
	if e == nil {
		e = &entry{records: make([]record, c.replicas)}
		c.keys[key] = e
	}

	f(e)
	for victim, v := range c.keys { // in random order
		if len(c.keys) <= maxCachedKeys && c.bytes <= maxCachedBytes {
			break
		} else if v != e {
			c.bytes -= v.bytes
			delete(c.keys, victim)
		}
	}
}

// put records a state of replica i's record, unless a later one is known.
func (c *cache) put(key string, i int, r record) {
	c.with(key, func(e *entry) {
		if old := e.records[i]; old.Store == r.Store && (old.version > r.version || old.nonce == r.nonce) {
			return
		}
		for _, o := range e.records {
			if o.Accepted.compare(r.Accepted) == 0 && o.Accepted.Nonce == r.Accepted.Nonce {
				r.Accepted.Data = o.Accepted.Data
			}
		}
		size := max(e.bytes, len(r.Accepted.Data))
		e.records[i], e.bytes, c.bytes = r, size, c.bytes+size-e.bytes
	})
}
