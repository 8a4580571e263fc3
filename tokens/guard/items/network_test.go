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
	errCut  = errors.New("cut")
	errBusy = fmt.Errorf("%w: throttled", guard.ErrBusy)
	errDial = fmt.Errorf("%w: dial", guard.ErrNotSent)
)

// network is the world as a store of the engine's, over connections that fail.
type network world

func (n *network) world() *world { return (*world)(n) }

// Load implements items.Store.
func (n *network) Load(ctx context.Context, key string) (items.Item, error) {
	w := n.world()
	time.Sleep(w.span(5 * time.Millisecond))
	w.mu.Lock()
	now := clone(w.items[key])
	w.mu.Unlock()
	time.Sleep(w.span(5 * time.Millisecond))
	return now, ctx.Err()
}

// Swap implements items.Store.
func (n *network) Swap(ctx context.Context, s items.Swap) (string, error) {
	s.Next.Data = bytes.Clone(s.Next.Data)
	return n.world().request(ctx, func(ctx context.Context) (string, error) { return n.world().land(ctx, s) })
}

// raiser is a network to a store that changes stamps.
type raiser struct{ *network }

// Raise implements items.Raiser.
func (r raiser) Raise(ctx context.Context, key string, prev items.Item, next items.Meta) (string, error) {
	w := r.world()
	return w.request(ctx, func(ctx context.Context) (string, error) {
		w.mu.Lock()
		now := clone(w.items[key])
		w.mu.Unlock()
		return w.land(ctx, items.Swap{Key: key, Prev: prev, Next: items.Item{Meta: next, Exists: true, Deleted: now.Deleted, Data: now.Data}})
	})
}

// fence is the scope's.
type fence struct{ w *world }

// Raise implements items.Fence.
func (f fence) Raise(ctx context.Context, t tokens.Token) (now tokens.Token, err error) {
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
	time.Sleep(f.w.span(5 * time.Millisecond))
	f.w.mu.Lock()
	now := f.w.fence
	f.w.mu.Unlock()
	time.Sleep(f.w.span(5 * time.Millisecond))
	return now, ctx.Err()
}

// request carries one out, or not, or later, or twice, as a client library does.
func (w *world) request(ctx context.Context, carry func(context.Context) (string, error)) (string, error) {
	repeated := false
	for {
		fate := w.pick("pass", "pass", "pass", "pass", "pass", "lose", "unanswered", "late", "busy", "dial", "repeat", "repeat late")
		time.Sleep(w.span(10 * time.Millisecond))
		if ctx.Err() != nil && fate == "pass" {
			fate = "unanswered"
		}
		var version string
		var err error
		switch fate {
		case "pass":
			version, err = carry(ctx)
		case "unanswered":
			_, _ = carry(ctx)
			err = errCut
		case "repeat":
			_, _ = carry(ctx)
			repeated = true
			continue
		case "late", "repeat late":
			w.later(ctx, carry)
			if fate == "repeat late" {
				repeated = true
				continue
			}
			err = errCut
		case "lose":
			err = errCut
		case "busy":
			err = errBusy
		case "dial":
			err = errDial
		}
		time.Sleep(w.span(10 * time.Millisecond))
		if err != nil && repeated && !w.hides {
			err = fmt.Errorf("%w (%w)", err, items.ErrRetried)
		}
		return version, err
	}
}

// later carries a request out when its caller may be gone.
func (w *world) later(ctx context.Context, carry func(context.Context) (string, error)) {
	delay := w.span(time.Second)
	w.late.Go(func() {
		time.Sleep(delay)
		_, _ = carry(ctx)
	})
}

// land is a swap as it comes to the store. It judges what callers have been promised.
func (w *world) land(ctx context.Context, s items.Swap) (string, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.fenced && w.fence != s.Next.Token {
		return "", items.ErrFenceMismatch
	}
	now := w.items[s.Key]
	fits := now.Exists == s.Prev.Exists && now.Version == s.Prev.Version
	if !fits {
		if !w.told {
			return "", &items.ConflictError{}
		}
		found := clone(now)
		return "", &items.ConflictError{Current: &found}
	}
	w.now++
	w.check(ctx.Value(callKey{}).(*call), now, s)
	s.Next.Version = fmt.Sprint(w.now)
	w.items[s.Key] = s.Next
	w.history[s.Key] = append(w.history[s.Key], version{w.now, string(s.Next.Data)})
	return s.Next.Version, nil
}

// check judges a swap that lands; the caller holds mu.
func (w *world) check(c *call, now items.Item, s items.Swap) {
	if s.Next.Token < now.Token {
		w.fault("event %d: token %v replaces %v", w.now, s.Next.Token, now.Token)
	}
	if string(now.Data) == string(s.Next.Data) && now.Deleted == s.Next.Deleted && len(s.Next.WriteID) > 6 && s.Next.WriteID[:6] == "claim-" {
		return // a claim, which changes no data
	}
	if promised := w.promised[s.Key]; s.Next.Token < promised {
		w.fault("event %d: a write under %v lands, after a call under %v was answered", w.now, s.Next.Token, promised)
	}
	if c.op == "get" || c.op == "claim" {
		if now.Exists || len(s.Next.Data) > 0 {
			w.fault("event %d: a %s has changed data", w.now, c.op)
		}
		return
	}
	if c.op == "update" && c.input != string(now.Data) {
		w.fault("event %d: an update was made of %q and replaces %q", w.now, c.input, now.Data)
	}
	w.saved[c]++
	if c.ended == 0 {
		return
	}
	for _, later := range w.done {
		if later.key == c.key && later.token == c.token && later.began > c.ended && w.saved[later] > 0 {
			w.fault("event %d: a late copy of the %s of events %d to %d undoes the %s of events %d to %d",
				w.now, c.op, c.began, c.ended, later.op, later.began, later.ended)
		}
	}
}

func clone(i items.Item) items.Item {
	i.Data = bytes.Clone(i.Data)
	return i
}
