package client

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// watchLog collects the output of a watch.
type watchLog struct {
	mu      sync.Mutex // guards the fields below
	batches []leases.Batch
	err     error
}

// listen runs a watch in the background.
func listen(ctx context.Context, a *Client, prefix string, opts ...WatchOption) *watchLog {
	h := &watchLog{}
	go func() {
		for b, err := range a.Watch(ctx, prefix, opts...) {
			h.mu.Lock()
			if err != nil {
				h.err = err
			} else {
				h.batches = append(h.batches, b)
			}
			h.mu.Unlock()
		}
	}()
	return h
}

// now waits until all goroutines are idle, and returns the changes, last position and error.
func (h *watchLog) now() (changes []leases.Change, at leases.Position, err error) {
	synctest.Wait()
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, b := range h.batches {
		changes, at = append(changes, b.Changes...), b.At
	}
	return changes, at, h.err
}

// summarize formats changes as strings such as "granted x".
func summarize(changes []leases.Change) (all []string) {
	for _, c := range changes {
		all = append(all, c.Kind.String()+" "+c.Name)
	}
	return all
}

func TestWatchYieldsMatchingChanges(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a, b := c.client(), c.client()
		defer closeClient(t, b)
		defer closeClient(t, a)
		before := acquire(t, a, "x0")
		ctx, cancel := context.WithCancelCause(t.Context())
		w := listen(ctx, a, "x")
		if changes, at, err := w.now(); len(w.batches) != 1 || len(changes) != 0 || at.Revision != 1 || err != nil {
			t.Errorf("at first: got %v at %v, %v, want one batch without changes, at 1/1", changes, at, err)
		}
		release(t, before)
		other := acquire(t, a, "y")
		ends := queueUp(t, a, b)
		c.breakLease("x", true)
		<-ends.lease.Done()
		ends.lease.Transfer(t.Context(), ends.waiters[1])
		successor := <-ends.leases[1]
		c.endLease("x")
		last := <-ends.leases[0]
		changes, at, err := w.now()
		want := []string{"released x0", "granted x", "broken x", "transferred x", "broken x", "granted x"}
		if got := summarize(changes); !slices.Equal(got, want) || err != nil {
			t.Errorf("got %q, %v, want %q", got, err, want)
		}
		if at.Revision != changes[len(changes)-1].Revision {
			t.Errorf("got position %v after revision %d", at, changes[len(changes)-1].Revision)
		}
		if transfer := changes[3]; transfer.Token != ends.lease.Token() || transfer.Next != successor.Token() {
			t.Errorf("got %+v, want it to name both tokens", transfer)
		}
		cancel(errWork)
		if _, _, err := w.now(); !errors.Is(err, errWork) || errors.Is(err, leases.ErrUnavailable) {
			t.Errorf("final error: got %v, want the context's cause alone", err)
		}
		release(t, last)
		release(t, other)
	})
}

func TestWatchStartsAtGivenPosition(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		for i := range 10 {
			release(t, acquire(t, a, fmt.Sprint(i)))
		}
		w := listen(within(t, time.Minute), a, "", From(leases.Position{Epoch: 1, Revision: 4}))
		changes, at, err := w.now()
		if len(changes) != 16 || changes[0].Revision != 5 || at.Revision != 20 || err != nil {
			t.Errorf("got %d changes up to %v, %v, want those from 5 to 20", len(changes), at, err)
		}
		if first := w.batches[0]; first.At.Revision != 4 || len(first.Changes) != 0 {
			t.Errorf("got first batch %v, want the starting position", first)
		}
		time.Sleep(time.Minute)
		if _, _, err := w.now(); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("final error: got %v, want the deadline", err)
		}
	})
}

