package client

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// Get tells about a name, as of a moment after the call: who holds it or, if it
// is free, how its last lease ended.
//
// As long as nothing is known, Get, List, Pages and Queue ask on until ctx ends;
// the error then is what the last node that was asked, or looked for, said,
// joined with ctx's cause: see Acquire. At once they fail with
// leases.ErrInvalid, leases.ErrExhausted and leases.ErrClosed.
func (c *Client) Get(ctx context.Context, name string) (leases.State, error) {
	if err := leases.ValidateName(name); err != nil {
		return leases.State{}, err
	}
	return consult(ctx, c, fmt.Sprintf("get lease %q", name), func(ctx context.Context) (leases.State, error) {
		return c.directory.Get(ctx, name)
	})
}

// Queue tells who waits for a name, the next in turn first.
func (c *Client) Queue(ctx context.Context, name string) ([]leases.Waiter, error) {
	if err := leases.ValidateName(name); err != nil {
		return nil, err
	}
	return consult(ctx, c, fmt.Sprintf("queue for lease %q", name), func(ctx context.Context) ([]leases.Waiter, error) {
		return c.directory.Queue(ctx, name)
	})
}

// List tells which leases are held whose names begin with prefix, in the order
// of their names. An error comes last.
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

// Pages is List, with the moment that each page is of; see Watch.
func (c *Client) Pages(ctx context.Context, prefix string) iter.Seq2[leases.Page, error] {
	return func(yield func(leases.Page, error) bool) {
		for after := ""; ; {
			page, err := consult(ctx, c, fmt.Sprintf("list leases %q", prefix), func(ctx context.Context) (leases.Page, error) {
				return c.directory.List(ctx, prefix, after, leases.MaxPage)
			})
			if !yield(page, err) || err != nil || page.Next == "" {
				return
			}
			after = page.Next
		}
	}
}

// consult asks until something is known, or ctx ends.
func consult[T any](ctx context.Context, c *Client, what string, ask func(context.Context) (T, error)) (answer T, err error) {
	ctx, cancel := bound(ctx, c.waits)
	defer cancel()
	t := &tries{client: c, what: what, word: &leases.UnavailableError{Reason: "no node has answered yet"}}
	err = t.run(ctx, func(limit time.Duration) (over bool, err error) {
		limited, cancel := atMost(ctx, limit)
		defer cancel()
		answer, err = ask(limited)
		return err == nil || beyondHelp(err, leases.ErrExhausted), err
	})
	return answer, err
}

// beyondHelp reports whether another try would fail in the same way.
func beyondHelp(err error, also ...error) bool {
	return matches(err, leases.ErrInvalid, leases.ErrClosed, leases.ErrMissed, checkpoints.ErrStale, peers.ErrUnconfirmed) || matches(err, also...)
}

// ended is the error of what was tried until ctx ended; word is the last one
// that was told, or nil.
func ended(ctx context.Context, what string, word error) error {
	cause := context.Cause(ctx)
	switch {
	case errors.Is(cause, leases.ErrClosed):
		return cause
	case word == nil:
		return fmt.Errorf("%s: %w", what, cause)
	default:
		return fmt.Errorf("%s: %w: %w", what, word, cause)
	}
}
