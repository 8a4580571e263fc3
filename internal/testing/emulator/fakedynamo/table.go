// Package fakedynamo is an in-memory DynamoDB server for tests with real processes. It implements
// only what arbiter/dynamodb uses and rejects everything else. To test against DynamoDB's actual
// behavior, use package dynamolocal.
package fakedynamo

import (
	"maps"
	"slices"
	"sync"
)

// Key is the name of the table's hash key, a string attribute.
const Key = "LockKey"

// Value maps an attribute's type, "S" or "N", to its value.
type Value map[string]string

// Item maps attribute names to values.
type Item map[string]Value

// Table is an http.Handler that serves a single table. It is safe for concurrent use.
type Table struct {
	name string

	mu    sync.Mutex // guards items
	items map[string]Item
}

// New returns an empty table.
func New(name string) *Table { return &Table{name: name, items: map[string]Item{}} }

// Get returns the item with the given key, or nil.
func (t *Table) Get(key string) Item {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.items[key].clone()
}

// Put writes an item unconditionally, as another program might.
func (t *Table) Put(item Item) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.items[item.key()] = item.clone()
}

// Keys returns the sorted keys of all items.
func (t *Table) Keys() []string {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Sorted(maps.Keys(t.items))
}

// putIf writes item if the existing item satisfies the condition. It returns the existing item.
func (t *Table) putIf(item Item, cond func(old Item) bool) (old Item, done bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	old = t.items[item.key()].clone()
	if !cond(old) {
		return old, false
	}
	t.items[item.key()] = item.clone()
	return old, true
}

func (i Item) key() string { return i[Key]["S"] }

// A shallow copy is enough because values are never modified in place.
func (i Item) clone() Item { return maps.Clone(i) }
