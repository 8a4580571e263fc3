package lessor

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
)

func TestGet(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		q := newQueueFixture(t, 2)
		free, err := q.lessor.Get(t.Context(), "y")
		if err != nil || free.Name != "y" || free.Held || free.Waiters != 0 {
			t.Errorf("a free name: got %+v, %v", free, err)
		}
		time.Sleep(10 * time.Second)
		s, err := q.lessor.Get(t.Context(), "x")
		if err != nil {
			t.Fatal(err)
		}
		if !s.Held || s.Token != q.grant.Token || s.TTL != time.Minute ||
			s.MaxRemaining != leases.AddDrift(time.Minute)-10*time.Second || s.Waiters != 2 || s.Broken ||
			!s.AcquiredAt.Equal(q.grant.AcquiredAt) {
			t.Errorf("a held name: got %+v", s)
		}
		if p, err := q.lessor.List(t.Context(), "x", "", 1); err != nil || len(p.Leases) != 1 ||
			p.Leases[0].Waiters != 2 {
			t.Errorf("the same name in a list: got %+v, %v, want 2 waiters", p, err)
		}
		release(q.holder, q.grant.Token)
		q.log.next().commit()
		entry := q.log.next()
		if s, err := q.lessor.Get(t.Context(), "x"); err != nil || s.Held || s.Waiters != 1 ||
			s.Last.Token != q.grant.Token || s.Last.Reason != leases.ReasonReleased {
			t.Errorf("a name that was released: got %+v, %v", s, err)
		}
		entry.apply()
		// The grant is in the table, but its deadline is not tracked yet.
		if s, err := q.lessor.Get(t.Context(), "x"); err != nil || !s.Held ||
			s.MaxRemaining != leases.AddDrift(time.Minute) {
			t.Errorf("a name that is just being granted: got %+v, %v, want at most %v",
				s, err, leases.AddDrift(time.Minute))
		}
		entry.close()
		synctest.Wait()
		if s, err := q.lessor.Get(t.Context(), "x"); err != nil || !s.Held ||
			s.MaxRemaining != leases.AddDrift(leases.FirstDeadline) {
			t.Errorf("a name granted from the queue: got %+v, %v, want at most %v",
				s, err, leases.AddDrift(leases.FirstDeadline))
		}
	})
}

func TestList(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		le, log, _ := startLessor(t)
		s := openSession(t, le)
		var all []string
		for i := range 25 {
			c := newRequest(0)
			c.Name = fmt.Sprintf("%c-%02d", 'a'+i%3, i)
			mustGrant(t, log, s, c)
			all = append(all, c.Name)
		}
		slices.Sort(all)
		for _, c := range []struct {
			prefix, after string
			limit         int
			from, to      int
			next          bool
		}{
			{"", "", leases.MaxPage, 0, 25, false},
			{"", "", 25, 0, 25, false},
			{"", "", 24, 0, 24, true},
			{"", all[23], 24, 24, 25, false},
			{"", all[24], 24, 25, 25, false},
			{"b", "", 3, 9, 12, true},
			{"b", all[11], 3, 12, 15, true},
			{"b", all[14], 3, 15, 17, false},
			{"b", "a-03", 1, 9, 10, true},
			{"b", "c-02", 1, 0, 0, false},
			{"z", "", 1, 0, 0, false},
		} {
			p, err := le.List(t.Context(), c.prefix, c.after, c.limit)
			if err != nil {
				t.Fatal(err)
			}
			var got []string
			for _, l := range p.Leases {
				if got = append(got, l.Name); !l.Held || l.MaxRemaining != leases.AddDrift(time.Minute) ||
					l.TTL != time.Minute || l.Token == 0 {
					t.Errorf("got %+v", l)
				}
			}
			if want := all[c.from:c.to]; !slices.Equal(got, want) {
				t.Errorf("%+v: got %v, want %v", c, got, want)
			}
			next := ""
			if c.next {
				next = all[c.to-1]
			}
			if p.Next != next || p.At != (leases.Position{Epoch: 1, Revision: 26}) {
				t.Errorf("%+v: got next %q at %v, want %q at 1/26", c, p.Next, p.At, next)
			}
		}
	})
}

func TestQueue(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		q := newQueueFixture(t, 0)
		if got, err := q.lessor.Queue(t.Context(), "x"); err != nil || len(got) != 0 {
			t.Errorf("empty queue: got %v, %v", got, err)
		}
		var want []leases.Waiter
		for i := range 3 {
			c := newRequest(leases.Forever)
			c.Owner = leases.Owner{Label: fmt.Sprint("worker ", i), PID: uint32(i)}
			q.addWaiter(c)
			time.Sleep(10 * time.Second)
			want = append(want, leases.Waiter{
				Position: i + 1, ID: q.waiterID(i), Owner: c.Owner, Waiting: time.Duration(3-i) * 10 * time.Second,
			})
		}
		goAcquire(t.Context(), q.waiter[1], q.requests[1]) // a retry keeps its position and waiting time
		got, err := q.lessor.Queue(t.Context(), "x")
		if err != nil || !slices.Equal(got, want) {
			t.Errorf("got %v, %v, want %v", got, err, want)
		}
	})
}

func TestReadsRequireQuorumCheck(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		q := newQueueFixture(t, 1)
		calls := map[string]func(context.Context) error{
			"get":   func(ctx context.Context) error { _, err := q.lessor.Get(ctx, "x"); return err },
			"list":  func(ctx context.Context) error { _, err := q.lessor.List(ctx, "", "", 10); return err },
			"queue": func(ctx context.Context) error { _, err := q.lessor.Queue(ctx, "x"); return err },
			"check": func(ctx context.Context) error {
				_, err := q.lessor.Check(ctx, leases.Ref{Name: "x", Token: q.grant.Token})
				return err
			},
		}
		for name, call := range calls {
			raftOf(q.lessor).quorum.check = func(context.Context) error { return leases.ErrNoQuorum }
			if err := call(t.Context()); !errors.Is(err, leases.ErrNoQuorum) {
				t.Errorf("%s without a quorum: got %v, want %v", name, err, leases.ErrNoQuorum)
			}
			confirmed := make(chan struct{})
			raftOf(q.lessor).quorum.check = func(context.Context) error { <-confirmed; return nil }
			ctx, leave := context.WithCancel(t.Context())
			got := make(chan error, 1)
			go func() { got <- call(ctx) }()
			synctest.Wait()
			leave()
			if err := received(t, got); !errors.Is(err, leases.ErrUnknownOutcome) {
				t.Errorf("%s, canceled: got %v, want %v", name, err, leases.ErrUnknownOutcome)
			}
			go func() { got <- call(t.Context()) }() // it needs a quorum check of its own
			synctest.Wait()
			close(confirmed)
			if err := received(t, got); err != nil {
				t.Errorf("%s: %v", name, err)
			}
		}
		q.end()
		synctest.Wait()
		for name, call := range calls {
			if err := call(t.Context()); !errors.Is(err, leases.ErrUnavailable) {
				t.Errorf("%s after the term: got %v, want %v", name, err, leases.ErrUnavailable)
			}
		}
	})
}
