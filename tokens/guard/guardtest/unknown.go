package guardtest

import (
	"context"
	"fmt"
	"slices"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

// unknownCases covers requests that get no response.
func unknownCases() []testCase {
	return slices.Concat(
		retryVariants(testCase{name: "lost request"}, func(c *fixture, retries bool) { lost(c, retries, DropRequest) }),
		retryVariants(testCase{name: "lost response"}, func(c *fixture, retries bool) {
			lost(c, retries, DropResponse)
		}),
		retryVariants(testCase{
			name:    "delayed write, then a write with the same token",
			detects: []Mutant{NoWriteID, NoCondition, ReadThenWrite},
		}, delayedThenSame),
		retryVariants(testCase{
			name: "delayed write, then a newer claim", detects: []Mutant{NoCondition, ReadThenWrite, NoClaim},
		}, delayedThenNewer),
		retryVariants(testCase{name: "delayed claim"}, delayedClaim),
		retryVariants(testCase{name: "unacknowledged update, then another update", detects: []Mutant{NoWriteID}},
			unknownUpdate),
		retryVariants(testCase{name: "unacknowledged write, then a newer claim"}, func(c *fixture, retries bool) {
			unknownThenNewer(c, retries, Delay)
		}),
		retryVariants(testCase{name: "lost response, then a newer write"}, func(c *fixture, retries bool) {
			unknownThenNewer(c, retries, DropResponse)
		}),
		[]testCase{{name: "context canceled in flight", run: canceledInFlight}},
	)
}

// sequence returns a plan that applies faults in order and then repeats the last one.
func sequence(faults ...Fault) func(int) Fault {
	return func(n int) Fault { return faults[min(n, len(faults)-1)] }
}

// lost injects fault into the first request of each call.
func lost(c *fixture, retries bool, fault Fault) {
	g, inj := c.newFaultyGuard(retries)
	for _, t := range []tokens.Token{base + 1, base + 2} { // first a new document, then an existing one
		for i, do := range []func() error{
			func() error { return g.Claim(c.withToken(t), c.key+"-claimed") },
			func() error { return g.Put(c.withToken(t), c.key, []byte("1")) },
			func() error { return g.Put(c.withToken(t), c.key, []byte("5")) },
			func() error { return increment(c.withToken(t), g, c.key) },
			func() error {
				return increment(c.withToken(t), c.open(Options{Injector: inj, Retries: retries}), c.key)
			},
		} {
			inj.Plan(sequence(fault, Pass))
			c.must(do(), fmt.Sprintf("call %d with %v", i, t))
		}
		c.wantStored(t, "7")
	}

	inj.Plan(sequence(fault, Pass))
	c.must(g.Delete(c.withToken(base+2), c.key), "Delete")
	c.wantStored(base+2, "")
}

// unanswered injects fault into the call's first request, drops the retry and cancels the call.
func (c *fixture) unanswered(ctx context.Context, inj *Injector, fault Fault, call func(context.Context) error) error {
	inj.Plan(sequence(fault, DropRequest))
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	c.group.Go(func() {
		if inj.Await(ctx, 2) == nil {
			cancel()
		}
	})
	return call(ctx)
}

// wantUnknown checks that an unanswered operation on the fixture's key, with token base+1, returns ErrUnknown.
func (c *fixture) wantUnknown(inj *Injector, fault Fault, g guard.Documents, op operation) {
	c.Helper()
	err := c.unanswered(c.withToken(base+1), inj, fault, func(ctx context.Context) error {
		return op.do(ctx, g, c.key)
	})
	c.wantErr(err, "call without a response", guard.ErrUnknown)
	c.wantNotErr(err, "call without a response", guard.ErrStale)
	inj.Plan(nil)
}

// delayedThenSame delivers a write after a later write with the same token.
func delayedThenSame(c *fixture, retries bool) {
	for _, op := range writes {
		for _, existing := range []bool{false, true} {
			for _, sameGuard := range []bool{false, true} {
				c.key += "x"
				if existing {
					c.put(c.newGuard(), base+1, "before")
				}
				g, inj := c.newFaultyGuard(retries)
				c.claim(g, base+1)
				c.wantUnknown(inj, Delay, g, op)
				later := g
				if !sameGuard {
					later = c.newGuard()
				}
				c.put(later, base+1, "later")
				inj.Release()
				if c.data() != "later" {
					c.Errorf("delayed %s (existing document: %v, same guard: %v) undid a later write: the store has %q",
						op.name, existing, sameGuard, c.data())
				}
				c.put(g, base+1, "last")
				c.wantStored(base+1, "last")
			}
		}
	}
}

// delayedThenNewer delivers a write after a newer holder has claimed and read.
func delayedThenNewer(c *fixture, retries bool) {
	for _, op := range writes {
		for _, existing := range []bool{false, true} {
			c.key = c.key + "x"
			c.scope = c.scope + "x"
			want := ""
			if existing {
				want = "before"
				c.put(c.newGuard(), base+1, want)
			}
			g, inj := c.newFaultyGuard(retries)
			c.claim(g, base+1)
			c.wantUnknown(inj, Delay, g, op)
			newer := c.newGuard()
			got, err := newer.Get(c.withToken(base+2), c.key)
			if existing {
				c.must(err, "Get by the new holder")
			} else {
				c.wantErr(err, "Get by the new holder", guard.ErrNotFound)
			}
			inj.Release()
			if c.data() != want || string(got) != want {
				c.Errorf("the new holder read %q; after a delayed %s the store has %q, want %q",
					got, op.name, c.data(), want)
			}
			c.wantErr(op.do(c.withToken(base+1), g, c.key), op.name+" by the old holder", guard.ErrStale)
			c.put(newer, base+2, "newer")
			c.wantStored(base+2, "newer")
		}
	}
}

// delayedClaim delivers a claim after a newer one.
func delayedClaim(c *fixture, retries bool) {
	c.put(c.newGuard(), base+1, "a")
	g, inj := c.newFaultyGuard(retries)
	claimKey := func(ctx context.Context) error { return g.Claim(ctx, c.key) }
	if err := c.unanswered(c.withToken(base+2), inj, Delay, claimKey); err == nil {
		c.Error("Claim without a response: got no error")
	}

	newer := c.newGuard()
	c.must(newer.Claim(c.withToken(base+3), c.key), "Claim by the new holder")
	inj.Plan(nil)
	inj.Release()
	if highest, err := c.newGuard().HighestToken(c.ctx, c.key); highest != base+3 || err != nil {
		c.Errorf("HighestToken after a delayed claim: got %v (%v), want %v", highest, err, base+3)
	}

	c.wantErr(read.do(c.withToken(base+2), g, c.key), "Get by the old holder", guard.ErrStale)
	c.get(newer, base+3, "a")
}

// unknownUpdate follows an unacknowledged increment with a successful one.
func unknownUpdate(c *fixture, retries bool) {
	for _, fault := range []Fault{Delay, DropResponse, DropRequest} {
		c.key += "x"
		c.must(increment(c.withToken(base+1), c.newGuard(), c.key), "Update")
		g, inj := c.newFaultyGuard(retries)
		c.claim(g, base+1)
		c.wantUnknown(inj, fault, g, operation{"Update", increment})
		c.must(increment(c.withToken(base+1), g, c.key), "Update after an unknown outcome")
		before := number([]byte(c.data()))
		inj.Release()
		after := number([]byte(c.data()))
		if before < 2 || before > 3 || after < before || after > 3 {
			c.Errorf("fault %d: counter is %d before and %d after Release, want 2 or 3 and no decrease",
				fault, before, after)
		}
	}
}

// unknownThenNewer lets a newer holder claim while the outcome of a write is unknown.
func unknownThenNewer(c *fixture, retries bool, fault Fault) {
	for _, op := range writes {
		c.key = c.key + "x"
		c.scope = c.scope + "x"
		c.put(c.newGuard(), base+1, "before")
		g, inj := c.newFaultyGuard(retries)
		c.claim(g, base+1)
		inj.Plan(sequence(fault, Hold, Pass))
		result := c.start(func() error { return op.do(c.withToken(base+1), g, c.key) })
		if !c.arrived(inj, 2, result) {
			c.Fatalf("%s was not retried", op.name)
		}
		newer := c.newGuard()
		c.must(newer.Claim(c.withToken(base+2), c.key), "Claim by the new holder")
		if fault == DropResponse {
			c.put(newer, base+2, "newer")
		}
		before := c.data()
		inj.Release()
		err := <-result
		// A store that deduplicates requests may report success.
		if fault != DropResponse || err != nil {
			c.wantErr(err, op.name+" that may have preceded the new holder's claim", guard.ErrStale, guard.ErrUnknown)
		}
		if c.data() != before {
			c.Errorf("%s by the old holder changed %q to %q", op.name, before, c.data())
		}
	}
}

func canceledInFlight(c *fixture) {
	for _, op := range writes {
		c.key += "x"
		c.put(c.newGuard(), base+1, "before")
		g, inj := c.newFaultyGuard(false)
		c.claim(g, base+1)
		inj.Plan(sequence(Hold))
		ctx, cancel := context.WithCancel(c.withToken(base + 1))
		result := c.start(func() error { return op.do(ctx, g, c.key) })
		if !c.arrived(inj, 1, result) {
			c.Errorf("%s bypassed the injector", op.name)
		}
		cancel()
		c.wantErr(<-result, op.name, guard.ErrUnknown, context.Canceled)
		inj.Plan(nil)
		c.put(g, base+1, "later")
		inj.Release()
		c.wantStored(base+1, "later")
	}
}
