package client

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// This file implements leases.Reader for the fake cluster.

func (c *cluster) Get(ctx context.Context, name string) (leases.State, error) {
	return serveRead(c, ctx, call{op: "get", name: name}, func() leases.State {
		s := leases.State{Name: name}
		if g := c.held[name]; g != nil {
			s = g.state()
		}
		s.Waiters = len(c.queues[name])
		return s
	})
}

func (c *cluster) List(ctx context.Context, prefix, after string, limit int) (leases.Page, error) {
	return serveRead(c, ctx, call{op: "list", name: prefix, size: limit}, func() leases.Page {
		page := leases.Page{At: c.position()}
		for _, name := range slices.Sorted(maps.Keys(c.held)) {
			switch {
			case name <= after || !strings.HasPrefix(name, prefix):
			case len(page.Leases) == min(limit, c.pageSize):
				page.Next = page.Leases[len(page.Leases)-1].Name
				return page
			default:
				page.Leases = append(page.Leases, c.held[name].state())
			}
		}
		return page
	})
}

func (c *cluster) Queue(ctx context.Context, name string) ([]leases.Waiter, error) {
	return serveRead(c, ctx, call{op: "queue", name: name}, func() (all []leases.Waiter) {
		for i, w := range c.queues[name] {
			all = append(all, leases.Waiter{Position: i + 1, ID: w.Attempt, Owner: w.Owner})
		}
		return all
	})
}

func (c *cluster) Check(ctx context.Context, name string, token tokens.Token) (leases.CheckResult, error) {
	return serveRead(c, ctx, call{op: "check", name: name}, func() leases.CheckResult {
		r := leases.CheckResult{Name: name, Token: token, TokenState: leases.TokenEnded}
		if g := c.held[name]; g != nil {
			if r.Newest, r.TokenState = g.token, leases.TokenSuperseded; g.token == token {
				r.TokenState = leases.TokenHeld
			}
		}
		return r
	})
}

// serveRead is like fakeSession.do for calls that need no session. handle runs with mu held.
func serveRead[T any](c *cluster, ctx context.Context, k call, handle func() T) (result T, err error) {
	f := c.recordCall(k)
	if f.err != nil {
		return result, f.err
	}
	results := make(chan T, 1)
	if !f.dropRequest && !f.dropResponse {
		c.network.Go(func() {
			time.Sleep(f.requestDelay)
			c.mu.Lock()
			a := handle()
			c.mu.Unlock()
			time.Sleep(f.responseDelay)
			results <- a
		})
	}
	select {
	case result = <-results:
		return result, nil
	case <-ctx.Done():
		return result, fmt.Errorf("%w: %w", leases.ErrUnknownOutcome, context.Cause(ctx))
	}
}

// Watch implements leases.Reader. fault.closed ends it after the first non-empty batch, and
// fault.responseDelay delays each batch.
func (c *cluster) Watch(ctx context.Context, prefix string, from leases.Position, on func(leases.Batch) error) error {
	f := c.recordCall(call{op: "watch", name: prefix, from: from})
	if f.err != nil {
		return f.err
	}
	if f.dropRequest {
		<-ctx.Done()
		return context.Cause(ctx)
	}
	c.mu.Lock()
	broke, begin := c.broke, from
	if from == (leases.Position{}) {
		begin = c.position()
	}
	c.mu.Unlock()
	for batch := (leases.Batch{At: begin}); ; {
		time.Sleep(f.responseDelay)
		if err := on(batch); err != nil {
			return err
		}
		if f.closed && len(batch.Changes) > 0 {
			return leases.ErrUnavailable
		}
		for at := batch.At; ; {
			var more <-chan struct{}
			var err error
			if batch, more, err = c.since(prefix, at); err != nil {
				return err
			} else if len(batch.Changes) > 0 {
				break
			}
			at = batch.At
			select {
			case <-more:
			case <-broke:
				return leases.ErrUnavailable
			case <-ctx.Done():
				return context.Cause(ctx)
			}
		}
	}
}

// since returns up to 3 changes after from.
func (c *cluster) since(prefix string, from leases.Position) (b leases.Batch, more <-chan struct{}, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if from.Revision < c.floor || from.Epoch != 1 {
		return b, nil, &leases.MissedError{
			From: from, Oldest: leases.Position{Epoch: 1, Revision: c.floor}, Newest: c.position(),
		}
	}
	b.At = c.position()
	for _, change := range c.changes {
		if change.Revision > from.Revision && strings.HasPrefix(change.Name, prefix) {
			if b.Changes = append(b.Changes, change); len(b.Changes) == 3 {
				b.At.Revision = change.Revision
				break
			}
		}
	}
	return b, c.more, nil
}

// position is called with mu held.
func (c *cluster) position() leases.Position { return leases.Position{Epoch: 1, Revision: c.revision} }

// record appends a change to the history. The caller must hold mu.
func (c *cluster) record(g *grant, change leases.Change) {
	c.revision++
	change.Revision, change.Name = c.revision, g.Name
	change.Owner, change.TTL, change.Attributes, change.AcquiredAt = g.Owner, g.TTL, g.Attributes, g.at
	c.changes = append(c.changes, change)
	close(c.more)
	c.more = make(chan struct{})
}

// compact discards the history, including the next change, so that every watcher misses one.
func (c *cluster) compact() {
	c.mu.Lock()
	c.changes, c.floor = nil, c.revision+1
	c.mu.Unlock()
	c.breakAll(leases.ErrUnavailable)
}

// state is called with mu held.
func (g *grant) state() leases.State {
	return leases.State{
		Name: g.Name, Held: true, Token: g.token, Owner: g.Owner, Attributes: g.Attributes, TTL: g.TTL,
		AcquiredAt: g.at, MaxRemaining: time.Until(g.deadline), Broken: g.broken,
	}
}
