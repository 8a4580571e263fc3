package httpguard

import (
	"context"
	"sync"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

// State returns the guard whose fence decides about the requests of a scope; its own scope is
// the same. Its HighestToken has to see every claim that was answered before, to whichever
// replica. A guard remembers what it has claimed, so it is best made once for each scope. nil
// means that there is none (503).
type State func(scope string) guard.Guard

// InMemory is a State in the memory of this process: a restart forgets it, and another
// replica knows nothing of it, so that a stale request may be admitted then. It keeps one
// number for each scope.
func InMemory() State {
	m := &memory{newest: map[string]tokens.Token{}}
	return func(scope string) guard.Guard { return &cell{m, scope} }
}

type memory struct {
	mu     sync.Mutex // guards what follows
	newest map[string]tokens.Token
}

// cell is the fence of one scope in a memory.
type cell struct {
	memory *memory
	scope  string
}

func (c *cell) Scope() string { return c.scope }

func (c *cell) Claim(ctx context.Context, _ ...string) error {
	f, err := guard.From(ctx, c.scope)
	if err != nil {
		return err
	}
	c.memory.mu.Lock()
	defer c.memory.mu.Unlock()
	if seen := c.memory.newest[c.scope]; seen > f.Token {
		return &guard.StaleError{Scope: c.scope, Offered: f.Token, Seen: seen}
	}
	c.memory.newest[c.scope] = f.Token
	return nil
}

func (c *cell) HighestToken(context.Context, ...string) (tokens.Token, error) {
	c.memory.mu.Lock()
	defer c.memory.mu.Unlock()
	return c.memory.newest[c.scope], nil
}
