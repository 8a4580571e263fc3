package client

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

func checkpoint(t *testing.T, a *Client, l *Lease, opts ...CheckpointOption) *Checkpoint {
	t.Helper()
	k, err := a.Checkpoint(within(t, time.Minute), l, opts...)
	if err != nil {
		t.Fatalf("Checkpoint: %v", err)
	}
	return k
}

func put(t *testing.T, k *Checkpoint, data string) {
	t.Helper()
	if err := k.Put(within(t, time.Minute), []byte(data)); err != nil {
		t.Errorf("Put of %q: %v", data, err)
	}
}

func TestNextHolderResumesFromCheckpoint(t *testing.T) {
	inStateBubble(t, func(t *testing.T, s *stateCluster, a *Client) {
		l := acquire(t, a, "x")
		k := checkpoint(t, a, l)
		if k.Data() != nil || k.View().Winner != nil || k.Positions() != nil {
			t.Errorf("at first: got %q, want nothing", k.Data())
		}
		data := []byte("half")
		if err := k.Put(t.Context(), data); err != nil {
			t.Fatal(err)
		}
		data[0] = 'X' // Put must have copied it
		put(t, k, "whole")
		release(t, l)
		next := acquire(t, a, "x")
		n := checkpoint(t, a, next)
		if string(n.Data()) != "whole" {
			t.Errorf("the next holder reads %q, want what was put last", n.Data())
		}
		put(t, n, "and more")
		if err := n.Delete(t.Context()); err != nil || n.Data() != nil || !s.winner(n).Deleted {
			t.Errorf("Delete: got %v and then %q", err, n.Data())
		}
		put(t, n, "again")
		other := checkpoint(t, a, next, WithKey("other"), WithConfirmation(peers.All))
		put(t, other, "apart")
		of, err := a.CheckpointOf(t.Context(), "x", next.Token(), next.Proof()) // as a child process would
		if err != nil || string(of.Data()) != "again" {
			t.Errorf("CheckpointOf: got %q, %v", of.Data(), err)
		}
		var seen []string
		writers := map[checkpoints.Writer]bool{}
		for i, p := range s.puts {
			seen = append(seen, string(p.Data))
			writers[p.Writer] = true
			if want := []uint64{1, 2, 1, 2, 3, 1}[i]; p.N != want {
				t.Errorf("put %d: got sequence number %d, want %d", i, p.N, want)
			}
		}
		if want := []string{"half", "whole", "and more", "", "again", "apart"}; !slices.Equal(seen, want) ||
			len(writers) != 3 {
			t.Errorf("the puts were %q by %d writers, want %q by one for each handle", seen, len(writers), want)
		}
		if s.puts[0].Read != 0 || s.puts[1].Read != l.Token() || s.puts[2].Read != l.Token() ||
			s.puts[3].Read != next.Token() {
			t.Error("a put does not carry the token of the value it read")
		}
		if state := s.store.State(n.key); len(state.Versions) != 1 {
			t.Errorf("got %d versions, want 1", len(state.Versions))
		}
		release(t, next)
	})
}

func TestPutRetriesAreIdempotent(t *testing.T) {
	for name, f := range map[string]fault{
		"unavailable":   {err: &leases.UnavailableError{Reason: "cannot verify the token"}},
		"behind":        {err: &peers.BehindError{}},
		"response lost": {responseDelay: time.Minute},
		"lost":          {dropRequest: true},
		"unknown":       {err: leases.ErrUnknownOutcome},
	} {
		t.Run(name, func(t *testing.T) {
			inStateBubble(t, func(t *testing.T, s *stateCluster, a *Client) {
				l := acquire(t, a, "x")
				k := checkpoint(t, a, l)
				s.setFault(first(3, "put", f))
				put(t, k, "half")
				if len(s.callsOf("put")) != 4 || len(s.store.State(k.key).Versions) != 1 {
					t.Errorf("%d requests and %d versions, want 4 and one",
						len(s.callsOf("put")), len(s.store.State(k.key).Versions))
				}
				for _, p := range s.puts {
					if p.N != 1 || p.Writer != s.puts[0].Writer {
						t.Errorf("a retry differs from the original Put: %+v", p)
					}
				}
				release(t, l)
			})
		})
	}
}

