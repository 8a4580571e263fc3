package lessor

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// startAcquire calls StartAcquire, which must succeed. The channel has room to detect a second
// response.
func startAcquire(t *testing.T, s *session, c leases.AcquireRequest) <-chan acquireResult {
	t.Helper()
	got := make(chan acquireResult, 2)
	if !s.StartAcquire(c, func(g leases.Grant, err error) { got <- acquireResult{g, err} }) {
		t.Fatal("StartAcquire: got false, want true")
	}
	return got
}

func startRelease(t *testing.T, s *session, token tokens.Token) <-chan error {
	t.Helper()
	got := make(chan error, 2)
	if !s.StartRelease(leases.Ref{Name: "x", Token: token}, func(err error) { got <- err }) {
		t.Fatal("StartRelease: got false, want true")
	}
	return got
}

func checkError(t *testing.T, got <-chan acquireResult, want error) {
	t.Helper()
	if a := received(t, got); !errors.Is(a.err, want) {
		t.Errorf("got %+v, %v, want %v", a.grant, a.err, want)
	}
}

// checkRepliedOnce commits all proposals and checks that every request got exactly one response.
func checkRepliedOnce[T any](t *testing.T, log *fakeLog, s *session, got ...<-chan T) {
	t.Helper()
	log.commitAll()
	for _, c := range got {
		if len(c) != 0 {
			t.Errorf("second response: %+v", <-c)
		}
	}
	s.lessor.mu.Lock()
	defer s.lessor.mu.Unlock()
	if n := len(s.pending); n != 0 {
		t.Errorf("got %d pending requests, want none", n)
	}
}

func TestAsyncCallsCompleteOnce(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		le, log, _ := startLessor(t)
		s := openSession(t, le)
		c := newRequest(leases.Forever)
		first, second := startAcquire(t, s, c), startAcquire(t, s, newRequest(leases.Forever))
		log.next().commit()
		a := received(t, first)
		if a.err != nil || a.grant.Token == 0 || a.grant.Waited || len(second) != 0 {
			t.Fatalf("got %+v, %v and %d responses to the second request", a.grant, a.err, len(second))
		}
		retry := startAcquire(t, s, c)
		log.commitAll()
		if again := received(t, retry); again.err != nil || again.grant.Token != a.grant.Token {
			t.Errorf("a retry: got %+v, %v, want the same token %v", again.grant, again.err, a.grant.Token)
		}
		released := startRelease(t, s, a.grant.Token)
		log.next().commit()
		if err := received(t, released); err != nil {
			t.Errorf("release: %v", err)
		}
		log.commitAll()
		if b := received(t, second); b.err != nil || b.grant.Token <= a.grant.Token || !b.grant.Waited {
			t.Errorf("the next waiter: got %+v, %v", b.grant, b.err)
		}
		late := startRelease(t, s, a.grant.Token)
		log.commitAll()
		if err := received(t, late); !errors.Is(err, leases.ErrNotHeld) {
			t.Errorf("a late release: got %v, want %v", err, leases.ErrNotHeld)
		}
		checkRepliedOnce(t, log, s, first, second, retry)
		checkRepliedOnce(t, log, s, released, late)
		checkIdle(t, le)
	})
}

