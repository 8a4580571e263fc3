package auth

import "sync"

const maxCached = 16384

// cache is a map that empties itself when it has maxCached entries. The zero value is ready for
// concurrent use.
type cache[K comparable, V any] struct {
	mu      sync.Mutex // guards entries
	entries map[K]V
}

func (c *cache[K, V]) get(key K) (value V, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	value, ok = c.entries[key]
	return value, ok
}

func (c *cache[K, V]) put(key K, value V) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.entries == nil || len(c.entries) == maxCached {
		c.entries = map[K]V{}
	}
	c.entries[key] = value
}
