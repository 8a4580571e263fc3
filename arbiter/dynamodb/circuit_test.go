package dynamodb

import (
	"context"
	"errors"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases/clock"
)

func TestCircuitOpensAndRecovers(t *testing.T) {
	inBubble(t, call.hang, func(t *testing.T, s *Store, n *network, c clock.Clock) {
		if got := s.circuit.Stats().State; got != stateUnused {
			t.Errorf("got state %s, want %s", got, stateUnused)
		}
		for i := range openThreshold {
			if _, err := s.Load(t.Context(), "k"); !errors.Is(err, arbiter.ErrUnreachable) {
				t.Fatal(err)
			}
			want := stateFailing
			if i == openThreshold-1 {
				want = stateOpen
			}
			if h := s.circuit.Stats(); h.State != want || h.Failures != i+1 || h.Err == nil {
				t.Errorf("after %d calls: got %+v, want state %s", i+1, h, want)
			}
		}

		// Until the next probe, every call fails immediately with a definite error.
		begin, sent := c.Now(), n.count("PutItem")
		for range 50 {
			err := s.CompareAndSwap(t.Context(), "k", 0, write("x"))
			if !errors.Is(err, arbiter.ErrUnreachable) || errors.Is(err, arbiter.ErrUnknown) || !strings.Contains(err.Error(), "not sent after 3 consecutive failures") {
				t.Fatalf("got %v, want ErrUnreachable from the open circuit", err)
			}
		}
		if took := c.Now().Sub(begin); took != 0 || n.count("PutItem") != sent {
			t.Errorf("50 calls took %v and %d requests, want none", took, n.count("PutItem")-sent)
		}
		if got := s.circuit.Stats().Skipped; got != 50 {
			t.Errorf("got %d skipped calls, want 50", got)
		}

		// With many callers, probes run one at a time and take 1.5 s each.
		var wg sync.WaitGroup
		n.handle(func(l call) (*http.Response, error) { return l.hang() })
		for end := c.Now().Add(10 * time.Second); c.Now().Before(end); time.Sleep(10 * time.Millisecond) {
			for range 5 {
				wg.Go(func() { _, _ = s.Load(t.Context(), "k") })
			}
		}
		wg.Wait()
		if got := n.count("GetItem"); got < 10 || got > 16 {
			t.Errorf("got %d requests in 10s, want 2 every 1.5s", got)
		}

		// The first successful probe closes the circuit.
		n.handle(func(l call) (*http.Response, error) { return l.respond(200, `{}`) })
		time.Sleep(probeInterval)
		for range 5 {
			if _, err := s.Load(t.Context(), "k"); err != nil {
				t.Error(err)
			}
		}
		if h := s.circuit.Stats(); h.State != stateHealthy || h.Failures != 0 || h.Err != nil {
			t.Errorf("got %+v, want a healthy state", h)
		}
	})
}

func TestOneProbeAtATime(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		c := newCircuit(clock.NewRuntime(), discard)
		timeout := errors.New("timeout")
		for range openThreshold {
			if probe, err := c.begin(); probe || err != nil {
				t.Fatal(probe, err)
			}
			c.end(false, lost, timeout)
		}
		time.Sleep(probeInterval)
		if probe, err := c.begin(); !probe || err != nil {
			t.Fatalf("got %v, %v, want a probe", probe, err)
		}
		time.Sleep(10 * probeInterval)
		if _, err := c.begin(); err == nil {
			t.Error("admitted a second concurrent probe")
		}
		c.abandon(true) // the caller canceled
		if probe, err := c.begin(); !probe || err != nil {
			t.Errorf("got %v, %v, want the next probe", probe, err)
		}
		c.end(true, retryable, timeout)
		if h := c.Stats(); h.State != stateOpen || h.Failures != openThreshold+1 {
			t.Errorf("got %+v, want an open circuit", h)
		}
	})
}

// A rejection shows that the store responds, so it also closes an open circuit.
func TestRejectionsDoNotOpenTheCircuit(t *testing.T) {
	inBubble(t, func(l call) (*http.Response, error) { return l.exception(400, "AccessDeniedException") },
		func(t *testing.T, s *Store, n *network, _ clock.Clock) {
			for range 10 {
				if _, err := s.Load(t.Context(), "k"); !errors.Is(err, arbiter.ErrUnreachable) {
					t.Fatal(err)
				}
			}
			if h := s.circuit.Stats(); h.State != stateFailing || h.Failures != 10 || n.count("GetItem") != 10 {
				t.Errorf("got %+v after %d requests, want 10 failures and requests", h, n.count("GetItem"))
			}
		})
	bubble.Test(t, func(t *testing.T) {
		c := newCircuit(clock.NewRuntime(), discard)
		for range openThreshold {
			c.end(false, lost, errors.New("timeout"))
		}
		c.end(false, rejected, errors.New("no permission"))
		if h := c.Stats(); h.State != stateFailing {
			t.Errorf("got %+v, want a failing state", h)
		}
	})
}

func TestCircuitCountsTimeoutsButNotCancellations(t *testing.T) {
	inBubble(t, func(l call) (*http.Response, error) { return l.hang() }, func(t *testing.T, s *Store, _ *network, _ clock.Clock) {
		for range 2 * openThreshold {
			ctx, cancel := context.WithCancel(t.Context())
			time.AfterFunc(100*time.Millisecond, cancel)
			_, _ = s.Load(ctx, "k")
		}
		if got := s.circuit.Stats().State; got != stateUnused {
			t.Errorf("after cancellations: got state %s, want %s", got, stateUnused)
		}
		for range openThreshold {
			ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
			_, _ = s.Load(ctx, "k")
			cancel()
		}
		if got := s.circuit.Stats().State; got != stateOpen {
			t.Errorf("after timeouts: got state %s, want %s", got, stateOpen)
		}
	})
}
