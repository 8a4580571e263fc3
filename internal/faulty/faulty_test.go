package faulty_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/arbitertest"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases/clock"
)

func TestConformanceWithoutFaults(t *testing.T) {
	arbitertest.Run(t, func(*testing.T) arbiter.Store { return faulty.New(arbiter.NewMemory()) })
}

func newWrite(data string) arbiter.Write {
	return arbiter.Write{Nonce: arbiter.NewNonce(), Data: []byte(data)}
}

func version(t *testing.T, s arbiter.Store, key string) arbiter.Version {
	t.Helper()
	r, err := s.Load(t.Context(), key)
	if err != nil {
		t.Fatal(err)
	}
	return r.Version
}

func TestErrorAndEffectOfEachFault(t *testing.T) {
	for _, tt := range []struct {
		kind    faulty.Kind
		swap    error // error from CompareAndSwap
		load    error
		version arbiter.Version // resulting version in the store
	}{
		{faulty.None, nil, nil, 1},
		{faulty.LostRequest, arbiter.ErrUnknown, arbiter.ErrUnreachable, 0},
		{faulty.LostResponse, arbiter.ErrUnknown, arbiter.ErrUnreachable, 1},
		{faulty.Late, arbiter.ErrUnknown, arbiter.ErrUnreachable, 0},
		{faulty.Unreachable, arbiter.ErrUnreachable, arbiter.ErrUnreachable, 0},
		{faulty.Throttled, arbiter.ErrUnreachable, arbiter.ErrUnreachable, 0},
	} {
		t.Run(tt.kind.String(), func(t *testing.T) {
			inner := arbiter.NewMemory()
			s := faulty.New(inner)
			s.SetPlan(faulty.Next(tt.kind, tt.kind))
			err := s.CompareAndSwap(t.Context(), "k", 0, newWrite("x"))
			if !errors.Is(err, tt.swap) {
				t.Errorf("swap: got %v, want %v", err, tt.swap)
			}
			for _, other := range []error{arbiter.ErrUnknown, arbiter.ErrUnreachable, arbiter.ErrConflict} {
				if other != tt.swap && errors.Is(err, other) {
					t.Errorf("swap: %v matches %q too", err, other)
				}
			}
			if _, err := s.Load(t.Context(), "k"); !errors.Is(err, tt.load) {
				t.Errorf("load: got %v, want %v", err, tt.load)
			}
			if got := version(t, inner, "k"); got != tt.version {
				t.Errorf("got version %d, want %d", got, tt.version)
			}
			if got := version(t, s, "k"); got != tt.version {
				t.Errorf("after the plan: got version %d, want %d", got, tt.version)
			}
		})
	}
}

func TestRetrySucceedsAfterLostResponse(t *testing.T) {
	s := faulty.New(arbiter.NewMemory())
	s.SetPlan(faulty.Next(faulty.LostResponse, faulty.LostRequest))
	w := newWrite("x")
	for try := range 2 {
		if err := s.CompareAndSwap(t.Context(), "k", 0, w); !errors.Is(err, arbiter.ErrUnknown) {
			t.Fatalf("try %d: got %v, want ErrUnknown", try, err)
		}
	}
	if err := s.CompareAndSwap(t.Context(), "k", 0, w); err != nil {
		t.Fatal(err)
	}
}