func TestPutStopsOnPermanentErrorOrTimeout(t *testing.T) {
	inStateBubble(t, func(t *testing.T, s *stateCluster, a *Client) {
		l := acquire(t, a, "x")
		k := checkpoint(t, a, l)
		for _, err := range []error{
			&checkpoints.StaleError{Lease: "x", Token: 1, Known: 2}, &leases.ExhaustedError{Resource: "bytes"},
			&leases.InvalidError{Field: "n"},
		} {
			before := len(s.callsOf("put"))
			s.setFault(on("put", fault{err: err}))
			if got := k.Put(within(t, time.Minute), []byte("half")); !errors.Is(got, err) ||
				len(s.callsOf("put")) != before+1 {
				t.Errorf("%v: got %v after %d requests, want no delay", err, got, len(s.callsOf("put"))-before)
			}
			if k.Data() != nil {
				t.Errorf("%v: Data returns the unsaved value %q", err, k.Data())
			}
		}
		s.setFault(on("put", fault{err: &leases.UnavailableError{Reason: "starting"}}))
		start := time.Now()
		mustBe(t, "unavailable", k.Put(within(t, time.Minute), []byte("half")), leases.ErrUnavailable,
			context.DeadlineExceeded)
		if took := time.Since(start); took != time.Minute {
			t.Errorf("it took %v, want a minute", took)
		}
		s.setFault(nil)
		put(t, k, "half")
		if n := s.puts[len(s.puts)-1].N; n != 5 {
			t.Errorf("got sequence number %d, want an unused one", n)
		}
		release(t, l)
	})
}

func TestUnconfirmedPutBecomesCurrentValue(t *testing.T) {
	inStateBubble(t, func(t *testing.T, s *stateCluster, a *Client) {
		l := acquire(t, a, "x")
		k := checkpoint(t, a, l)
		s.unconfirmed = true
		for _, data := range []string{"half", "more"} {
			err := k.Put(t.Context(), []byte(data))
			var stored *peers.UnconfirmedError
			if !errors.As(err, &stored) || stored.Receipt.Missing[0] != "n2" || string(k.Data()) != data {
				t.Errorf("got %v and %q, want an UnconfirmedError and the new data", err, k.Data())
			}
		}
		s.unconfirmed = false
		put(t, k, "whole")
		if v := s.store.State(k.key).Versions; len(v) != 1 || len(s.callsOf("put")) != 3 {
			t.Errorf("got %d versions after %d requests, want 1 and 3", len(v), len(s.callsOf("put")))
		}
		release(t, l)
	})
}

func TestReadWaitsUntilComplete(t *testing.T) {
	inStateBubble(t, func(t *testing.T, s *stateCluster, a *Client) {
		l := acquire(t, a, "x")
		put(t, checkpoint(t, a, l), "half")
		s.missing = []string{"n2", "n3"}
		start := time.Now()
		_, err := a.Checkpoint(within(t, time.Minute), l)
		var incomplete *checkpoints.IncompleteError
		if !errors.As(err, &incomplete) || !slices.Equal(incomplete.Missing, s.missing) ||
			!errors.Is(err, context.DeadlineExceeded) || time.Since(start) != time.Minute {
			t.Errorf("got %v after %v, want the missing members after a minute", err, time.Since(start))
		}
		k, err := a.Checkpoint(within(t, time.Minute), l, WithAnyRead())
		if err != nil || string(k.Data()) != "half" || k.Complete() {
			t.Errorf("WithAnyRead: got %v and %q, want the incomplete result", err, k.Data())
		}
		s.setFault(on("read", fault{err: leases.ErrUnavailable}))
		_, err = a.Checkpoint(within(t, time.Minute), l, WithAnyRead())
		mustBe(t, "WithAnyRead without any node", err, leases.ErrUnavailable)
		s.setFault(nil)
		go func() { // the missing members return
			time.Sleep(20 * time.Second)
			s.mu.Lock()
			s.missing = nil
			s.mu.Unlock()
		}()
		start = time.Now()
		if k := checkpoint(t, a, l, WithAnyRead()); !k.Complete() || time.Since(start) < 20*time.Second ||
			time.Since(start) > 25*time.Second {
			t.Errorf("took %v, complete %t, want a complete read soon after 20s", time.Since(start), k.Complete())
		}
		release(t, l)
	})
}

// staleCheckpoints serves a fixed read result.
type staleCheckpoints struct {
	checkpoints.Backend
	found checkpoints.ReadResult
}

func (s *staleCheckpoints) Get(
	context.Context, checkpoints.Key, checkpoints.ReadRequest,
) (checkpoints.ReadResult, error) {
	return s.found, nil
}

