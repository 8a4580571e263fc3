package replicated

import (
	"slices"
	"sync"
)

// Limits of a cache.
const (
	maxCachedKeys  = 4096
	maxCachedBytes = 32 << 20
)

// cache holds the last known state of recently used keys. Each key has a record in every store: the
// Paxos state of its copy of the register. A conditional write needs the record that it replaces, so
// the cache saves the read before each write. If it is out of date, that write fails and returns the
// real record. An entry may therefore be dropped at any time.
//
// It is safe for concurrent use.
type cache struct {
	replicas int // number of records in an entry

	mu    sync.Mutex // guards the fields below and the entries
	keys  map[string]*cacheEntry
	bytes int // sum over the entries
}

// cacheEntry is what this node knows about one key.
type cacheEntry struct {
	records []record  // by replica; zero if not known
	owned   *proposal // this node's last confirmed write, whose ballot it may use again (P3), or nil
	reached bool      // the last round of requests got enough responses to decide

	// A ballot numbers an attempt to write, and a node that sees another's unfinished attempt waits
	// for it once; see proposer.yield. noWaitFor is this node's last ballot, or the last that it
	// waited for.
	noWaitFor ballot

	// bytes is the size of the largest value that the records have had. It counts once, because
	// records with the same value share its data.
	bytes int
}

// recordsIn returns the records that belong to the stores of a set.
func (e *cacheEntry) recordsIn(set marker) []record {
	return slices.DeleteFunc(slices.Clone(e.records), func(r record) bool { return !set.has(r.Store) })
}

// with calls f under the lock with a key's entry, which it creates if necessary.
func (c *cache) with(key string, f func(*cacheEntry)) {
	c.mu.Lock()
	defer c.mu.Unlock()

	entry := c.keys[key]
	if entry == nil {
		entry = &cacheEntry{records: make([]record, c.replicas)}
		c.keys[key] = entry
	}

	f(entry)
	c.evictLocked(entry)
}

// evictLocked drops random entries other than keep until the cache is within its limits.
func (c *cache) evictLocked(keep *cacheEntry) {
	for key, entry := range c.keys {
		if len(c.keys) <= maxCachedKeys && c.bytes <= maxCachedBytes {
			return
		}

		if entry != keep {
			c.bytes -= entry.bytes
			delete(c.keys, key)
		}
	}
}

// put stores the record of the replica with the given index, unless that or a later one is known.
// Responses can arrive out of order.
func (c *cache) put(key string, index int, r record) {
	c.with(key, func(e *cacheEntry) {
		old := e.records[index]
		sameWrite := old.nonce == r.nonce
		notNewer := old.version > r.version || sameWrite
		if old.Store == r.Store && notNewer { // versions from different stores are not comparable
			return
		}

		// The stores usually hold the same value, so keep one copy of its data.
		for _, other := range e.records {
			if other.Accepted.compare(r.Accepted) == 0 && other.Accepted.Nonce == r.Accepted.Nonce {
				r.Accepted.Data = other.Accepted.Data
			}
		}
		e.records[index] = r

		size := max(e.bytes, len(r.Accepted.Data))
		c.bytes += size - e.bytes
		e.bytes = size
	})
}