func TestWatchResumesWithoutGapsOrDuplicates(t *testing.T) {
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	inBubble(t, func(t *testing.T, c *cluster) {
		rnd := rand.New(rand.NewPCG(seed, 3)) // guarded by c.mu
		steps := rand.New(rand.NewPCG(seed, 4))
		a := c.client()
		defer closeClient(t, a)
		c.setFault(func(k call) fault {
			if k.op != "watch" {
				return fault{}
			}
			switch rnd.IntN(6) {
			case 0:
				return fault{err: &leases.UnavailableError{Reason: "no leader"}}
			case 1:
				return fault{dropRequest: true}
			case 2:
				return fault{closed: true}
			case 3:
				return fault{responseDelay: time.Duration(rnd.Int64N(500)) * time.Millisecond}
			}
			return fault{}
		})
		ctx, cancel := context.WithCancel(t.Context())
		w := listen(ctx, a, "x", From(leases.Position{Epoch: 1}))
		for i := range 200 {
			l := acquire(t, a, fmt.Sprintf("x%d", i))
			time.Sleep(time.Duration(steps.Int64N(1000)) * time.Millisecond)
			if steps.IntN(3) == 0 {
				c.breakAll(leases.ErrUnavailable)
			}
			release(t, l)
			// Timeouts and backoff could otherwise leave time for only a few resumptions.
			for len(c.callsOf("watch")) < (i+1)/20 {
				c.breakAll(leases.ErrUnavailable)
				time.Sleep(time.Second)
				if _, _, err := w.now(); err != nil {
					t.Fatalf("the watch ended: %v", err)
				}
			}
		}
		c.setFault(nil)
		time.Sleep(time.Minute)
		changes, _, err := w.now()
		if len(changes) != 400 || err != nil {
			t.Fatalf("got %d changes, %v, want 400, nil", len(changes), err)
		}
		for i, change := range changes {
			if change.Revision != uint64(i+1) {
				t.Fatalf("change %d has revision %d, want %d", i, change.Revision, i+1)
			}
		}
		cancel()
		w.now()
	})
}

func TestWatchResumesFromInitialPosition(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		c.setFault(first(3, "watch", fault{err: leases.ErrNoQuorum}))
		ctx, cancel := context.WithCancel(t.Context())
		w := listen(ctx, a, "")
		time.Sleep(time.Second)
		w.now()
		c.setFault(on("watch", fault{err: leases.ErrUnavailable}))
		c.breakAll(leases.ErrUnavailable)
		release(t, acquire(t, a, "x"))
		c.setFault(nil)
		time.Sleep(2 * time.Second)
		if changes, _, err := w.now(); len(changes) != 2 || err != nil {
			t.Errorf("got %q, %v, want the changes made during the outage", summarize(changes), err)
		}
		cancel()
		if _, _, err := w.now(); !errors.Is(err, context.Canceled) || errors.Is(err, leases.ErrUnavailable) {
			t.Errorf("got final error %v, want only the cancellation", err)
		}
	})
}

func TestWatchStopsOnPermanentError(t *testing.T) {
	for name, test := range map[string]struct {
		err  error
		want error
	}{
		"invalid":   {&leases.InvalidError{Field: "prefix"}, leases.ErrInvalid},
		"exhausted": {&leases.ExhaustedError{Resource: "watches"}, leases.ErrExhausted},
		"closed":    {leases.ErrClosed, leases.ErrClosed},
		"missed":    {&leases.MissedError{}, leases.ErrMissed},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, c *cluster) {
				a := c.client()
				defer closeClient(t, a)
				c.setFault(on("watch", fault{err: test.err}))
				n := 0
				for _, err := range a.Watch(t.Context(), "") {
					n++
					mustBe(t, "Watch", err, test.want)
				}
				if n != 1 || len(c.callsOf("watch")) != 1 {
					t.Errorf("%d iterations, %d requests, want 1 and 1", n, len(c.callsOf("watch")))
				}
			})
		})
	}
}

func TestStartedWatchRetriesExhausted(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		w := listen(t.Context(), a, "")
		w.now()
		c.setFault(on("watch", fault{err: &leases.ExhaustedError{Resource: "watches"}}))
		c.breakAll(leases.ErrUnavailable)
		time.Sleep(time.Minute)
		if n := len(c.callsOf("watch")); n < 10 || n > 200 {
			t.Errorf("%d watches in a minute, want retries with backoff", n)
		}
		c.setFault(nil)
		time.Sleep(10 * time.Second)
		release(t, acquire(t, a, "x"))
		if changes, _, err := w.now(); len(changes) != 2 || err != nil {
			t.Errorf("got %q, %v, want 2 changes, nil", summarize(changes), err)
		}
		closeClient(t, a)
		if _, _, err := w.now(); !errors.Is(err, leases.ErrClosed) {
			t.Errorf("got final error %v, want ErrClosed", err)
		}
	})
}

