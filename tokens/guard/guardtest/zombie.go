package guardtest

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/tokens/guard"
)

// zombieCases are about a former holder that writes after the newer one has come.
func zombieCases() []testCase {
	return []testCase{
		{name: "claim before read", run: claimBeforeRead, finds: []Mutant{NoClaim, NoCondition}},
		{name: "claim before read of nothing", run: claimBeforeReadOfNothing, finds: []Mutant{NoClaim, NoCondition}},
		{name: "claim covers all documents", run: claimCovers, fenced: true, finds: []Mutant{NoClaim, NoCondition}},
		{name: "write held on its way", run: func(c *trial) { held(c, false) }, finds: []Mutant{NoCondition, ReadThenWrite, UnlockedFence, NoClaim}},
		{name: "first write held on its way", run: func(c *trial) { held(c, true) }, finds: []Mutant{NoCondition, ReadThenWrite, UnlockedFence, NoClaim}},
	}
}

// claimBeforeRead has zombies write between the newer one's first Get and its Put.
func claimBeforeRead(c *trial) {
	for _, op := range writes {
		c.key += "x"
		knows := c.plain()
		c.put(knows, base+1, "a")
		newer := c.plain()
		c.get(newer, base+2, "a")
		c.is(op.do(c.as(base+1), knows, c.key), op.name+" by a zombie", guard.ErrStale)
		c.is(op.do(c.as(base+1), c.plain(), c.key), op.name+" by a fresh zombie", guard.ErrStale)
		c.holds(base+1, "a")
		c.put(newer, base+2, "b")
		c.holds(base+2, "b")
		c.scope += "x" // where one fence stands for all, the next one begins below again
	}
}

func claimBeforeReadOfNothing(c *trial) {
	newer := c.plain()
	c.is(read.do(c.as(base+2), newer, c.key), "Get of nothing", guard.ErrNotFound)
	for _, op := range writes {
		c.is(op.do(c.as(base+1), c.plain(), c.key), op.name+" by a zombie", guard.ErrStale)
	}
	c.holds(0, "")
	c.is(read.do(c.as(base+2), newer, c.key), "Get of nothing", guard.ErrNotFound)
}

// claimCovers also what the newer holder has not touched.
func claimCovers(c *trial) {
	zombie := c.plain()
	c.put(zombie, base+1, "a")
	c.ok(c.plain().Claim(c.as(base+2)), "Claim")
	for _, op := range operations() {
		c.is(op.do(c.as(base+1), zombie, c.key), op.name, guard.ErrStale)
		c.is(op.do(c.as(base+1), zombie, c.key+"-other"), op.name+" of another document", guard.ErrStale)
	}
	c.holds(base+1, "a")
}

// held holds each request of an older holder's Put in turn, while a newer one claims and
// reads. Either the write comes before that claim, or it is refused; if the claim has to wait
// for the write, it may.
func held(c *trial, first bool) {
	for at := range 8 {
		c.key, c.scope = fmt.Sprint(c.key, at), fmt.Sprint(c.scope, at)
		c.put(c.plain(), base+1, "a")
		older, w := c.wired(false)
		if !first {
			c.get(older, base+1, "a")
			c.put(older, base+1, "a")
		}
		w.Plan(func(n int) Fault {
			if n == at {
				return Hold
			}
			return Pass
		})
		wrote := c.start(func() error { return older.Put(c.as(base+1), c.key, []byte("zombie")) })
		if !c.arrived(w, at+1, wrote) {
			if at == 0 {
				c.Error("Put has sent no request over the wire")
			}
			return
		}
		c.meet(w, wrote)
	}
}

// meet has a newer holder read while the older one's request is held, and lets that go then.
func (c *trial) meet(w *Injector, wrote <-chan error) {
	newer := c.plain()
	var got []byte
	readIt := c.start(func() (err error) {
		got, err = newer.Get(c.as(base+2), c.key)
		return err
	})
	select {
	case err := <-readIt:
		w.Release()
		c.ok(err, "Get of the newer")
	case <-time.After(grace):
		w.Release()
		c.ok(<-readIt, "Get of the newer")
	}
	err := <-wrote
	switch {
	case err == nil && string(got) != "zombie":
		c.Errorf("the older one's write was saved, and the newer one, whose claim had been answered, had read %q", got)
	case err != nil && !errors.Is(err, guard.ErrStale) && !errors.Is(err, guard.ErrBusy):
		c.Errorf("Put of the older: got %v, want success before the claim, or ErrStale", err)
	}
	if data := c.data(); data != string(got) {
		c.Errorf("the store has %q after the newer one has read %q (Put of the older: %v)", data, got, err)
	}
	c.put(newer, base+2, "newer")
	c.holds(base+2, "newer")
}

// start calls f in a goroutine that the trial waits for, and returns its answer.
func (c *trial) start(f func() error) <-chan error {
	answer := make(chan error, 1)
	c.group.Go(func() { answer <- f() })
	return answer
}

// arrived waits until n requests have arrived at a wire, or until all is answered without.
// Then it returns false.
func (c *trial) arrived(w *Injector, n int, answer <-chan error) bool {
	ctx, cancel := context.WithCancel(c.ctx)
	defer cancel()
	come := c.start(func() error { return w.Await(ctx, n) })
	select {
	case err := <-come:
		c.ok(err, "wait for a request")
		return true
	case err := <-answer:
		c.ok(err, "the call")
		return false
	}
}
