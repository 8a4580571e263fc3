package guardtest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

// raceCases are about many at the same time.
func raceCases() []testCase {
	racing := []Mutant{NoCondition, ReadThenWrite}
	return append([]testCase{
		{name: "64 writers of nothing", run: func(c *trial) { writers(c, false) }, finds: racing},
		{name: "64 writers of a document", run: func(c *trial) { writers(c, true) }, finds: racing},
		{name: "64 updates", run: updates, finds: []Mutant{NoWriteID, NoCondition}},
	}, bothRepeats(testCase{name: "64 updates, a quarter of the answers lost", finds: []Mutant{NoWriteID}}, lossyUpdates)...)
}

const crowd = 64

// record is what writers notice about one another.
type record struct {
	mu       sync.Mutex // guards what follows
	answered tokens.Token
}

// newest is the greatest token of a write that has been answered.
func (r *record) newest() tokens.Token {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.answered
}

func (r *record) note(t tokens.Token) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.answered = max(r.answered, t)
}

// writers have 64 holders write at the same time, each twice.
func writers(c *trial, existing bool) {
	if existing {
		c.put(c.plain(), base, "before")
	}
	seed := rand.Uint64()
	c.Logf("seed %d", seed)
	w, many := c.wire(), cmp.Or(c.store.MinInFlight, 16)
	w.Plan(func(n int) Fault {
		if n < many {
			return Hold
		}
		return Pass
	})
	watch := c.watch()
	var all sync.WaitGroup
	r := new(record)
	for _, i := range rand.New(rand.NewPCG(seed, 0)).Perm(crowd) {
		g := c.open(Options{Injector: w})
		all.Go(func() { c.writeTwice(g, base+1+tokens.Token(i), r) })
	}
	c.gate(w, many)
	all.Wait()
	watch()
	c.holds(base+crowd, fmt.Sprintf("%v again", base+crowd))
	if w.MaxInFlight() < many {
		c.Errorf("%d requests were on their way at once, want %d", w.MaxInFlight(), many)
	}
	c.checkHistory()
}

// gate lets many requests go at once when they are there.
func (c *trial) gate(w *Injector, many int) {
	ctx, cancel := context.WithTimeout(c.ctx, 10*time.Second)
	defer cancel()
	if err := w.Await(ctx, many); err != nil {
		c.Errorf("wait for %d requests at once: %v", many, err)
	}
	w.Release()
}

// writeTwice writes under one token, and checks that nobody who had been answered before
// it began has a greater one.
func (c *trial) writeTwice(g guard.Documents, t tokens.Token, r *record) {
	for _, format := range []string{"%v", "%v again"} {
		newest := r.newest()
		err := g.Put(c.as(t), c.key, fmt.Appendf(nil, format, t))
		switch {
		case err == nil && newest > t:
			c.Errorf("a write under %v was saved, which began after one under %v had been answered", t, newest)
		case err == nil:
			r.note(t)
		case !errors.Is(err, guard.ErrStale):
			c.Errorf("Put under %v: %v", t, err)
		case t == base+crowd:
			c.Errorf("Put under the highest token: %v", err)
		}
	}
}

// watch reads the token again and again beside what follows, and checks that it never
// falls, until the function that it returns is called.
func (c *trial) watch() (end func()) {
	var ended atomic.Bool
	done := c.start(func() error {
		var last tokens.Token
		for !ended.Load() && c.ctx.Err() == nil {
			now, _ := c.store.Raw.Inspect(c.TB, c.scope, c.key)
			if now < last {
				return fmt.Errorf("a reader saw the token fall from %v to %v", last, now)
			}
			last = now
			runtime.Gosched()
		}
		return nil
	})
	return func() {
		ended.Store(true)
		if err := <-done; err != nil {
			c.Error(err)
		}
	}
}

// checkHistory checks the store's own order of writes, where it keeps one, or another knows it.
func (c *trial) checkHistory() {
	h, ok := c.store.Raw.(History)
	if !ok {
		return
	}
	var last tokens.Token
	all := h.History(c.TB, c.scope, c.key)
	for i, t := range all {
		if t < last {
			c.Errorf("write %d of %d: the store took token %v after %v", i+1, len(all), t, last)
		}
		last = t
	}
	if c.mutant == NoMutant && last != base+crowd {
		c.Errorf("the history of %d writes ends with token %v, want all of them, to %v", len(all), last, base+crowd)
	}
}

// updates by several processes of one holder lose nothing.
func updates(c *trial) {
	saved, unknown := c.incrementAll(nil, false)
	if saved != crowd || unknown != 0 || c.data() != fmt.Sprint(crowd) {
		c.Errorf("%d saved, %d unknown, the store has %q; want all %d saved", saved, unknown, c.data(), crowd)
	}
}

func lossyUpdates(c *trial, repeats bool) {
	w := c.wire()
	w.Plan(func(n int) Fault {
		if n%4 == 3 {
			return DropResponse
		}
		return Pass
	})
	saved, unknown := c.incrementAll(w, repeats)
	c.Logf("saved %d ≤ counter %s ≤ saved + %d unknown", saved, c.data(), unknown)
	if n := number([]byte(c.data())); n < saved || n > saved+unknown || saved == 0 {
		c.Errorf("%d saved, %d unknown, the counter is at %d", saved, unknown, n)
	}
}

// incrementAll makes 64 increments under one token, by 8 guards, and returns how many were
// saved, and of how many that is not known.
func (c *trial) incrementAll(w *Injector, repeats bool) (saved, unknown int) {
	var mu sync.Mutex // guards saved and unknown
	var all sync.WaitGroup
	for range 8 {
		g := c.open(Options{Injector: w, Retries: repeats})
		for range crowd / 8 {
			all.Go(func() {
				err := increment(c.as(base+1), g, c.key)
				mu.Lock()
				defer mu.Unlock()
				switch {
				case err == nil:
					saved++
				case errors.Is(err, guard.ErrUnknown):
					unknown++
				case !errors.Is(err, guard.ErrBusy):
					c.Errorf("Update: %v", err)
				}
			})
		}
	}
	all.Wait()
	return saved, unknown
}