// A node that disconnects right after its first response must not cause a busy loop.
func TestWatchBacksOff(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		a.backend = brief{c}
		for _, err := range a.Watch(within(t, time.Minute), "") {
			if err != nil {
				mustBe(t, "Watch", err, leases.ErrUnavailable, context.DeadlineExceeded)
			}
		}
		if n := len(c.callsOf("watch")); n < 10 || n > 200 {
			t.Errorf("%d watches in a minute, want retries with backoff", n)
		}
	})
}

// brief is a Reader whose watches end after the first batch.
type brief struct{ *cluster }

func (b brief) Watch(ctx context.Context, prefix string, from leases.Position, on func(leases.Batch) error) error {
	stop := errors.New("no more")
	err := b.cluster.Watch(ctx, prefix, from, func(batch leases.Batch) error {
		if err := on(batch); err != nil {
			return err
		}
		return stop
	})
	if err == stop {
		err = leases.ErrUnavailable
	}
	return err
}

func TestWatchLoopMayBreakPanicOrClose(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		watch := a.Watch(t.Context(), "", From(leases.Position{Epoch: 1}))
		for i := range 2 { // the iterator is reusable
			release(t, acquire(t, a, "x"))
			for b, err := range watch {
				if err != nil {
					t.Errorf("Watch: got %v, want nil", err)
				}
				if len(b.Changes) > 0 {
					if b.Changes[0].Revision != 1 {
						t.Errorf("loop %d begins with revision %d, want 1", i, b.Changes[0].Revision)
					}
					break
				}
			}
		}
		func() {
			defer func() {
				if p := recover(); p != "boom" {
					t.Errorf("got panic %v, want boom", p)
				}
			}()
			for range watch {
				panic("boom")
			}
		}()
		for _, err := range watch { // the loop body may close the client
			if a.Close(t.Context()); err != nil {
				mustBe(t, "Watch", err, leases.ErrClosed)
			}
		}
	})
}

// mirror keeps held up to date as documented on Watch, until it misses changes or ctx ends.
func mirror(ctx context.Context, a *Client, held map[string]tokens.Token) error {
	clear(held)
	var from leases.Position
	for page, err := range a.Pages(ctx, "") {
		if err != nil {
			return err
		}
		if from == (leases.Position{}) {
			from = page.At
		}
		for _, l := range page.Leases {
			held[l.Name] = l.Token
		}
	}
	for b, err := range a.Watch(ctx, "", From(from)) {
		if err != nil {
			return err
		}
		for _, c := range b.Changes {
			switch {
			case c.Free:
				delete(held, c.Name)
			case c.Kind == leases.ChangeGranted:
				held[c.Name] = c.Token
			case c.Kind == leases.ChangeTransferred:
				held[c.Name] = c.Next
			}
		}
	}
	return nil
}

func TestListAndWatchMirrorConverges(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		c.pageSize = 2
		c.setFault(func(k call) fault {
			switch k.op {
			case "list":
				return fault{requestDelay: 300 * time.Millisecond}
			case "watch":
				return fault{responseDelay: 100 * time.Millisecond, closed: k.n%2 == 0}
			}
			return fault{}
		})
		ctx, cancel := context.WithCancel(t.Context())
		held, done := map[string]tokens.Token{}, make(chan int)
		go func() {
			missed := 0
			for {
				err := mirror(ctx, a, held)
				if !errors.Is(err, leases.ErrMissed) {
					mustBe(t, "mirror", err, context.Canceled)
					break
				}
				missed++
			}
			done <- missed
		}()
		all := map[string]*Lease{}
		for i := range 300 {
			name := strings.Repeat("x", 1+rand.IntN(9))
			if l := all[name]; l != nil {
				release(t, l)
				delete(all, name)
			} else {
				all[name] = acquire(t, a, name)
			}
			time.Sleep(time.Duration(rand.IntN(200)) * time.Millisecond)
			if i%100 == 50 {
				c.compact()
			}
		}
		time.Sleep(time.Minute)
		cancel()
		if missed := <-done; missed < 3 {
			t.Errorf("the mirror was rebuilt %d times, want 3 or more", missed)
		}
		if len(held) != len(all) {
			t.Errorf("the mirror has %d leases, want %d", len(held), len(all))
		}
		for name, l := range all {
			if held[name] != l.Token() {
				t.Errorf("lease %q: the mirror has %v, want %v", name, held[name], l.Token())
			}
			release(t, l)
		}
	})
}
