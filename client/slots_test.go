package client

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/leases"
)

// acquireSlots takes all n slots of "x", and checks that they come in order.
func acquireSlots(t *testing.T, a *Client, n int) []*Lease {
	t.Helper()

	var held []*Lease
	for want := range n {
		l, slot, err := a.AcquireSlot(t.Context(), "x", n)
		if err != nil {
			t.Fatal(err)
		}
		if slot != want || l.Name() != slotName("x", want) {
			t.Fatalf("got slot %d with lease %q, want slot %d", slot, l.Name(), want)
		}

		held = append(held, l)
	}
	return held
}

// wantSlotsInUse checks the number of holders of the n slots of "x", and that nobody waits for them.
func wantSlotsInUse(t *testing.T, c *cluster, n, want int) {
	t.Helper()
	synctest.Wait()

	held := 0
	for slot := range n {
		name := slotName("x", slot)
		if c.holder(name) != 0 {
			held++
		}
		if waiters := c.waiters(name); waiters != 0 {
			t.Errorf("%s has %d waiters, want none", name, waiters)
		}
	}
	if held != want {
		t.Errorf("%d slots are held, want %d", held, want)
	}
}

func wantGrants(t *testing.T, c *cluster, want int) {
	t.Helper()
	synctest.Wait()

	c.mu.Lock()
	defer c.mu.Unlock()

	if c.grants != want {
		t.Errorf("the cluster made %d grants, want %d", c.grants, want)
	}
}

func TestAcquireSlotTakesOnlyTheLowestFreeOne(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)

		held := acquireSlots(t, a, 4)
		release(t, held[3])
		release(t, held[1])

		_, slot, err := a.AcquireSlot(t.Context(), "x", 4)
		if slot != 1 || err != nil {
			t.Errorf("got slot %d, %v, want slot 1", slot, err)
		}
		wantGrants(t, c, 5)
	})
}

func TestAcquireSlotTakesOnlyOneAfterAPauseOfGrants(t *testing.T) {
	for name, pause := range map[string]func(*cluster){
		"grace period": func(c *cluster) { c.takeOver(10 * time.Second) },
		"outage":       func(c *cluster) { c.setFault(first(8, "acquire", fault{err: leases.ErrUnavailable})) },
		"limit":        func(c *cluster) { c.setFault(first(8, "acquire", fault{err: leases.ErrExhausted})) },
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, c *cluster) {
				a := c.client()
				defer closeClient(t, a)

				pause(c)
				if _, slot, err := a.AcquireSlot(t.Context(), "x", 4); slot != 0 || err != nil {
					t.Errorf("got slot %d, %v, want slot 0", slot, err)
				}
				wantGrants(t, c, 1)
			})
		})
	}
}

func TestSlotErrorsGiveTheCause(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client(WithOwner(leases.Owner{Label: "first"}))
		defer closeClient(t, a)
		acquireSlots(t, a, 3)

		_, _, tryErr := a.TryAcquireSlot(t.Context(), "x", 3)
		_, _, waitErr := a.AcquireSlot(within(t, 10*time.Second), "x", 3)
		for _, err := range []error{tryErr, waitErr} {
			held, ok := errors.AsType[*leases.HeldError](err)
			if !ok || held.Holder.Label != "first" || !strings.HasPrefix(err.Error(), `no slot of "x" is free: `) {
				t.Errorf("got %v, want it to name the semaphore and a holder", err)
			}
		}
		mustBe(t, "a wait that timed out", waitErr, context.DeadlineExceeded)
		wantSlotsInUse(t, c, 3, 3)

		c.setFault(on("acquire", fault{err: leases.ErrExhausted}))
		_, _, err := a.AcquireSlot(within(t, 10*time.Second), "x", 3)
		mustBe(t, "a wait at a limit", err, leases.ErrExhausted, context.DeadlineExceeded)
	})
}

