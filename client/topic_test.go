package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
)

func TestPublisherOrdersItsMessages(t *testing.T) {
	inStateBubble(t, func(t *testing.T, s *stateCluster, a *Client) {
		p := a.Publisher("stock")
		read := vclock.UpTo(vclock.Actor{9}, 4)
		first, err := p.Publish(t.Context(), []byte("one"))
		if err != nil || !first.Equal(vclock.UpTo(s.actor, 1)) {
			t.Errorf("got %v, %v, want the position after it", first, err)
		}
		second, err := p.Publish(t.Context(), []byte("two"), After(read), ConfirmedBy(peers.All))
		if err != nil || !second.Equal(read.Union(vclock.UpTo(s.actor, 2))) {
			t.Errorf("got %v, %v, want a position that includes the dependencies and both messages", second, err)
		}
		if _, err := p.Publish(t.Context(), []byte("three")); err != nil {
			t.Error(err)
		}
		if after := s.arrived[2].After; !after.Equal(vclock.Dots(vclock.Dot{Actor: s.actor, Counter: 2})) {
			t.Errorf("the third is after %v, want its publisher's last", after)
		}
		for i, m := range s.arrived {
			if m.ID.Count != uint64(i+1) || m.ID.Publisher != s.arrived[0].ID.Publisher {
				t.Errorf("message %d has the id %v", i+1, m.ID)
			}
		}
		if _, err := a.Publish(t.Context(), "stock", []byte("other")); err != nil ||
			s.arrived[3].ID.Publisher == s.arrived[0].ID.Publisher || s.arrived[3].ID.Count != 1 {
			t.Errorf("another publisher: got %v and the id %v", err, s.arrived[3].ID)
		}
	})
}

func TestPublishRetriesAreIdempotent(t *testing.T) {
	inStateBubble(t, func(t *testing.T, s *stateCluster, a *Client) {
		s.setFault(first(3, "publish", fault{responseDelay: time.Minute}))
		if _, err := a.Publisher("stock").Publish(within(t, time.Minute), []byte("one")); err != nil ||
			len(s.arrived) != 4 || len(s.messages) != 1 {
			t.Errorf("got %v, %d requests and %d messages, want one message", err, len(s.arrived), len(s.messages))
		}
	})
}

// An abandoned message may still arrive, so later messages use a new publisher ID. They remain
// ordered after the last known message.
func TestAbandonedPublishResetsPublisherID(t *testing.T) {
	inStateBubble(t, func(t *testing.T, s *stateCluster, a *Client) {
		p := a.Publisher("stock")
		if _, err := p.Publish(t.Context(), []byte("one")); err != nil {
			t.Fatal(err)
		}
		s.setFault(on("publish", fault{dropRequest: true}))
		_, err := p.Publish(within(t, time.Minute), []byte("lost"))
		mustBe(t, "a lost message", err, leases.ErrUnknownOutcome, context.DeadlineExceeded)
		s.setFault(nil)
		for i := range 2 {
			if _, err := p.Publish(t.Context(), []byte("next")); err != nil {
				t.Fatal(err)
			}
			m := s.arrived[len(s.arrived)-1]
			if m.ID.Publisher == s.arrived[0].ID.Publisher || m.ID.Count != uint64(i+1) ||
				!m.After.Has(vclock.Dot{Actor: s.actor, Counter: uint64(i + 1)}) {
				t.Errorf(
					"message %d has ID %v and follows %v, want a new publisher that follows the last known message",
					i+1, m.ID, m.After,
				)
			}
		}
		s.unconfirmed = true
		position, err := p.Publish(t.Context(), []byte("here only"))
		mustBe(t, "unconfirmed", err, peers.ErrUnconfirmed)
		if !position.Has(vclock.Dot{Actor: s.actor, Counter: 4}) {
			t.Errorf("the position is %v, want it after the message", position)
		}
		s.unconfirmed = false
		if _, err := p.Publish(t.Context(), []byte("on")); err != nil || s.arrived[len(s.arrived)-1].ID.Count != 4 {
			t.Errorf("after that: got %v and %v, want the same publisher", err, s.arrived[len(s.arrived)-1].ID)
		}
		s.setFault(on("publish", fault{err: &leases.ExhaustedError{Resource: "bytes"}}))
		_, err = p.Publish(within(t, time.Minute), nil)
		mustBe(t, "exhausted", err, leases.ErrExhausted)
	})
}

