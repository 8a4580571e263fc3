package client

import (
	"context"
	"fmt"
	"iter"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// Get returns the holder of a lease or, if it is free, how it last ended. It is linearizable.
//
// Get, List, Pages and Queue retry transient failures until ctx ends, and then return the last
// failure together with ctx's cause. They fail immediately with [leases.ErrInvalid], ErrExhausted or
// ErrClosed.
func (c *Client) Get(ctx context.Context, name string) (leases.State, error) {
	if err := leases.ValidateName(name); err != nil {
		return leases.State{}, err
	}
	return withRetry(ctx, c, fmt.Sprintf("get lease %q", name), func(ctx context.Context) (leases.State, error) {
		return c.backend.Get(ctx, name)
	})
}

// Queue returns the clients waiting for a lease, in queue order.
func (c *Client) Queue(ctx context.Context, name string) ([]leases.Waiter, error) {
	if err := leases.ValidateName(name); err != nil {
		return nil, err
	}

	op := fmt.Sprintf("queue for lease %q", name)
	return withRetry(ctx, c, op, func(ctx context.Context) ([]leases.Waiter, error) {
		return c.backend.Queue(ctx, name)
	})
}

// List iterates over the held leases whose names start with prefix, sorted by name. An error ends
// the iteration.
func (c *Client) List(ctx context.Context, prefix string) iter.Seq2[leases.State, error] {
	return func(yield func(leases.State, error) bool) {
		for page, err := range c.Pages(ctx, prefix) {
			if err != nil {
				yield(leases.State{}, err)
				return
			}
			for _, s := range page.Leases {
				if !yield(s, nil) {
					return
				}
			}
		}
	}
}

// Pages is like List, but yields whole pages. Each has a position that Watch can start from.
func (c *Client) Pages(ctx context.Context, prefix string) iter.Seq2[leases.Page, error] {
	return func(yield func(leases.Page, error) bool) {
		op := fmt.Sprintf("list leases %q", prefix)
		after := ""

		for {
			page, err := withSlowRetry(ctx, c, op, func(ctx context.Context) (leases.Page, error) {
				return c.backend.List(ctx, prefix, after, leases.MaxPage)
			})
			if err != nil {
				yield(page, err)
				return
			}

			wantMore := yield(page, nil)
			if !wantMore || page.Next == "" {
				return
			}
			after = page.Next
		}
	}
}

// Check returns the state of a fencing token. It is linearizable and retries like Get.
//
// The result is advisory, because the token can be superseded right afterwards. To protect data,
// have the store check the token atomically with each write (see package tokens/guard).
func (c *Client) Check(ctx context.Context, name string, token tokens.Token) (leases.CheckResult, error) {
	ref := leases.Ref{Name: name, Token: token}
	if err := ref.Validate(); err != nil {
		return leases.CheckResult{}, err
	}

	op := fmt.Sprintf("check token %v of lease %q", token, name)
	return withRetry(ctx, c, op, func(ctx context.Context) (leases.CheckResult, error) {
		return c.backend.Check(ctx, name, token)
	})
}
