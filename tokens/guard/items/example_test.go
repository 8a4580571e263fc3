package items_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// mapStore stands for a store with a compare-and-swap. It has no versions, so it compares write IDs.
type mapStore struct {
	mu    sync.Mutex // guards items
	items map[string]items.Item
}

func (m *mapStore) Load(_ context.Context, key string) (items.Item, error) {
	m.mu.Lock()
	defer m.mu.Unlock()

	item := m.items[key]
	item.Data = bytes.Clone(item.Data)
	return item, nil
}

func (m *mapStore) Swap(_ context.Context, s items.Swap) (version string, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()

	if m.items[s.Key].WriteID != s.Prev.WriteID {
		return "", &items.ConflictError{}
	}

	s.Next.Data = bytes.Clone(s.Next.Data)
	m.items[s.Key] = s.Next
	return "", nil
}

// Load and Swap are enough for a guard with a token in each item.
func Example() {
	g := items.New(items.Config{Scope: "billing", Store: &mapStore{items: map[string]items.Item{}}})

	former := guard.With(context.Background(), guard.Fence{Scope: "billing", Token: 7})
	current := guard.With(context.Background(), guard.Fence{Scope: "billing", Token: 8})

	fmt.Println(g.Put(current, "cursor", []byte("new")))
	fmt.Println(errors.Is(g.Put(former, "cursor", []byte("old")), guard.ErrStale))
	// Output:
	// <nil>
	// true
}