func TestLateWritesApplyOnRelease(t *testing.T) {
	s := faulty.New(arbiter.NewMemory())
	late := func(key, data string) *faulty.LateWrite {
		s.SetPlan(faulty.Next(faulty.Late))
		w := newWrite(data)
		if err := s.CompareAndSwap(t.Context(), key, 0, w); !errors.Is(err, arbiter.ErrUnknown) {
			t.Fatalf("got %v, want ErrUnknown", err)
		}
		copy(w.Data, "----") // the caller may reuse its buffer
		all := s.Late()
		return all[len(all)-1]
	}
	a, b, c := late("a", "aaaa"), late("b", "bbbb"), late("c", "cccc")
	if got := len(s.Late()); got != 3 {
		t.Fatalf("got %d late writes, want 3", got)
	}

	// Without a competing write, a late write takes effect once.
	for range 2 {
		if err := a.Release(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
	if r, _ := s.Load(t.Context(), "a"); r.Version != 1 || string(r.Data) != "aaaa" {
		t.Errorf("got version %d, %q", r.Version, r.Data)
	}

	// After a competing write, it has no effect.
	if err := s.CompareAndSwap(t.Context(), "b", 0, newWrite("other")); err != nil {
		t.Fatal(err)
	}
	if err := b.Release(t.Context()); !errors.Is(err, arbiter.ErrConflict) {
		t.Errorf("got %v, want ErrConflict", err)
	}
	if r, _ := s.Load(t.Context(), "b"); string(r.Data) != "other" {
		t.Errorf("got %q", r.Data)
	}

	// A dropped write never arrives.
	c.Drop()
	if err := c.Release(t.Context()); err != nil || version(t, s, "c") != 0 {
		t.Errorf("a dropped write was applied (error: %v)", err)
	}
	if got := len(s.Late()); got != 0 {
		t.Errorf("got %d late writes, want none", got)
	}
}

func TestOldestLateWriteIsDroppedAtLimit(t *testing.T) {
	const limit = 1024
	s := faulty.New(arbiter.NewMemory())
	s.SetPlan(func(faulty.Call) faulty.Fault { return faulty.Fault{Kind: faulty.Late} })
	for i := range limit + 3 {
		_ = s.CompareAndSwap(t.Context(), fmt.Sprint(i), 0, newWrite("x"))
	}
	late := s.Late()
	if len(late) != limit || late[0].Call().Key != "3" {
		t.Errorf("got %d late writes starting at %s, want %d starting at 3", len(late), late[0].Call().Key, limit)
	}
}

func TestPlanChoosesByCall(t *testing.T) {
	s := faulty.New(arbiter.NewMemory())
	s.SetPlan(func(c faulty.Call) faulty.Fault {
		if c.Key == "R" && c.Swap && c.From == 1 && string(c.Write.Data) == "takeover" {
			return faulty.Fault{Kind: faulty.Throttled}
		}
		return faulty.Fault{}
	})
	if err := s.CompareAndSwap(t.Context(), "R", 0, newWrite("takeover")); err != nil {
		t.Error(err)
	}
	if err := s.CompareAndSwap(t.Context(), "R", 1, newWrite("takeover")); !errors.Is(err, arbiter.ErrUnreachable) {
		t.Errorf("got %v, want ErrUnreachable", err)
	}
	if err := s.CompareAndSwap(t.Context(), "R", 1, newWrite("window")); err != nil {
		t.Error(err)
	}
	s.SetPlan(nil)
	if err := s.CompareAndSwap(t.Context(), "R", 2, newWrite("takeover")); err != nil {
		t.Error(err)
	}
}

func TestLatencyInVirtualTime(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		c := clock.NewRuntime()
		inner := arbiter.NewMemory()
		s := faulty.New(inner)
		s.SetPlan(func(faulty.Call) faulty.Fault {
			return faulty.Fault{Before: faulty.Delay(c, 3*time.Second), After: faulty.Delay(c, 4*time.Second)}
		})
		start := c.Now()
		var wg sync.WaitGroup
		wg.Go(func() {
			if err := s.CompareAndSwap(t.Context(), "k", 0, newWrite("x")); err != nil {
				t.Error(err)
			}
		})
		time.Sleep(2 * time.Second)
		if got := version(t, inner, "k"); got != 0 {
			t.Errorf("request in flight: got version %d, want 0", got)
		}
		time.Sleep(2 * time.Second)
		if got := version(t, inner, "k"); got != 1 {
			t.Errorf("response in flight: got version %d, want 1", got)
		}
		wg.Wait()
		if got := c.Now().Sub(start); got != 7*time.Second {
			t.Errorf("the call took %v, want 7s", got)
		}
	})
}

// The write takes effect only if it reached the store before the timeout.
func TestTimeoutInFlightIsUnknown(t *testing.T) {
	for _, tt := range []struct {
		timeout time.Duration
		version arbiter.Version
	}{{time.Second, 0}, {4 * time.Second, 1}} {
		bubble.Test(t, func(t *testing.T) {
			c := clock.NewRuntime()
			inner := arbiter.NewMemory()
			s := faulty.New(inner)
			s.SetPlan(func(faulty.Call) faulty.Fault {
				return faulty.Fault{Before: faulty.Delay(c, 3*time.Second), After: faulty.Delay(c, 3*time.Second)}
			})
			cause := errors.New("timeout")
			ctx, cancel := context.WithTimeoutCause(t.Context(), tt.timeout, cause)
			defer cancel()
			err := s.CompareAndSwap(ctx, "k", 0, newWrite("x"))
			if !errors.Is(err, arbiter.ErrUnknown) || !errors.Is(err, cause) {
				t.Errorf("got %v, want ErrUnknown and its cause", err)
			}
			if got := version(t, inner, "k"); got != tt.version {
				t.Errorf("after %v: got version %d, want %d", tt.timeout, got, tt.version)
			}
			ctx, cancel = context.WithTimeoutCause(t.Context(), tt.timeout, cause)
			defer cancel()
			if _, err := s.Load(ctx, "k"); !errors.Is(err, arbiter.ErrUnreachable) || !errors.Is(err, cause) {
				t.Errorf("load: got %v, want ErrUnreachable and its cause", err)
			}
		})
	}
}

func TestConcurrentUse(t *testing.T) {
	s := faulty.New(arbiter.NewMemory())
	kinds := []faulty.Kind{
		faulty.None, faulty.LostRequest, faulty.LostResponse, faulty.Late, faulty.Unreachable, faulty.Throttled,
	}
	var wg sync.WaitGroup
	for i := range 8 {
		wg.Go(func() {
			for n := range 200 {
				s.SetPlan(faulty.Next(kinds[(i+n)%len(kinds)]))
				r, err := s.Load(t.Context(), "k")
				if err == nil {
					_ = s.CompareAndSwap(t.Context(), "k", r.Version, newWrite("x"))
				}
				for _, l := range s.Late() {
					_ = l.Release(t.Context())
				}
			}
		})
	}
	wg.Wait()
}
