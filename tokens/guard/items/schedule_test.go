package items_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// variant is a combination of store features.
type variant struct {
	name                      string
	fenced, optimistic, raise bool
	returnsCurrent            bool // conflicts include the current item
	hidesRetries              bool // the store omits ErrRetried, which is a bug
}

var variants = []variant{
	{name: "fenced", fenced: true, returnsCurrent: true},
	{name: "fenced, bare conflicts", fenced: true},
	{name: "fenced, raise, optimistic", fenced: true, raise: true, optimistic: true},
	{name: "per document"},
	{name: "per document, raise, conflicts return the item", raise: true, returnsCurrent: true},
	{name: "per document, optimistic, conflicts return the item", optimistic: true, returnsCurrent: true},
	{name: "per document, raise, optimistic", raise: true, optimistic: true},
}

// Several holders with several processes each share documents over a network that drops, duplicates
// and delays requests. The results of their calls must agree with the applied writes. The seed
// determines faults and delays, but not goroutine scheduling or backoff jitter.
func TestGuaranteesHoldUnderRandomFaults(t *testing.T) {
	for _, s := range variants {
		t.Run(s.name, func(t *testing.T) {
			for seed := range tier.Seeds(t, 50, 150) {
				if violations := schedule(t, s, seed); len(violations) > 0 {
					t.Fatalf("seed %d: %s", seed, strings.Join(violations, "\n"))
				}
			}
		})
	}
}

// This shows why a Store must report ErrRetried.
func TestHiddenRetriesCauseViolations(t *testing.T) {
	for seed := range uint64(150) {
		if violations := schedule(t, variant{name: "hides", returnsCurrent: true, hidesRetries: true},
			seed); len(violations) > 0 {
			t.Logf("seed %d: %s", seed, violations[0])
			return
		}
	}
	t.Error("no violation in 150 schedules with hidden retries")
}

// model is a simulated store that also records all calls.
type model struct {
	variant
	late sync.WaitGroup // delayed requests

	mu         sync.Mutex // guards the fields below
	rng        *rand.Rand
	now        int // counts events
	items      map[string]items.Item
	history    map[string][]version
	fence      tokens.Token
	minToken   map[string]tokens.Token // by key: the lowest token that may still be applied
	saved      map[*call]int           // how often each write was applied
	done       []*call                 // successful calls
	violations []string
}

// version is an item's data starting at an event.
type version struct {
	at   int
	data string
}

// call records one call to a guard.
type call struct {
	op, key      string
	token        tokens.Token
	began, ended int    // event numbers; ended is 0 while running
	input        string // the last argument of the update function
	err          error
	got          string
}

type callKey struct{}

// schedule runs one random schedule and returns the violations.
func schedule(t *testing.T, s variant, seed uint64) (violations []string) {
	bubble.Test(t, func(t *testing.T) {
		w := &model{
			variant: s, rng: rand.New(rand.NewPCG(seed, 7)), items: map[string]items.Item{},
			history:  map[string][]version{},
			minToken: map[string]tokens.Token{}, saved: map[*call]int{},
		}
		var all sync.WaitGroup
		var calls [8][]*call // by worker
		for process := range 4 {
			g := w.open()
			delay := w.randDuration(time.Second)
			for i := range 2 {
				at := 2*process + i
				all.Go(func() {
					time.Sleep(delay * time.Duration(process))
					calls[at] = w.work(t.Context(), g, tokens.Token(10+at/3)) // the second process uses two tokens
				})
			}
		}
		all.Wait()
		w.late.Wait()
		w.verify(slices.Concat(calls[:]...))
		violations = w.violations
	})
	return violations
}

// open returns a guard that acts as a separate process.
func (w *model) open() *items.Documents {
	c := items.Config{Scope: "s", Store: (*network)(w), Optimistic: w.optimistic, Field: "t"}
	if w.raise {
		c.Store = raiser{(*network)(w)}
	}
	if w.fenced {
		c.Fence = fence{w}
	}
	return items.New(c)
}