func publish(t *testing.T, p *Publisher, payloads ...string) {
	t.Helper()
	for _, payload := range payloads {
		if _, err := p.Publish(t.Context(), []byte(payload)); err != nil {
			t.Errorf("Publish: %v", err)
		}
	}
}

func TestSubscribeResumesWithoutGapsOrDuplicates(t *testing.T) {
	inStateBubble(t, func(t *testing.T, s *stateCluster, a *Client) {
		p := a.Publisher("stock")
		publish(t, p, "0", "1", "2")
		var got []string
		var last Message
		ctx, cancel := context.WithCancelCause(t.Context())
		ended := make(chan error)
		go func() {
			var last error
			for m, err := range a.Subscribe(ctx, "stock") {
				if last = err; err == nil {
					got = append(got, string(m.Payload))
				}
			}
			ended <- last
		}()
		for n := 3; n < 20; n++ {
			s.setFault(first(n, "subscribe", fault{err: leases.ErrUnavailable})) // some reconnects fail
			time.Sleep(10 * time.Second)
			publish(t, p, fmt.Sprint(n))
			s.sever()
		}
		time.Sleep(10 * time.Second)
		synctest.Wait()
		for i, payload := range got {
			if payload != fmt.Sprint(i) {
				t.Fatalf("got %q, want each once and in order", got)
			}
		}
		if len(got) != 20 {
			t.Errorf("got %d messages, want 20", len(got))
		}
		s.sever()
		time.Sleep(10 * time.Second)
		publish(t, p, "20")
		synctest.Wait()
		enough := errors.New("enough")
		cancel(enough)
		end := <-ended
		mustBe(t, "final error", end, enough)
		if errors.Is(end, errSevered) {
			t.Errorf("final error %v includes a failure that was recovered from", end)
		}
		for m, err := range a.Subscribe(t.Context(), "stock", UntilNewest(), FromPosition(vclock.UpTo(s.actor, 19))) {
			if err != nil {
				t.Fatal(err)
			}
			last = m
			got = append(got, string(m.Payload))
		}
		if rest := got[21:]; !slices.Equal(rest, []string{"19", "20"}) {
			t.Errorf("from a position: got %q, want only the later messages", rest)
		}
		if last.ID != (vclock.Dot{Actor: s.actor, Counter: 21}) || !last.Position.Equal(vclock.UpTo(s.actor, 21)) ||
			last.Node != "n1" || last.Site != "aws" || !last.At.Equal(time.UnixMilli(7)) {
			t.Errorf("got %+v", last)
		}
	})
}

func TestSubscribeReportsDiscardedMessages(t *testing.T) {
	inStateBubble(t, func(t *testing.T, s *stateCluster, a *Client) {
		publish(t, a.Publisher("stock"), "0", "1", "2")
		s.discarded = vclock.UpTo(s.actor, 2)
		s.setFault(first(3, "subscribe", fault{err: errSevered}))
		var got []Message
		both := a.Subscribe(within(t, time.Minute), "stock", UntilNewest())
		for range 2 { // the iterator is reusable
			for m, err := range both {
				if err != nil {
					t.Fatal(err)
				}
				got = append(got, m)
			}
		}
		if len(got) != 4 || !got[0].Missed.Equal(s.discarded) || got[0].Payload != nil ||
			string(got[1].Payload) != "2" || !got[0].Position.Equal(s.discarded) {
			t.Errorf("got %+v, want a gap and then the third message, twice", got)
		}
		if got[0].Concurrent(got[1]) || got[1].Concurrent(got[1]) {
			t.Error("a message is concurrent with itself or with a gap")
		}
	})
}

func TestMessageConcurrentFollowsDependencies(t *testing.T) {
	inStateBubble(t, func(t *testing.T, s *stateCluster, a *Client) {
		publish(t, a.Publisher("stock"), "0")
		publish(t, a.Publisher("stock"), "1")
		if _, err := a.Publish(t.Context(), "stock", nil, After(vclock.UpTo(s.actor, 1))); err != nil {
			t.Fatal(err)
		}
		var all []Message
		for m := range a.Subscribe(t.Context(), "stock", UntilNewest()) {
			all = append(all, m)
		}
		for _, c := range []struct {
			a, b int
			want bool
		}{{0, 1, true}, {1, 2, true}, {0, 2, false}, {2, 0, false}} {
			if got := all[c.a].Concurrent(all[c.b]); got != c.want {
				t.Errorf("messages %d and %d: concurrent is %v", c.a, c.b, got)
			}
		}
	})
}