func TestPutAfterIncompleteReadOutranksEarlierPuts(t *testing.T) {
	inStateBubble(t, func(t *testing.T, s *stateCluster, a *Client) {
		l := acquire(t, a, "x")
		defer release(t, l)
		earlier, k := checkpoint(t, a, l), checkpoint(t, a, l, WithAnyRead())
		for _, data := range []string{"1", "2", "3"} {
			put(t, earlier, data)
		}
		stale := &staleCheckpoints{k.backend, checkpoints.ReadResult{View: k.View(), Missing: []string{"n2"}}}
		k.backend = stale
		if err := k.Read(within(t, time.Minute)); err != nil {
			t.Fatal(err)
		}
		for _, stale.found.MinToken = range []tokens.Token{0, l.Token() + 1} {
			mustBe(t, "unknown n", k.Put(within(t, time.Minute), []byte("4")), checkpoints.ErrIncomplete)
		}
		if len(s.puts) != 3 {
			t.Errorf("got %d puts, want only the earlier 3", len(s.puts))
		}
		stale.found.View.N, stale.found.MinToken = 3, l.Token() // the read is still incomplete
		if put(t, k, "4"); string(s.winner(k).Data) != "4" {
			t.Errorf("got %q, want the last put", s.winner(k).Data)
		}

		s.missing = []string{"n2"}
		put(t, checkpoint(t, a, l, WithAnyRead(), WithConfirmation(peers.Local)), "5")
		put(t, checkpoint(t, a, l, WithAnyRead(), withSoleWriter(), WithKey("other")), "1")
	})
}

func TestTakeResolvesSibling(t *testing.T) {
	inStateBubble(t, func(t *testing.T, s *stateCluster, a *Client) {
		l := acquire(t, a, "x")
		one, two := checkpoint(t, a, l), checkpoint(t, a, l)
		put(t, one, "one")
		put(t, one, "one more")
		put(t, two, "two") // concurrent with the writes above
		if err := two.Read(t.Context()); err != nil || string(two.Data()) != "one more" || len(two.View().Others) != 1 {
			t.Fatalf("got %v, %q and %+v, want one sibling", err, two.Data(), two.View().Others)
		}
		put(t, two, "next") // the sibling remains
		if n := len(two.View().Others); n != 1 {
			t.Fatalf("got %d siblings after a put, want 1", n)
		}
		other := two.View().Others[0].Dot
		mustBe(t, "unknown version", two.Take(t.Context(), vclock.Dot{Actor: vclock.Actor{9}, Counter: 1}),
			leases.ErrInvalid)
		s.setFault(on("put", fault{err: &checkpoints.StaleError{Lease: "x", Token: 1, Known: 2}}))
		mustBe(t, "rejected Take", two.Take(t.Context(), other), checkpoints.ErrStale)
		s.setFault(nil)
		put(t, two, "next again")
		if n := len(s.store.State(two.key).Versions); n != 2 {
			t.Errorf("got %d versions after a rejected Take, want 2", n)
		}
		s.unconfirmed = true
		mustBe(t, "unconfirmed Take", two.Take(t.Context(), other), peers.ErrUnconfirmed)
		s.unconfirmed = false
		if string(two.Data()) != "two" || len(two.View().Others) != 0 || len(s.store.State(two.key).Versions) != 1 {
			t.Errorf("after a take: got %q, %d others and %d versions, want the one that was taken",
				two.Data(), len(two.View().Others), len(s.store.State(two.key).Versions))
		}
		release(t, l)
	})
}

func TestCheckpointPositionsRoundTrip(t *testing.T) {
	inStateBubble(t, func(t *testing.T, s *stateCluster, a *Client) {
		l := acquire(t, a, "x")
		k := checkpoint(t, a, l)
		positions := map[string]Position{
			"stock": vclock.UpTo(vclock.Actor{7}, 9), "orders": {}, "a \"topic\"\n": vclock.UpTo(vclock.Actor{8}, 1),
		}
		equal := func(got map[string]Position) bool { return maps.EqualFunc(got, positions, Position.Equal) }
		for _, data := range []string{"line one\nline two", "", "coordd-positions/1 {}\nx", "\n", "\x00\xff"} {
			if err := k.PutWith(t.Context(), []byte(data), positions); err != nil || string(k.Data()) != data ||
				!equal(k.Positions()) {
				t.Errorf("%q: got %v, %q and %v", data, err, k.Data(), k.Positions())
			}
			n := checkpoint(t, a, l)
			if string(n.Data()) != data || !equal(n.Positions()) {
				t.Errorf("%q: read %q and %v", data, n.Data(), n.Positions())
			}
			clear(n.Positions()) // must be a copy
			if !equal(n.Positions()) {
				t.Error("the positions are shared")
			}
			if stored := string(s.winner(k).Data); !strings.HasPrefix(stored, "coordd-positions/1 {") ||
				!strings.HasSuffix(stored, "}\n"+data) {
				t.Errorf("%q is stored as %q", data, stored)
			}
			// Values without positions round-trip even if they look like a header.
			put(t, k, data)
			if n := checkpoint(t, a, l); string(n.Data()) != data || len(n.Positions()) != 0 {
				t.Errorf("plain %q: read %q and %v", data, n.Data(), n.Positions())
			}
			if stored := string(s.winner(k).Data); !strings.HasPrefix(data, "coordd-positions/") && stored != data {
				t.Errorf("plain %q is stored as %q", data, stored)
			}
		}
		if err := k.PutWith(t.Context(), make([]byte, checkpoints.MaxValue), positions); !errors.Is(err,
			leases.ErrExhausted) {
			t.Errorf("a value that is too long with its positions: got %v", err)
		}
		release(t, l)
	})
}

