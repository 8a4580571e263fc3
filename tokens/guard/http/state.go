package httpguard

import (
	"context"
	"sync"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

// State returns the guard for a scope, or nil to fail the request with 503. The guard's
// HighestToken must observe the completed claims of all replicas. Reuse guards between requests,
// because they cache their claims.
type State func(scope string) guard.Guard

// InMemory returns a State that keeps one token per scope in this process. It can accept stale
// requests after a restart or on another replica.
func InMemory() State {
	m := &memory{highest: map[string]tokens.Token{}}
	return func(scope string) guard.Guard { return &memoryGuard{m, scope} }
}

type memory struct {
	mu      sync.Mutex // guards the fields below
	highest map[string]tokens.Token
}

// memoryGuard implements guard.Guard for one scope.
type memoryGuard struct {
	memory *memory
	scope  string
}

func (g *memoryGuard) Scope() string { return g.scope }

func (g *memoryGuard) Claim(ctx context.Context, _ ...string) error {
	f, err := guard.From(ctx, g.scope)
	if err != nil {
		return err
	}
	g.memory.mu.Lock()
	defer g.memory.mu.Unlock()
	if seen := g.memory.highest[g.scope]; seen > f.Token {
		return &guard.StaleError{Scope: g.scope, Offered: f.Token, Seen: seen}
	}
	g.memory.highest[g.scope] = f.Token
	return nil
}

func (g *memoryGuard) HighestToken(context.Context, ...string) (tokens.Token, error) {
	g.memory.mu.Lock()
	defer g.memory.mu.Unlock()
	return g.memory.highest[g.scope], nil
}
