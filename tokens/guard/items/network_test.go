package items_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

var (
	errDisconnected = errors.New("disconnected")
	errBusy         = fmt.Errorf("%w: throttled", guard.ErrBusy)
	errDial         = fmt.Errorf("%w: dial", guard.ErrNotSent)
)

// network exposes the model as an items.Store over an unreliable connection.
type network model

func (n *network) model() *model { return (*model)(n) }

// Load implements items.Store.
func (n *network) Load(ctx context.Context, key string) (items.Item, error) {
	w := n.model()
	time.Sleep(w.randDuration(5 * time.Millisecond))
	w.mu.Lock()
	current := clone(w.items[key])
	w.mu.Unlock()
	time.Sleep(w.randDuration(5 * time.Millisecond))
	return current, ctx.Err()
}

// Swap implements items.Store.
func (n *network) Swap(ctx context.Context, s items.Swap) (string, error) {
	s.Next.Data = bytes.Clone(s.Next.Data)
	return n.model().request(ctx, func(ctx context.Context) (string, error) { return n.model().apply(ctx, s) })
}

// raiser adds items.Raiser to a network.
type raiser struct{ *network }

// Raise implements items.Raiser.
func (r raiser) Raise(ctx context.Context, key string, prev items.Item, next items.Meta) (string, error) {
	w := r.model()
	return w.request(ctx, func(ctx context.Context) (string, error) {
		w.mu.Lock()
		current := clone(w.items[key])
		w.mu.Unlock()
		return w.apply(ctx, items.Swap{
			Key: key, Prev: prev, Next: items.Item{
				Meta: next, Exists: true, Deleted: current.Deleted, Data: current.Data,
			},
		})
	})
}

type fence struct{ w *model }

// Raise implements items.Fence.
func (f fence) Raise(ctx context.Context, t tokens.Token) (current tokens.Token, err error) {
	found := make(chan tokens.Token, 10)
	_, err = f.w.request(ctx, func(context.Context) (string, error) {
		f.w.mu.Lock()
		defer f.w.mu.Unlock()
		f.w.fence = max(f.w.fence, t)
		found <- f.w.fence
		return "", nil
	})
	if err != nil {
		return 0, err
	}
	return <-found, nil
}

// Read implements items.Fence.
func (f fence) Read(ctx context.Context) (tokens.Token, error) {
	time.Sleep(f.w.randDuration(5 * time.Millisecond))
	f.w.mu.Lock()
	current := f.w.fence
	f.w.mu.Unlock()
	time.Sleep(f.w.randDuration(5 * time.Millisecond))
	return current, ctx.Err()
}

// request randomly delivers, drops, delays or retries a request.
func (w *model) request(ctx context.Context, deliver func(context.Context) (string, error)) (string, error) {
	wasRetried := false
	for {
		fault := w.pick("pass",
			"pass", "pass", "pass", "pass", "lose", "no response", "late", "busy", "dial", "retry", "retry late")
		time.Sleep(w.randDuration(10 * time.Millisecond))
		if ctx.Err() != nil && fault == "pass" {
			fault = "no response"
		}
		var version string
		var err error
		switch fault {
		case "pass":
			version, err = deliver(ctx)
		case "no response":
			_, _ = deliver(ctx)
			err = errDisconnected
		case "retry":
			_, _ = deliver(ctx)
			wasRetried = true
			continue
		case "late", "retry late":
			w.later(ctx, deliver)
			if fault == "retry late" {
				wasRetried = true
				continue
			}
			err = errDisconnected
		case "lose":
			err = errDisconnected
		case "busy":
			err = errBusy
		case "dial":
			err = errDial
		}
		time.Sleep(w.randDuration(10 * time.Millisecond))
		if err != nil && wasRetried && !w.hidesRetries {
			err = fmt.Errorf("%w (%w)", err, items.ErrRetried)
		}
		return version, err
	}
}

// later delivers a request after a delay, possibly after its caller has returned.
func (w *model) later(ctx context.Context, deliver func(context.Context) (string, error)) {
	delay := w.randDuration(time.Second)
	w.late.Go(func() {
		time.Sleep(delay)
		_, _ = deliver(ctx)
	})
}

// apply executes a swap that reached the store.
func (w *model) apply(ctx context.Context, s items.Swap) (string, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.fenced && w.fence != s.Next.Token {
		return "", items.ErrFenceMismatch
	}
	current := w.items[s.Key]
	matches := current.Exists == s.Prev.Exists && current.Version == s.Prev.Version
	if !matches {
		if !w.returnsCurrent {
			return "", &items.ConflictError{}
		}
		found := clone(current)
		return "", &items.ConflictError{Current: &found}
	}
	w.now++
	w.check(ctx.Value(callKey{}).(*call), current, s)
	s.Next.Version = fmt.Sprint(w.now)
	w.items[s.Key] = s.Next
	w.history[s.Key] = append(w.history[s.Key], version{w.now, string(s.Next.Data)})
	return s.Next.Version, nil
}

// check verifies the guard's guarantees for a swap that is being applied. The caller holds mu.
func (w *model) check(c *call, current items.Item, s items.Swap) {
	if s.Next.Token < current.Token {
		w.violation("event %d: token %v replaces %v", w.now, s.Next.Token, current.Token)
	}
	if string(current.Data) == string(s.Next.Data) && current.Deleted == s.Next.Deleted && len(s.Next.WriteID) > 6 &&
		s.Next.WriteID[:6] == "claim-" {
		return // a claim, which changes no data
	}
	if minToken := w.minToken[s.Key]; s.Next.Token < minToken {
		w.violation("event %d: write with token %v applied after a call with %v returned",
			w.now, s.Next.Token, minToken)
	}
	if c.op == "get" || c.op == "claim" {
		if current.Exists || len(s.Next.Data) > 0 {
			w.violation("event %d: %s changed data", w.now, c.op)
		}
		return
	}
	if c.op == "update" && c.input != string(current.Data) {
		w.violation("event %d: update computed from %q replaces %q", w.now, c.input, current.Data)
	}
	w.saved[c]++
	if c.ended == 0 {
		return
	}
	for _, later := range w.done {
		if later.key == c.key && later.token == c.token && later.began > c.ended && w.saved[later] > 0 {
			w.violation("event %d: delayed copy of the %s of events %d to %d undoes the %s of events %d to %d",
				w.now, c.op, c.began, c.ended, later.op, later.began, later.ended)
		}
	}
}

func clone(i items.Item) items.Item {
	i.Data = bytes.Clone(i.Data)
	return i
}