func TestAsyncCallsDeferErrorsToBlockingCalls(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		le, log, end := startLessor(t)
		le.cfg.Limits = Limits{Inflight: 1, Waiters: 0, WaitersPerName: 0}
		s, closed := openSession(t, le), openSession(t, le)
		closed.Close()
		never := func(leases.Grant, error) { t.Error("unexpected callback") }
		checkRejected := func(reason string, s *session, c leases.AcquireRequest, want error) {
			t.Helper()
			if s.StartAcquire(c, never) {
				t.Errorf("%s: StartAcquire: got true, want false", reason)
			}
			got := goAcquire(t.Context(), s, c)
			log.commitAll()
			if a := received(t, got); !errors.Is(a.err, want) {
				t.Errorf("%s: Acquire: got %v, want %v", reason, a.err, want)
			}
		}
		checkReleaseRejected := func(reason string, s *session, h leases.Ref) {
			t.Helper()
			if s.StartRelease(h, func(err error) { never(leases.Grant{}, err) }) {
				t.Errorf("%s: StartRelease: got true, want false", reason)
			}
		}
		checkRejected("no name", s, leases.AcquireRequest{}, leases.ErrInvalid)
		checkReleaseRejected("no token", s, leases.Ref{Name: "x"})
		checkRejected("closed session", closed, newRequest(leases.Forever), leases.ErrClosed)
		checkReleaseRejected("closed session", closed, leases.Ref{Name: "x", Token: 1})

		other := newRequest(leases.Forever)
		other.Name = "y"
		first := startAcquire(t, s, other)
		if s.StartAcquire(newRequest(leases.Forever), never) {
			t.Error("more acquires than the limit: got true, want false")
		}
		log.commitAll()
		if a := received(t, first); a.err != nil {
			t.Fatal(a.err)
		}
		free := startAcquire(t, s, newRequest(0))
		log.commitAll()
		if a := received(t, free); a.err != nil {
			t.Errorf("a free name, without a wait: %v", a.err)
		}
		checkRejected("a taken name, without a wait", s, newRequest(0), leases.ErrHeld)
		checkRejected("no room in the queue", s, newRequest(leases.Forever), leases.ErrExhausted)
		if err := s.Withdraw(t.Context(), "", leases.NewID()); !errors.Is(err, leases.ErrInvalid) {
			t.Errorf("got %v, want %v", err, leases.ErrInvalid)
		}
		checkRepliedOnce(t, log, s, first, free)
		end()
		synctest.Wait()
		checkRejected("term ended", s, other, context.Canceled) // the cause set by end
		checkReleaseRejected("term ended", s, leases.Ref{Name: "x", Token: 1})
	})
}

// busySession has one acquire in the log, an acquire and a release behind it, and one queued
// acquire.
type busySession struct {
	session                 *session
	held                    leases.Grant
	logged, behind, waiting <-chan acquireResult
	release                 <-chan error
}

func newBusySession(t *testing.T, le *Lessor, log *fakeLog) busySession {
	t.Helper()
	b := busySession{session: openSession(t, le)}
	requests := make([]leases.AcquireRequest, 3)
	for i, name := range []string{"logged", "behind", "taken"} {
		requests[i] = newRequest(leases.Forever)
		requests[i].Name = name
	}
	other := requests[2]
	other.Attempt = leases.NewID()
	mustGrant(t, log, openSession(t, le), other)
	b.held = mustGrant(t, log, b.session, newRequest(0))
	b.waiting = startAcquire(t, b.session, requests[2])
	b.logged = startAcquire(t, b.session, requests[0])
	synctest.Wait()
	b.behind = startAcquire(t, b.session, requests[1])
	b.release = startRelease(t, b.session, b.held.Token)
	synctest.Wait()
	return b
}

func TestAsyncCallsFailWhenSessionCloses(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		le, log, _ := startLessor(t)
		b := newBusySession(t, le, log)
		b.session.Close()
		checkError(t, b.logged, leases.ErrUnknownOutcome)
		checkError(t, b.behind, leases.ErrUnknownOutcome)
		checkError(t, b.waiting, leases.ErrUnknownOutcome)
		if err := received(t, b.release); !errors.Is(err, leases.ErrUnknownOutcome) {
			t.Errorf("release: got %v, want %v", err, leases.ErrUnknownOutcome)
		}
		checkRepliedOnce(t, log, b.session, b.logged, b.behind, b.waiting)
		checkRepliedOnce(t, log, b.session, b.release)
		checkIdle(t, le)
		if le.find("logged") == nil || le.find("x") != nil {
			t.Error("proposed ops were not applied")
		}
	})
}

// Only ops that may have reached the log have an unknown outcome.
func TestAsyncCallsFailWhenTermEnds(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		le, log, end := startLessor(t)
		b := newBusySession(t, le, log)
		end()
		checkError(t, b.logged, leases.ErrUnknownOutcome)
		checkError(t, b.behind, leases.ErrUnavailable)
		checkError(t, b.waiting, leases.ErrUnavailable)
		if err := received(t, b.release); !errors.Is(err, leases.ErrUnavailable) {
			t.Errorf("release: got %v, want %v", err, leases.ErrUnavailable)
		}
		b.session.Close()
		synctest.Wait()
		checkRepliedOnce(t, log, b.session, b.logged, b.behind, b.waiting)
		checkRepliedOnce(t, log, b.session, b.release)
		checkIdle(t, le)
	})
}

