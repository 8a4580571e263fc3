package guardtest

import (
	"context"
	"fmt"
	"slices"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

// unknownCases are about requests without an answer.
func unknownCases() []testCase {
	return slices.Concat(
		bothRepeats(testCase{name: "lost request"}, func(c *trial, repeats bool) { lost(c, repeats, DropRequest) }),
		bothRepeats(testCase{name: "lost answer"}, func(c *trial, repeats bool) { lost(c, repeats, DropResponse) }),
		bothRepeats(testCase{name: "late write, then one of the same token", finds: []Mutant{NoWriteID, NoCondition, ReadThenWrite}}, lateThenSame),
		bothRepeats(testCase{name: "late write, then a newer claim", finds: []Mutant{NoCondition, ReadThenWrite, NoClaim}}, lateThenNewer),
		bothRepeats(testCase{name: "late claim"}, lateClaim),
		bothRepeats(testCase{name: "unknown update, then another", finds: []Mutant{NoWriteID}}, unknownUpdate),
		bothRepeats(testCase{name: "unknown write, then a newer claim"}, func(c *trial, repeats bool) { unknownThenNewer(c, repeats, Delay) }),
		bothRepeats(testCase{name: "saved without an answer, then a newer write"}, func(c *trial, repeats bool) { unknownThenNewer(c, repeats, DropResponse) }),
		[]testCase{{name: "context ends on the way", run: endsOnTheWay}},
	)
}

// only gives the first requests these fates, and the last of them to all that follow.
func only(fates ...Fault) func(int) Fault {
	return func(n int) Fault { return fates[min(n, len(fates)-1)] }
}

// lost has the first request of each call get no answer.
func lost(c *trial, repeats bool, fate Fault) {
	g, w := c.wired(repeats)
	for _, t := range []tokens.Token{base + 1, base + 2} { // a document that is absent, and one that is there
		for i, do := range []func() error{
			func() error { return g.Claim(c.as(t), c.key+"-claimed") },
			func() error { return g.Put(c.as(t), c.key, []byte("1")) },
			func() error { return g.Put(c.as(t), c.key, []byte("5")) },
			func() error { return increment(c.as(t), g, c.key) },
			func() error { return increment(c.as(t), c.open(Options{Injector: w, Retries: repeats}), c.key) },
		} {
			w.Plan(only(fate, Pass))
			c.ok(do(), fmt.Sprintf("call %d under %v", i, t))
		}
		c.holds(t, "7")
	}
	w.Plan(only(fate, Pass))
	c.ok(g.Delete(c.as(base+2), c.key), "Delete")
	c.holds(base+2, "")
}

// unanswered makes a call whose first request has a fate and whose others are all lost,
// until its context ends. What has come of it must be unknown.
func (c *trial) unanswered(w *Injector, fate Fault, ctx context.Context, call func(context.Context) error) {
	c.Helper()
	w.Plan(only(fate, DropRequest))
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	c.group.Go(func() {
		if w.Await(ctx, 2) == nil {
			cancel()
		}
	})
	err := call(ctx)
	c.is(err, "a call without an answer", guard.ErrUnknown)
	c.isNot(err, "a call without an answer", guard.ErrStale)
	w.Plan(nil)
}

// lateThenSame has a write land after a later one of the same token.
func lateThenSame(c *trial, repeats bool) {
	for _, op := range writes {
		for _, existing := range []bool{false, true} {
			for _, sameGuard := range []bool{false, true} {
				c.key += "x"
				if existing {
					c.put(c.plain(), base+1, "before")
				}
				g, w := c.wired(repeats)
				c.claim(g, base+1)
				c.unanswered(w, Delay, c.as(base+1), func(ctx context.Context) error { return op.do(ctx, g, c.key) })
				later := g
				if !sameGuard {
					later = c.plain()
				}
				c.put(later, base+1, "later")
				w.Release()
				if c.data() != "later" {
					c.Errorf("a late %s (document there: %v, later write by the same guard: %v) has undone a later write: the store has %q",
						op.name, existing, sameGuard, c.data())
				}
				c.put(g, base+1, "last")
				c.holds(base+1, "last")
			}
		}
	}
}

// lateThenNewer has a write land after a newer holder has claimed and read.
func lateThenNewer(c *trial, repeats bool) {
	for _, op := range writes {
		for _, existing := range []bool{false, true} {
			c.key, c.scope = c.key+"x", c.scope+"x"
			want := ""
			if existing {
				want = "before"
				c.put(c.plain(), base+1, want)
			}
			g, w := c.wired(repeats)
			c.claim(g, base+1)
			c.unanswered(w, Delay, c.as(base+1), func(ctx context.Context) error { return op.do(ctx, g, c.key) })
			newer := c.plain()
			got, err := newer.Get(c.as(base+2), c.key)
			if existing {
				c.ok(err, "Get of the newer")
			} else {
				c.is(err, "Get of the newer", guard.ErrNotFound)
			}
			w.Release()
			if c.data() != want || string(got) != want {
				c.Errorf("the newer one has read %q; after a late %s the store has %q, want %q", got, op.name, c.data(), want)
			}
			c.is(op.do(c.as(base+1), g, c.key), op.name+" of the older", guard.ErrStale)
			c.put(newer, base+2, "newer")
			c.holds(base+2, "newer")
		}
	}
}

// lateClaim has a claim land after a newer one.
func lateClaim(c *trial, repeats bool) {
	c.put(c.plain(), base+1, "a")
	g, w := c.wired(repeats)
	w.Plan(only(Delay, DropRequest))
	ctx, cancel := context.WithCancel(c.as(base + 2))
	defer cancel()
	c.group.Go(func() {
		if w.Await(ctx, 2) == nil {
			cancel()
		}
	})
	if err := g.Claim(ctx, c.key); err == nil {
		c.Error("Claim without an answer: got no error")
	}
	newer := c.plain()
	c.ok(newer.Claim(c.as(base+3), c.key), "Claim of the newer")
	w.Plan(nil)
	w.Release()
	if newest, err := c.plain().HighestToken(c.ctx, c.key); newest != base+3 || err != nil {
		c.Errorf("HighestToken after a late claim: got %v (%v), want %v", newest, err, base+3)
	}
	c.is(read.do(c.as(base+2), g, c.key), "Get of the older", guard.ErrStale)
	c.get(newer, base+3, "a")
}

// unknownUpdate has an increment land late or not at all, beside one that is saved.
func unknownUpdate(c *trial, repeats bool) {
	for _, fate := range []Fault{Delay, DropResponse, DropRequest} {
		c.key += "x"
		c.ok(increment(c.as(base+1), c.plain(), c.key), "Update")
		g, w := c.wired(repeats)
		c.claim(g, base+1)
		c.unanswered(w, fate, c.as(base+1), func(ctx context.Context) error { return increment(ctx, g, c.key) })
		c.ok(increment(c.as(base+1), g, c.key), "Update after an unknown one")
		before := number([]byte(c.data()))
		w.Release()
		after := number([]byte(c.data()))
		if before < 2 || before > 3 || after < before || after > 3 {
			c.Errorf("fate %d: the counter is at %d, and at %d after what was late; want 2 or 3, and never less", fate, before, after)
		}
	}
}

// unknownThenNewer has a newer holder come while it is not known what has come of a write.
func unknownThenNewer(c *trial, repeats bool, fate Fault) {
	for _, op := range writes {
		c.key, c.scope = c.key+"x", c.scope+"x"
		c.put(c.plain(), base+1, "before")
		g, w := c.wired(repeats)
		c.claim(g, base+1)
		w.Plan(only(fate, Hold, Pass))
		answer := c.start(func() error { return op.do(c.as(base+1), g, c.key) })
		if !c.arrived(w, 2, answer) {
			c.Fatalf("%s has not been sent again", op.name)
		}
		newer := c.plain()
		c.ok(newer.Claim(c.as(base+2), c.key), "Claim of the newer")
		if fate == DropResponse {
			c.put(newer, base+2, "newer")
		}
		before := c.data()
		w.Release()
		err := <-answer
		// A store that knows again what it has carried out may tell that it was.
		if fate != DropResponse || err != nil {
			c.is(err, op.name+" that may have been saved before the newer one came", guard.ErrStale, guard.ErrUnknown)
		}
		if c.data() != before {
			c.Errorf("%s of the older has changed %q to %q", op.name, before, c.data())
		}
	}
}

// endsOnTheWay ends the context of a write while that is on its way.
func endsOnTheWay(c *trial) {
	for _, op := range writes {
		c.key += "x"
		c.put(c.plain(), base+1, "before")
		g, w := c.wired(false)
		c.claim(g, base+1)
		w.Plan(only(Hold))
		ctx, cancel := context.WithCancel(c.as(base + 1))
		answer := c.start(func() error { return op.do(ctx, g, c.key) })
		if !c.arrived(w, 1, answer) {
			c.Errorf("%s has sent no request over the wire", op.name)
		}
		cancel()
		c.is(<-answer, op.name, guard.ErrUnknown, context.Canceled)
		w.Plan(nil)
		c.put(g, base+1, "later")
		w.Release()
		c.holds(base+1, "later")
	}
}
