package guardtest

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/tokens/guard"
)

// staleHolderCases covers a former holder that keeps writing after a newer holder's claim.
func staleHolderCases() []testCase {
	return []testCase{
		{name: "claim before read", run: claimBeforeRead, detects: []Mutant{NoClaim, NoCondition}},
		{
			name: "claim before read of a missing key", run: claimBeforeReadOfMissing,
			detects: []Mutant{NoClaim, NoCondition},
		},
		{name: "claim covers all documents", run: claimCovers, fenced: true, detects: []Mutant{NoClaim, NoCondition}},
		{
			name: "write held in flight", run: func(c *fixture) { heldWrite(c, false) },
			detects: []Mutant{NoCondition, ReadThenWrite, UnlockedFence, NoClaim},
		},
		{
			name: "first write held in flight", run: func(c *fixture) { heldWrite(c, true) },
			detects: []Mutant{NoCondition, ReadThenWrite, UnlockedFence, NoClaim},
		},
	}
}

// claimBeforeRead sends stale writes between the new holder's first Get and its Put.
func claimBeforeRead(c *fixture) {
	for _, op := range writes {
		c.key += "x"
		oldHolder := c.newGuard()
		c.put(oldHolder, base+1, "a")
		newer := c.newGuard()
		c.get(newer, base+2, "a")
		c.wantErr(op.do(c.withToken(base+1), oldHolder, c.key), op.name+" by the old holder", guard.ErrStale)
		c.wantErr(op.do(c.withToken(base+1), c.newGuard(), c.key), op.name+" by the old holder on a new guard",
			guard.ErrStale)
		c.wantStored(base+1, "a")
		c.put(newer, base+2, "b")
		c.wantStored(base+2, "b")
		c.scope += "x" // the next iteration needs an unclaimed fence
	}
}

func claimBeforeReadOfMissing(c *fixture) {
	newer := c.newGuard()
	c.wantErr(read.do(c.withToken(base+2), newer, c.key), "Get of a missing key", guard.ErrNotFound)
	for _, op := range writes {
		c.wantErr(op.do(c.withToken(base+1), c.newGuard(), c.key), op.name+" by the old holder", guard.ErrStale)
	}
	c.wantStored(0, "")
	c.wantErr(read.do(c.withToken(base+2), newer, c.key), "Get of a missing key", guard.ErrNotFound)
}

// claimCovers checks that a shared fence protects documents that the new holder never accessed.
func claimCovers(c *fixture) {
	oldHolder := c.newGuard()
	c.put(oldHolder, base+1, "a")
	c.must(c.newGuard().Claim(c.withToken(base+2)), "Claim")
	for _, op := range operations() {
		c.wantErr(op.do(c.withToken(base+1), oldHolder, c.key), op.name, guard.ErrStale)
		c.wantErr(op.do(c.withToken(base+1), oldHolder, c.key+"-other"), op.name+" of another document", guard.ErrStale)
	}
	c.wantStored(base+1, "a")
}

// heldWrite holds each request of the old holder's Put in turn while a new holder claims and reads.
// The write must precede the claim or be rejected. The claim may block until the write ends.
func heldWrite(c *fixture, first bool) {
	for at := range 8 {
		c.key, c.scope = fmt.Sprint(c.key, at), fmt.Sprint(c.scope, at)
		start := time.Now()
		c.put(c.newGuard(), base+1, "a")
		timeout := blockedAfter + 2*time.Since(start) // a distant store is slow without being blocked
		older, inj := c.newFaultyGuard(false)
		if !first {
			c.get(older, base+1, "a")
			c.put(older, base+1, "a")
		}
		inj.Plan(func(n int) Fault {
			if n == at {
				return Hold
			}
			return Pass
		})
		writeDone := c.start(func() error { return older.Put(c.withToken(base+1), c.key, []byte("stale")) })
		if !c.arrived(inj, at+1, writeDone) {
			if at == 0 {
				c.Error("Put bypassed the injector")
			}
			return
		}
		c.readDuringWrite(inj, writeDone, timeout)
	}
}

// readDuringWrite reads as a new holder, then releases the old holder's request. It does so
// after timeout if the read blocks.
func (c *fixture) readDuringWrite(inj *Injector, writeDone <-chan error, timeout time.Duration) {
	newer := c.newGuard()
	var got []byte
	readDone := c.start(func() (err error) {
		got, err = newer.Get(c.withToken(base+2), c.key)
		return err
	})

	select {
	case err := <-readDone:
		inj.Release()
		c.must(err, "Get by the new holder")
	case <-time.After(timeout):
		inj.Release()
		c.must(<-readDone, "Get by the new holder")
	}

	err := <-writeDone
	switch {
	case err == nil && string(got) != "stale":
		c.Errorf("the old holder's write succeeded after the new holder read %q", got)
	case err != nil && !errors.Is(err, guard.ErrStale) && !errors.Is(err, guard.ErrBusy):
		c.Errorf("Put by the old holder: got %v, want success before the claim, or ErrStale", err)
	}
	if data := c.data(); data != string(got) {
		c.Errorf("the store has %q after the new holder read %q (old holder's Put: %v)", data, got, err)
	}

	c.put(newer, base+2, "newer")
	c.wantStored(base+2, "newer")
}

// start runs f in a goroutine that the case waits for.
func (c *fixture) start(f func() error) <-chan error {
	result := make(chan error, 1)
	c.group.Go(func() { result <- f() })
	return result
}

// arrived waits for n requests to reach the injector. It returns false if the call ends first.
func (c *fixture) arrived(inj *Injector, n int, result <-chan error) bool {
	ctx, cancel := context.WithCancel(c.ctx)
	defer cancel()
	awaited := c.start(func() error { return inj.Await(ctx, n) })
	select {
	case err := <-awaited:
		c.must(err, "wait for a request")
		return true
	case err := <-result:
		c.must(err, "the call")
		return false
	}
}
