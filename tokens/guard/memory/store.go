package memory

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"sync"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// Store holds documents and fences in memory. It is safe for concurrent use by several guards.
type Store struct {
	mu        sync.Mutex // guards the fields below
	documents map[string]document
	fences    map[string]tokens.Token
}

// NewStore returns an empty store.
func NewStore() *Store {
	return &Store{documents: map[string]document{}, fences: map[string]tokens.Token{}}
}

// document is a stored value. As in a real store, the token can be missing or of any type.
type document struct {
	token   any
	scope   string
	writeID string
	version string
	deleted bool
	data    []byte
}

// view adapts a Store to items.Store and items.Fence for one scope.
type view struct {
	store  *Store
	scope  string
	field  string
	fenced bool
}

// Load implements items.Store.
func (v *view) Load(ctx context.Context, key string) (items.Item, error) {
	if err := contextErr(ctx); err != nil {
		return items.Item{}, err
	}
	v.store.mu.Lock()
	defer v.store.mu.Unlock()
	return v.item(key)
}

// item reads a document; the caller holds the store's mu.
func (v *view) item(key string) (items.Item, error) {
	d, exists := v.store.documents[key]
	if !exists {
		return items.Item{}, nil
	}
	token, ok := d.token.(tokens.Token)
	if d.token != nil && (!ok || token == 0 || token > tokens.Max) {
		return items.Item{}, &guard.CorruptTokenError{Key: key, Field: v.field, Value: fmt.Sprintf("%.40v", d.token)}
	}
	return items.Item{
		Meta:   items.Meta{Scope: d.scope, Token: token, WriteID: d.writeID},
		Exists: true, Version: d.version, Deleted: d.deleted, Data: bytes.Clone(d.data),
	}, nil
}

// Swap implements items.Store.
func (v *view) Swap(ctx context.Context, s items.Swap) (version string, err error) {
	if err := contextErr(ctx); err != nil {
		return "", err
	}

	v.store.mu.Lock()
	defer v.store.mu.Unlock()
	if v.fenced && v.store.fences[v.scope] != s.Next.Token {
		return "", items.ErrFenceMismatch
	}

	current, err := v.item(s.Key)
	if err != nil {
		return "", err
	}
	if current.Exists != s.Prev.Exists || current.Version != s.Prev.Version {
		return "", &items.ConflictError{Current: &current}
	}

	version = rand.Text()
	v.store.documents[s.Key] = document{
		token: s.Next.Token, scope: s.Next.Scope, writeID: s.Next.WriteID,
		version: version, deleted: s.Next.Deleted, data: bytes.Clone(s.Next.Data),
	}
	return version, nil
}

// Raise implements items.Fence.
func (v *view) Raise(ctx context.Context, t tokens.Token) (tokens.Token, error) {
	if err := contextErr(ctx); err != nil {
		return 0, err
	}
	v.store.mu.Lock()
	defer v.store.mu.Unlock()
	current := max(v.store.fences[v.scope], t)
	v.store.fences[v.scope] = current
	return current, nil
}

// Read implements items.Fence.
func (v *view) Read(ctx context.Context) (tokens.Token, error) {
	if err := contextErr(ctx); err != nil {
		return 0, err
	}
	v.store.mu.Lock()
	defer v.store.mu.Unlock()
	return v.store.fences[v.scope], nil
}

func contextErr(ctx context.Context) error {
	if ctx.Err() == nil {
		return nil
	}
	return fmt.Errorf("%w: %w", guard.ErrNotSent, context.Cause(ctx))
}