func TestInvalidSlotsFailLocally(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)

		for name, n := range map[string]int{
			"none": 0, "too many": MaxSlots + 1, "": 1, strings.Repeat("x", leases.MaxName-2): 11,
		} {
			_, _, err := a.AcquireSlot(t.Context(), name, n)
			mustBe(t, name, err, leases.ErrInvalid)
		}
		wantGrants(t, c, 0)
	})
}

func TestSlotWaitersAreServedInOrder(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		held := acquireSlots(t, a, 3)

		var (
			waiters   sync.WaitGroup
			got       [3]int
			positions [3][]int
		)
		for i := range 3 {
			waiters.Go(func() {
				onQueued := OnQueued(func(p int) { positions[i] = append(positions[i], p) })
				l, slot, err := a.AcquireSlot(t.Context(), "x", 3, onQueued)
				if err != nil || l.Context().Err() != nil {
					t.Errorf("waiter %d: got %v, want a live lease", i, err)
				}
				got[i] = slot
			})
			synctest.Wait()
		}

		want := [3]int{2, 0, 1}
		for _, slot := range want {
			release(t, held[slot])
			synctest.Wait()
		}
		waiters.Wait()

		if got != want {
			t.Errorf("the waiters got the slots %v, want %v", got, want)
		}
		for i, p := range positions {
			if !slices.Equal(p, []int{i + 1}) {
				t.Errorf("waiter %d: got positions %v, want [%d]", i, p, i+1)
			}
		}
		wantGrants(t, c, 6)
		wantSlotsInUse(t, c, 3, 3)
	})
}

func TestSlotWaiterKeepsOneOfSeveralGrants(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)

		// The delay lets all grants be made before the waiter hears of one.
		c.setFault(on("acquire", fault{responseDelay: 10 * time.Millisecond}))
		held := acquireSlots(t, a, 8)

		time.AfterFunc(time.Second, func() {
			for _, l := range held {
				release(t, l)
			}
		})

		l, _, err := a.AcquireSlot(t.Context(), "x", 8)
		if err != nil {
			t.Fatal(err)
		}

		wantGrants(t, c, 16)
		wantSlotsInUse(t, c, 8, 1)
		if c.holder(l.Name()) != l.Token() {
			t.Errorf("the waiter does not hold %s", l.Name())
		}
	})
}

func TestCloseEndsAWaitForSlots(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		acquireSlots(t, a, 3)

		b := c.client()
		var closing sync.WaitGroup
		closing.Go(func() {
			time.Sleep(time.Second)
			closeClient(t, b)
		})

		_, _, err := b.AcquireSlot(t.Context(), "x", 3)
		mustBe(t, "AcquireSlot", err, leases.ErrClosed)

		closing.Wait()
		wantSlotsInUse(t, c, 3, 3)
	})
}

// Grants race with each other and with the callers' deadlines.
func TestImpatientSlotWaitersLeakNothing(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)

		c.setFault(func(call) fault {
			return fault{requestDelay: rand.N(5 * time.Millisecond), responseDelay: rand.N(5 * time.Millisecond)}
		})

		var (
			workers sync.WaitGroup
			inUse   [3]atomic.Bool
			turns   atomic.Int32
		)
		work := func() {
			l, slot, err := a.AcquireSlot(within(t, rand.N(300*time.Millisecond)), "x", len(inUse))
			if err != nil {
				return
			}
			defer release(t, l)

			if inUse[slot].Swap(true) {
				t.Errorf("slot %d has two holders", slot)
			}
			time.Sleep(50 * time.Millisecond)
			inUse[slot].Store(false)
			turns.Add(1)
		}
		for range 8 {
			workers.Go(func() {
				for range 25 {
					work()
				}
			})
		}
		workers.Wait()

		time.Sleep(time.Second) // for the last withdrawals; an expiry would take longer
		wantSlotsInUse(t, c, len(inUse), 0)
		if turns.Load() < 25 {
			t.Errorf("only %d of 200 calls got a slot", turns.Load())
		}
	})
}
