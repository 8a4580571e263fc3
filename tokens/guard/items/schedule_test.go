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
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// shape is one way in which the engine is used.
type shape struct {
	name                 string
	fenced, blind, raise bool
	told                 bool // refusals tell what is there
	hides                bool // the client library's repeats are hidden, which must be found
}

var shapes = []shape{
	{name: "fenced", fenced: true, told: true},
	{name: "fenced, untold", fenced: true},
	{name: "fenced, raise, blind", fenced: true, raise: true, blind: true},
	{name: "per document"},
	{name: "per document, raise, told", raise: true, told: true},
	{name: "per document, blind, told", blind: true, told: true},
	{name: "per document, raise, blind", raise: true, blind: true},
}

// TestSchedules has holders of several tokens, with several processes each, work on the
// same documents over a network that loses, repeats and delays requests, and judges what
// lands in the store by what the callers know. Fates and delays come of the seed; how
// calls of one moment interleave, and the engine's jitter, do not.
func TestSchedules(t *testing.T) {
	for _, s := range shapes {
		t.Run(s.name, func(t *testing.T) {
			for seed := range uint64(150) {
				if faults := schedule(t, s, seed); len(faults) > 0 {
					t.Fatalf("seed %d: %s", seed, strings.Join(faults, "\n"))
				}
			}
		})
	}
}

// TestHiddenRepeatsAreFound shows that stores have to tell of repeats.
func TestHiddenRepeatsAreFound(t *testing.T) {
	for seed := range uint64(150) {
		if faults := schedule(t, shape{name: "hides", told: true, hides: true}, seed); len(faults) > 0 {
			t.Logf("seed %d: %s", seed, faults[0])
			return
		}
	}
	t.Error("150 schedules of a store that hides its repeats, and nothing was found")
}

// world is the store, and what is known of the calls.
type world struct {
	shape
	late sync.WaitGroup // copies under way that nobody waits for

	mu       sync.Mutex // guards what follows
	rng      *rand.Rand
	now      int // counts events
	items    map[string]items.Item
	history  map[string][]version
	fence    tokens.Token
	promised map[string]tokens.Token // by key: below it nothing may land any more
	saved    map[*call]int           // which updates, puts and deletes have landed, and how often
	done     []*call                 // calls that were answered without error
	faults   []string
}

// version is a state of an item's data, from event at on.
type version struct {
	at   int
	data string
}

// call is one call of a guard's.
type call struct {
	op, key      string
	token        tokens.Token
	began, ended int    // events; ended is 0 before
	input        string // what an update's function was given last
	err          error
	got          string
}

type callKey struct{}

// schedule plays one schedule, and returns what was wrong.
func schedule(t *testing.T, s shape, seed uint64) (faults []string) {
	bubble.Test(t, func(t *testing.T) {
		w := &world{
			shape: s, rng: rand.New(rand.NewPCG(seed, 7)), items: map[string]items.Item{}, history: map[string][]version{},
			promised: map[string]tokens.Token{}, saved: map[*call]int{},
		}
		var all sync.WaitGroup
		var calls [8][]*call // of each line of work
		for process := range 4 {
			g := w.open()
			delay := w.span(time.Second)
			for i := range 2 {
				at := 2*process + i
				all.Go(func() {
					time.Sleep(delay * time.Duration(process))
					calls[at] = w.work(t.Context(), g, tokens.Token(10+at/3)) // the second process has two
				})
			}
		}
		all.Wait()
		w.late.Wait()
		w.judge(slices.Concat(calls[:]...))
		faults = w.faults
	})
	return faults
}

// open returns a guard of another process.
func (w *world) open() *items.Documents {
	c := items.Config{Scope: "s", Store: (*network)(w), Optimistic: w.blind, Field: "t"}
	if w.raise {
		c.Store = raiser{(*network)(w)}
	}
	if w.fenced {
		c.Fence = fence{w}
	}
	return items.New(c)
}

// work makes calls, one after the other.
func (w *world) work(ctx context.Context, g *items.Documents, t tokens.Token) (line []*call) {
	ctx = guard.With(ctx, guard.Fence{Scope: "s", Token: t})
	for range 5 {
		c := &call{op: w.pick("put", "put", "update", "update", "delete", "get", "claim"), key: w.pick("a", "b"), token: t}
		line = append(line, c)
		w.play(ctx, g, c)
		time.Sleep(w.span(50 * time.Millisecond))
	}
	return line
}

// play makes a call, which may end early.
func (w *world) play(ctx context.Context, g *items.Documents, c *call) {
	ctx, cancel := context.WithTimeout(context.WithValue(ctx, callKey{}, c), 20*time.Millisecond+w.span(time.Second))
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
	w.answered(c)
}

// answered notes what a caller may rely on from now on.
func (w *world) answered(c *call) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.now++
	c.ended = w.now
	if c.err == nil || errors.Is(c.err, guard.ErrNotFound) {
		w.promised[c.key] = max(w.promised[c.key], c.token)
		if w.fenced {
			w.promised["a"] = max(w.promised["a"], c.token)
			w.promised["b"] = max(w.promised["b"], c.token)
		}
	}
	if c.err == nil {
		w.done = append(w.done, c)
	}
}

func (w *world) fault(format string, args ...any) {
	w.faults = append(w.faults, fmt.Sprintf(format, args...))
}

func (w *world) span(most time.Duration) time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	return time.Duration(w.rng.Int64N(int64(most)))
}

func (w *world) pick(of ...string) string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return of[w.rng.IntN(len(of))]
}

// judge compares what the calls were told with what has landed.
func (w *world) judge(calls []*call) {
	for _, c := range calls {
		writes := c.op == "put" || c.op == "update" || c.op == "delete"
		n := w.saved[c]
		what := fmt.Sprintf("%s of %q under %v, events %d to %d: %v", c.op, c.key, c.token, c.began, c.ended, c.err)
		switch {
		case writes && c.err == nil && n == 0:
			w.fault("%s: it has not landed", what)
		case c.op == "update" && n > 1:
			w.fault("%s: it has landed %d times", what, n)
		case writes && c.err != nil && !errors.Is(c.err, guard.ErrUnknown) && n > 0:
			w.fault("%s: it has landed, and the error does not say so", what)
		case c.op == "get" && c.err == nil && !w.was(c):
			w.fault("%s: got %q, which was not there then", what, c.got)
		}
		for _, never := range []error{guard.ErrFenceLost, guard.ErrScope, guard.ErrCorruptToken, guard.ErrAlreadyWritten, guard.ErrInvalid} {
			if errors.Is(c.err, never) {
				w.fault("%s: nobody has touched the fence", what)
			}
		}
	}
}

// was reports whether what a get has read was there while it ran.
func (w *world) was(c *call) bool {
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
