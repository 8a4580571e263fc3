package guardtest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

// raceCases covers concurrent writers.
func raceCases() []testCase {
	racing := []Mutant{NoCondition, ReadThenWrite}
	return append([]testCase{
		{name: "64 writers of a new document", run: func(c *fixture) { writers(c, false) }, detects: racing},
		{name: "64 writers of an existing document", run: func(c *fixture) { writers(c, true) }, detects: racing},
		{name: "64 updates", run: updates, detects: []Mutant{NoWriteID, NoCondition}},
	}, retryVariants(testCase{name: "64 updates, a quarter of the responses lost", detects: []Mutant{NoWriteID}},
		lossyUpdates)...)
}

const numWriters = 64

// ackTracker tracks the highest token of an acknowledged write.
type ackTracker struct {
	mu    sync.Mutex // guards the fields below
	acked tokens.Token
}

func (a *ackTracker) highest() tokens.Token {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.acked
}

func (a *ackTracker) record(t tokens.Token) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.acked = max(a.acked, t)
}

// writers runs 64 holders concurrently. Each writes twice.
func writers(c *fixture, existing bool) {
	if existing {
		c.put(c.newGuard(), base, "before")
	}

	seed := rand.Uint64()
	c.Logf("seed %d", seed)
	inj := c.newInjector()
	count := cmp.Or(c.store.MinInFlight, 16)
	inj.Plan(func(n int) Fault {
		if n < count {
			return Hold
		}
		return Pass
	})

	watch := c.watch()
	var all sync.WaitGroup
	r := new(ackTracker)
	for _, i := range rand.New(rand.NewPCG(seed, 0)).Perm(numWriters) {
		g := c.open(Options{Injector: inj})
		all.Go(func() { c.writeTwice(g, base+1+tokens.Token(i), r) })
	}

	c.releaseTogether(inj, count)
	all.Wait()
	watch()
	c.wantStored(base+numWriters, fmt.Sprintf("%v again", base+numWriters))
	if inj.MaxInFlight() < count {
		c.Errorf("at most %d requests were in flight, want %d", inj.MaxInFlight(), count)
	}

	c.checkHistory()
}

// releaseTogether waits for count held requests and releases them at once.
func (c *fixture) releaseTogether(inj *Injector, count int) {
	ctx, cancel := context.WithTimeout(c.ctx, time.Minute)
	defer cancel()
	if err := inj.Await(ctx, count); err != nil {
		c.Errorf("wait for %d concurrent requests: %v", count, err)
	}
	inj.Release()
}

// writeTwice checks that a write fails if a higher token was acknowledged before it started.
func (c *fixture) writeTwice(g guard.Documents, t tokens.Token, r *ackTracker) {
	for _, format := range []string{"%v", "%v again"} {
		highest := r.highest()
		err := g.Put(c.withToken(t), c.key, fmt.Appendf(nil, format, t))
		switch {
		case err == nil && highest > t:
			c.Errorf("a write with token %v succeeded although %v was acknowledged before it started", t, highest)
		case err == nil:
			r.record(t)
		case !errors.Is(err, guard.ErrStale):
			c.Errorf("Put with %v: %v", t, err)
		case t == base+numWriters:
			c.Errorf("Put with the highest token: %v", err)
		}
	}
}

// watch polls the stored token until end is called, and checks that it never decreases.
func (c *fixture) watch() (end func()) {
	var ended atomic.Bool
	done := c.start(func() error {
		var last tokens.Token
		for !ended.Load() && c.ctx.Err() == nil {
			now, _ := c.store.Raw.Inspect(c.TB, c.scope, c.key)
			if now < last {
				return fmt.Errorf("the stored token decreased from %v to %v", last, now)
			}
			last = now
			time.Sleep(time.Millisecond)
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

// checkHistory checks that tokens never decrease in the store's write order, if that is known.
func (c *fixture) checkHistory() {
	h, ok := c.store.Raw.(History)
	if !ok {
		return
	}

	var last tokens.Token
	all := h.History(c.TB, c.scope, c.key)
	for i, t := range all {
		if t < last {
			c.Errorf("write %d of %d: the store accepted token %v after %v", i+1, len(all), t, last)
		}
		last = t
	}
	if c.mutant == NoMutant && last != base+numWriters {
		c.Errorf("the history of %d writes ends with token %v, want %v", len(all), last, base+numWriters)
	}
}

// updates checks that processes that share a token lose no updates.
func updates(c *fixture) {
	saved, unknown := c.incrementAll(nil, false)
	if saved != numWriters || unknown != 0 || c.data() != fmt.Sprint(numWriters) {
		c.Errorf("%d saved, %d unknown, the store has %q; want all %d saved", saved, unknown, c.data(), numWriters)
	}
}

func lossyUpdates(c *fixture, retries bool) {
	inj := c.newInjector()
	inj.Plan(func(n int) Fault {
		if n%4 == 3 {
			return DropResponse
		}
		return Pass
	})
	saved, unknown := c.incrementAll(inj, retries)
	c.Logf("saved %d ≤ counter %s ≤ saved + %d unknown", saved, c.data(), unknown)
	if n := number([]byte(c.data())); n < saved || n > saved+unknown || saved == 0 {
		c.Errorf("%d saved, %d unknown, the counter is at %d", saved, unknown, n)
	}
}

// incrementAll runs 64 increments with one token on 8 guards. It returns how many succeeded and how
// many have an unknown outcome.
func (c *fixture) incrementAll(inj *Injector, retries bool) (saved, unknown int) {
	var mu sync.Mutex // guards saved and unknown
	var all sync.WaitGroup
	var guards [8]guard.Documents
	for i := range guards {
		guards[i] = c.open(Options{Injector: inj, Retries: retries})
	}

	sem := make(chan struct{}, cmp.Or(c.store.UpdateConcurrency, numWriters))
	for i := range numWriters {
		g := guards[i/2%len(guards)] // updates overlap both within and across guards
		sem <- struct{}{}
		all.Go(func() {
			defer func() { <-sem }()
			err := increment(c.withToken(base+1), g, c.key)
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

	all.Wait()
	return saved, unknown
}