func TestSplitValueRejectsMalformedHeader(t *testing.T) {
	good := `{"stock":"` + vclock.UpTo(vclock.Actor{7}, 9).String() + `"}`
	if data, positions, err := SplitValue([]byte("coordd-positions/1 " + good + "\nhalf")); err != nil ||
		string(data) != "half" || len(positions) != 1 {
		t.Errorf("got %q, %v, %v", data, positions, err)
	}
	for _, value := range []string{
		"coordd-positions/", "coordd-positions/1", "coordd-positions/1 " + good,
		"coordd-positions/2 " + good + "\nhalf", "coordd-positions/1\n", "coordd-positions/1 null\nx",
		"coordd-positions/1 []\nx", `coordd-positions/1 {"stock":"x"}` + "\n", `coordd-positions/1 {"stock":1}` + "\n",
		"coordd-positions/1 " + good + "x\n", "coordd-positions/01 {}\n",
	} {
		if data, positions, err := SplitValue([]byte(value)); !errors.Is(err, leases.ErrInvalid) || data != nil ||
			positions != nil {
			t.Errorf("%q: got %q, %v, %v, want it rejected", value, data, positions, err)
		}
	}
	for _, value := range []string{
		"", "coordd-position/1 {}\n", "x coordd-positions/1 {}\n", " coordd-positions/1 {}\n",
	} {
		if data, positions, err := SplitValue([]byte(value)); err != nil || string(data) != value || positions != nil {
			t.Errorf("%q: got %q, %v, %v, want it plain", value, data, positions, err)
		}
	}
}

func TestCheckpointFailsIfInvalidClosedOrUnsupported(t *testing.T) {
	inStateBubble(t, func(t *testing.T, s *stateCluster, a *Client) {
		_, err := a.CheckpointOf(t.Context(), "@x", 1, leases.Proof{})
		mustBe(t, "invalid lease name", err, leases.ErrInvalid)
		_, err = a.CheckpointOf(t.Context(), "x", 1, leases.Proof{}, WithKey("a b"))
		mustBe(t, "invalid key", err, leases.ErrInvalid)
		l := acquire(t, a, "x")
		k := checkpoint(t, a, l)
		release(t, l)
		s.setFault(everything(fault{dropRequest: true}))
		closeClient(t, a)
		mustBe(t, "Put afterwards", k.Put(t.Context(), nil), leases.ErrClosed)
		mustBe(t, "Read afterwards", k.Read(t.Context()), leases.ErrClosed)
	})
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		_, err := a.CheckpointOf(t.Context(), "x", 1, leases.Proof{})
		mustBe(t, "a backend without checkpoints", err, leases.ErrUnavailable)
		_, err = a.Publish(t.Context(), "stock", nil)
		mustBe(t, "a backend without topics", err, leases.ErrUnavailable)
	})
}

// Tries just before the deadline time out. Their errors must not hide the missing members.
func TestReadKeepsErrorFromBeforeDeadline(t *testing.T) {
	inStateBubble(t, func(t *testing.T, s *stateCluster, a *Client) {
		l := acquire(t, a, "x")
		s.missing = []string{"n2", "n3"}
		for range 20 { // retry times are random
			ctx := within(t, 400*time.Millisecond)
			s.setFault(func(k call) fault {
				if end, _ := ctx.Deadline(); k.op == "read" && time.Until(end) < 100*time.Millisecond {
					return fault{err: &leases.UnavailableError{Reason: "no response in time"}}
				}
				return fault{}
			})
			_, err := a.Checkpoint(ctx, l)
			mustBe(t, "a read that is not complete", err, checkpoints.ErrIncomplete, context.DeadlineExceeded)
			if !strings.Contains(err.Error(), "n2, n3") || errors.Is(err, leases.ErrUnavailable) {
				t.Errorf("got %q, want the missing members", err)
			}
		}
		s.setFault(nil)
		release(t, l)
	})
}