// work makes random calls sequentially.
func (w *model) work(ctx context.Context, g *items.Documents, t tokens.Token) (calls []*call) {
	ctx = guard.With(ctx, guard.Fence{Scope: "s", Token: t})
	for range 5 {
		c := &call{
			op: w.pick("put", "put", "update", "update", "delete", "get", "claim"), key: w.pick("a", "b"), token: t,
		}
		calls = append(calls, c)
		w.execute(ctx, g, c)
		time.Sleep(w.randDuration(50 * time.Millisecond))
	}
	return calls
}

// execute makes a call with a random timeout.
func (w *model) execute(ctx context.Context, g *items.Documents, c *call) {
	ctx, cancel := context.WithTimeout(context.WithValue(ctx, callKey{}, c),
		20*time.Millisecond+w.randDuration(time.Second))
	defer cancel()
	w.mu.Lock()
	w.now++
	c.began = w.now
	w.mu.Unlock()
	switch c.op {
	case "put":
		c.err = g.Put(ctx, c.key, fmt.Appendf(nil, "put %d", c.began))
	case "update":
		c.err = g.Update(ctx, c.key, func(old []byte) ([]byte, error) {
			w.mu.Lock()
			defer w.mu.Unlock()
			c.input = string(old)
			return append(old, '+'), nil
		})
	case "delete":
		c.err = g.Delete(ctx, c.key)
	case "get":
		var got []byte
		got, c.err = g.Get(ctx, c.key)
		c.got = string(got)
	case "claim":
		c.err = g.Claim(ctx, c.key)
	}
	w.complete(c)
}

// complete records the guarantees that a finished call gives its caller.
func (w *model) complete(c *call) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.now++
	c.ended = w.now
	if c.err == nil || errors.Is(c.err, guard.ErrNotFound) {
		w.minToken[c.key] = max(w.minToken[c.key], c.token)
		if w.fenced {
			w.minToken["a"] = max(w.minToken["a"], c.token)
			w.minToken["b"] = max(w.minToken["b"], c.token)
		}
	}
	if c.err == nil {
		w.done = append(w.done, c)
	}
}

func (w *model) violation(format string, args ...any) {
	w.violations = append(w.violations, fmt.Sprintf(format, args...))
}

func (w *model) randDuration(limit time.Duration) time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	return time.Duration(w.rng.Int64N(int64(limit)))
}

func (w *model) pick(choices ...string) string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return choices[w.rng.IntN(len(choices))]
}

// verify compares the results of calls with the applied writes.
func (w *model) verify(calls []*call) {
	for _, c := range calls {
		writes := c.op == "put" || c.op == "update" || c.op == "delete"
		n := w.saved[c]
		target := fmt.Sprintf("%s of %q with %v, events %d to %d: %v", c.op, c.key, c.token, c.began, c.ended, c.err)
		switch {
		case writes && c.err == nil && n == 0:
			w.violation("%s: not applied", target)
		case c.op == "update" && n > 1:
			w.violation("%s: applied %d times", target, n)
		case writes && c.err != nil && !errors.Is(c.err, guard.ErrUnknown) && n > 0:
			w.violation("%s: applied, but the error is not ErrUnknown", target)
		case c.op == "get" && c.err == nil && !w.validRead(c):
			w.violation("%s: got %q, which was not stored during the call", target, c.got)
		}
		for _, never := range []error{
			guard.ErrFenceLost, guard.ErrScope, guard.ErrCorruptToken, guard.ErrAlreadyWritten, guard.ErrInvalid,
		} {
			if errors.Is(c.err, never) {
				w.violation("%s: unexpected error for an intact fence", target)
			}
		}
	}
}

// validRead reports whether the value that c read was stored at some time during the call.
func (w *model) validRead(c *call) bool {
	h := w.history[c.key]
	for i, v := range h {
		until := c.ended
		if i+1 < len(h) {
			until = h[i+1].at
		}
		if v.data == c.got && v.at <= c.ended && until >= c.began {
			return true
		}
	}
	return false
}