func TestAsyncAcquireIsNotRequeuedAfterClose(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		le, log, _ := startLessor(t)
		s, other, first := openSession(t, le), openSession(t, le), newRequest(0)
		g := mustGrant(t, log, other, first)
		release(other, g.Token)
		released := log.next()
		proposeDirectly(le, other, first)
		released.commit()
		late := log.next()
		got := startAcquire(t, s, newRequest(leases.Forever))
		late.commit()
		entry := log.next()
		s.Close()
		checkError(t, got, leases.ErrUnknownOutcome)
		entry.commit()
		checkRepliedOnce(t, log, s, got)
		checkIdle(t, le)
	})
}

func TestAsyncAcquireCanBeWithdrawn(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		le, log, _ := startLessor(t)
		s := openSession(t, le)
		proposed, behind := newRequest(leases.Forever), newRequest(leases.Forever)
		first := startAcquire(t, s, proposed)
		synctest.Wait()
		second := startAcquire(t, s, behind)
		for _, c := range []leases.AcquireRequest{behind, proposed} {
			go s.Withdraw(context.Background(), "x", c.Attempt)
			synctest.Wait()
		}
		checkError(t, second, leases.ErrNotHeld)
		log.commitAll()
		if a := received(t, first); a.err != nil { // it was granted, and then withdrawn
			t.Errorf("got %v, want a grant", a.err)
		}
		if l := le.find("x"); l != nil {
			t.Errorf("held: %+v, want nothing", l)
		}
		if s.StartAcquire(proposed, func(leases.Grant, error) {}) {
			t.Error("a delayed duplicate: got true, want false")
		}
		checkRepliedOnce(t, log, s, first, second)
		checkIdle(t, le)
	})
}

// A retry on a new connection keeps the attempt's position, even after the old connection closes.
func TestAsyncRetryKeepsPosition(t *testing.T) {
	for _, waits := range []bool{false, true} {
		bubble.Test(t, func(t *testing.T) {
			le, log, _ := startLessor(t)
			s := openSession(t, le)
			again, err := le.open(s.id, leases.Info{}, func(leases.Event) {})
			if err != nil {
				t.Fatal(err)
			}
			var g leases.Grant
			if waits {
				g = mustGrant(t, log, s, newRequest(0))
			}
			c := newRequest(leases.Forever)
			old := startAcquire(t, s, c)
			retry := startAcquire(t, again, c)
			checkError(t, old, leases.ErrUnavailable)
			s.Close()
			synctest.Wait()
			if waits {
				release(again, g.Token)
			}
			log.commitAll()
			if a := received(t, retry); a.err != nil || a.grant.Waited != waits {
				t.Errorf("waits %v: got %+v, %v, want a grant", waits, a.grant, a.err)
			}
			checkRepliedOnce(t, log, s, old)
			checkRepliedOnce(t, log, again, retry)
			checkIdle(t, le)
		})
	}
}

func TestAsyncAcquireTimesOut(t *testing.T) {
	for _, c := range []struct {
		name   string
		action func(s, holder *session, g leases.Grant, log *fakeLog)
		want   error
	}{
		{"taken", func(*session, *session, leases.Grant, *fakeLog) {}, leases.ErrHeld},
		{"closed", func(s, _ *session, _ leases.Grant, _ *fakeLog) { s.Close() }, leases.ErrUnknownOutcome},
		{
			"granted", func(_, holder *session, g leases.Grant, log *fakeLog) {
				release(holder, g.Token)
				log.commitAll()
			}, nil,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				le, log, _ := startLessor(t)
				s, holder := openSession(t, le), openSession(t, le)
				g := mustGrant(t, log, holder, newRequest(0))
				got := startAcquire(t, s, newRequest(3*time.Second))
				time.Sleep(3*time.Second - 1)
				if synctest.Wait(); len(got) != 0 {
					t.Fatalf("responded too early: %+v", <-got)
				}
				c.action(s, holder, g, log)
				time.Sleep(time.Second)
				checkError(t, got, c.want)
				checkRepliedOnce(t, log, s, got)
				checkIdle(t, le)
			})
		})
	}
}

func TestAsyncRetryTimesOut(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		le, log, _ := startLessor(t)
		s := openSession(t, le)
		mustGrant(t, log, openSession(t, le), newRequest(0))
		c := newRequest(leases.Forever)
		old := startAcquire(t, s, c)
		c.Wait = 3 * time.Second
		retry := startAcquire(t, s, c)
		checkError(t, old, leases.ErrUnavailable)
		time.Sleep(4 * time.Second)
		checkError(t, retry, leases.ErrHeld)
		checkRepliedOnce(t, log, s, old, retry)
		checkIdle(t, le)
	})
}