func TestSubscribeEndsOnErrorBreakOrClose(t *testing.T) {
	ends := func(a *Client, ctx context.Context, topic string) (last error) {
		for _, err := range a.Subscribe(ctx, topic) {
			last = err
		}
		return last
	}
	for name, test := range map[string]struct {
		f    fault
		took time.Duration
		want []error
	}{
		"unavailable": {
			fault{err: &leases.UnavailableError{Reason: "starting"}},
			time.Minute,
			[]error{leases.ErrUnavailable, context.DeadlineExceeded},
		},
		"hung":    {fault{dropRequest: true}, time.Minute, []error{context.DeadlineExceeded}},
		"invalid": {fault{err: &leases.InvalidError{Field: "topic"}}, 0, []error{leases.ErrInvalid}},
	} {
		t.Run(name, func(t *testing.T) {
			inStateBubble(t, func(t *testing.T, s *stateCluster, a *Client) {
				s.setFault(on("subscribe", test.f))
				start := time.Now()
				mustBe(t, name, ends(a, within(t, time.Minute), "stock"), test.want...)
				if took := time.Since(start); took != test.took || len(s.callsOf("subscribe")) > 150 {
					t.Errorf("took %v and %d requests, want %v and at most 150",
						took, len(s.callsOf("subscribe")), test.took)
				}
			})
		})
	}
	// The loop body may break or close the client.
	inStateBubble(t, func(t *testing.T, s *stateCluster, a *Client) {
		publish(t, a.Publisher("stock"), "0", "1")
		for range a.Subscribe(t.Context(), "stock") {
			break
		}
		n := 0
		for _, err := range a.Subscribe(t.Context(), "stock") {
			if n++; n == 1 {
				closeClient(t, a)
			} else {
				mustBe(t, "after the close", err, leases.ErrClosed)
			}
		}
		if n != 2 {
			t.Errorf("%d iterations, want a message and an error", n)
		}
		mustBe(t, "afterwards", ends(a, t.Context(), "stock"), leases.ErrClosed)
	})
}

// A publisher whose earlier messages are gone reports that once, even if ctx ends first.
func TestPublisherReportsGapOnce(t *testing.T) {
	for _, limit := range []time.Duration{time.Second, time.Hour} {
		inStateBubble(t, func(t *testing.T, s *stateCluster, a *Client) {
			p := a.Publisher("stock")
			publish(t, p, "one")
			read := vclock.UpTo(vclock.Actor{9}, 4)
			s.setFault(on("publish", fault{err: &peers.BehindError{Missing: []string{"n3"}}}))
			began := time.Now()
			_, err := p.Publish(within(t, limit), []byte("two"), After(read))
			gap, ok := errors.AsType[*GapError](err)
			if !ok || !gap.Missing.Equal(read.Union(vclock.UpTo(s.actor, 1))) || time.Since(began) > 2*gapTimeout {
				t.Fatalf("got %v after %v, want a gap of both dependencies", err, time.Since(began))
			}
			s.setFault(nil)
			position, err := p.Publish(t.Context(), []byte("two"), After(read))
			if after := s.arrived[len(s.arrived)-1].After; err != nil || !after.IsEmpty() || !position.Covers(read) {
				t.Errorf("got %v, dependencies %v and position %v, want no dependencies and a position that covers %v",
					err, after, position, read)
			}
		})
	}
}

func TestPublisherWaitsBrieflyForEarlierMessages(t *testing.T) {
	inStateBubble(t, func(t *testing.T, s *stateCluster, a *Client) {
		s.setFault(first(2, "publish", fault{err: &peers.BehindError{}}))
		read := vclock.UpTo(vclock.Actor{9}, 4)
		if _, err := a.Publish(t.Context(), "stock", nil, After(read)); err != nil || !s.arrived[0].After.Equal(read) {
			t.Errorf("got %v and %v, want a message after %v", err, s.arrived, read)
		}
	})
}
