package client

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/holder"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// Each schedule produces two concurrent holders if and only if its rule is disabled.
func TestDisabledRulesBreakMutualExclusion(t *testing.T) {
	tests := []struct {
		name     string
		rule     rules.Rule
		schedule func(t *testing.T, c *cluster, r rules.Set) (twoAtOnce bool)
	}{
		{"TTL counts from the first send (S40)", rules.FirstSend, ttlCountedFromRetry},
		{"queued grant needs confirmation (S45)", rules.Confirm, unconfirmedGrantUsed},
		{"withdrawal is final (S47 a)", rules.AttemptFinal, grantAfterWithdraw},
		{"release is final (S47 b)", rules.AttemptFinal, retryAfterRelease},
		{"transfer is final (S47 c, S48)", rules.AttemptFinal, usedAfterTransfer},
		{"only valid leases are reclaimed (S46)", rules.ReclaimValid, reclaimedUnconfirmed},
		{"late responses are ignored (S13)", rules.LateResponse, revivedByLateReclaim},
		{"attempt IDs are random (S52)", rules.AttemptRandom, sharedSession},
	}
	for _, test := range tests {
		for _, on := range []bool{true, false} {
			t.Run(fmt.Sprintf("%s/%v", test.name, on), func(t *testing.T) {
				inBubble(t, func(t *testing.T, c *cluster) {
					var r rules.Set
					if !on {
						r = rules.Without(test.rule)
					}
					if got := test.schedule(t, c, r); got == on {
						t.Errorf("two concurrent holders: got %v, want %v", got, !on)
					}
				})
			})
		}
	}
}

// clientWith returns a client that breaks the rules that r disables. If there are none, it is an
// ordinary client.
func (c *cluster) clientWith(r rules.Set) *Client {
	k := c.client()
	if r != (rules.Set{}) {
		k.backend = &misbehavingBackend{Backend: c, client: k, rules: r}
	}
	return k
}

// misbehavingBackend tampers with its client and the client's requests.
type misbehavingBackend struct {
	leases.Backend
	client *Client
	rules  rules.Set
	latest atomic.Pointer[Lease] // of the latest attempt
}

func (b *misbehavingBackend) Open(
	ctx context.Context, id leases.ID, domain string, on func(leases.Event),
) (leases.Session, error) {
	s, err := b.Backend.Open(ctx, id, domain, on)
	return misbehavingSession{s, b}, err
}

type misbehavingSession struct {
	leases.Session
	*misbehavingBackend
}

// attemptID returns the ID to send. A client that reuses or counts its IDs repeats them.
func (s misbehavingSession) attemptID(id leases.ID) leases.ID {
	if s.rules.On(rules.AttemptFinal) && s.rules.On(rules.AttemptRandom) {
		return id
	}
	return leases.ID{1}
}

// Acquire gives a new attempt a holder that lacks the disabled rules.
func (s misbehavingSession) Acquire(ctx context.Context, req leases.AcquireRequest) (leases.Grant, error) {
	s.client.mu.Lock()
	l := s.client.active[req.Attempt]
	s.client.mu.Unlock()
	if s.latest.Swap(l) != l {
		l.step(func(h *holder.Holder, now clock.Instant) holder.Action {
			*h = holder.New(req.Name, req.TTL, s.rules)
			return h.Attempted(now)
		})
	}
	req.Attempt = s.attemptID(req.Attempt)
	g, err := s.Session.Acquire(context.WithoutCancel(ctx), req)
	if err == nil && ctx.Err() != nil { // the attempt has been withdrawn
		l.step(func(h *holder.Holder, now clock.Instant) holder.Action { return h.Granted(g, now) })
	}
	return g, err
}

func (s misbehavingSession) Withdraw(ctx context.Context, name string, attempt leases.ID) error {
	return s.Session.Withdraw(ctx, name, s.attemptID(attempt))
}

// Release ends the lease on the response, if the holder has not done so before the request.
func (s misbehavingSession) Release(ctx context.Context, h leases.Ref) error {
	defer s.latest.Load().step(released)
	return s.Session.Release(ctx, h)
}

func (s misbehavingSession) Transfer(ctx context.Context, h leases.Ref, to leases.ID) (bool, error) {
	defer s.latest.Load().step(released)
	return s.Session.Transfer(ctx, h, to)
}

func released(h *holder.Holder, _ clock.Instant) holder.Action { return h.Abandon(leases.ErrReleased) }

// valid reports whether l's context or its holder considers it valid.
func valid(l *Lease) bool {
	if l == nil {
		return false
	}
	err := l.Err()
	stage, _ := l.stage()
	return err == nil && l.Deadline() != 0 || stage == holder.Held
}

func bothValid(a, b *Lease) bool { return valid(a) && valid(b) }

func dropRenewals(c *cluster, l *Lease) {
	c.setFault(func(k call) fault { return fault{dropRequest: k.op == "renew" && k.token == l.Token()} })
}

// acquireAsync acquires x in the background, calls f and releases it.
func acquireAsync(t *testing.T, b *Client, f func(*Lease)) (done chan struct{}) {
	done = make(chan struct{})
	go func() {
		defer close(done)
		l := acquire(t, b, "x", WithTTL(30*time.Second))
		f(l)
		l.Release(context.Background())
	}()
	return done
}

func ttlCountedFromRetry(t *testing.T, c *cluster, r rules.Set) (two bool) {
	a, b := c.clientWith(r), c.client()
	defer closeClient(t, b)
	defer closeClient(t, a)
	c.setFault(first(1, "acquire", fault{dropResponse: true}))
	l := acquire(t, a, "x", WithTTL(8*time.Second))
	dropRenewals(c, l)
	<-acquireAsync(t, b, func(m *Lease) { two = bothValid(l, m) })
	l.Release(context.Background())
	return two
}

func unconfirmedGrantUsed(t *testing.T, c *cluster, r rules.Set) (two bool) {
	a, b, third := c.client(), c.clientWith(r), c.client()
	defer closeClient(t, third)
	defer closeClient(t, b)
	defer closeClient(t, a)
	l := acquire(t, a, "x")
	time.AfterFunc(time.Second, func() { l.Release(context.Background()) })
	m := acquire(t, b, "x", WithTTL(30*time.Second))
	waits := acquireAsync(t, third, func(n *Lease) { two = bothValid(m, n) })
	time.Sleep(8 * time.Second)
	m.Release(context.Background())
	<-waits
	return two
}

func grantAfterWithdraw(t *testing.T, c *cluster, r rules.Set) (two bool) {
	a, b := c.clientWith(r), c.client()
	defer closeClient(t, b)
	defer closeClient(t, a)
	c.setFault(func(k call) fault {
		switch {
		case k.op == "acquire" && k.n == 1:
			return fault{responseDelay: time.Second}
		case k.op == "withdraw":
			return fault{requestDelay: 1500 * time.Millisecond}
		}
		return fault{}
	})
	ctx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
	defer cancel()
	l, _ := a.Acquire(ctx, "x")
	if m, ok := a.backend.(*misbehavingBackend); ok {
		l = m.latest.Load()
	}
	<-acquireAsync(t, b, func(m *Lease) { two = bothValid(l, m) })
	if l != nil {
		l.step(released)
	}
	return two
}

func retryAfterRelease(t *testing.T, c *cluster, r rules.Set) (two bool) {
	a, b := c.clientWith(r), c.client()
	defer closeClient(t, b)
	defer closeClient(t, a)
	l := acquire(t, a, "x")
	c.setFault(first(1, "release", fault{requestDelay: time.Second}))
	released := make(chan error)
	go func() { released <- l.Release(context.Background()) }()
	time.Sleep(100 * time.Millisecond)
	waits := acquireAsync(t, b, func(*Lease) { time.Sleep(time.Second) })
	time.Sleep(100 * time.Millisecond)
	ctx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
	defer cancel()
	m, _ := a.Acquire(ctx, "x")
	time.Sleep(time.Second)
	two = m != nil && m.Err() == nil && c.holder("x") != m.Token()
	if m != nil {
		m.Release(context.Background())
	}
	<-released
	<-waits
	return two
}

func usedAfterTransfer(t *testing.T, c *cluster, r rules.Set) (two bool) {
	a, b := c.clientWith(r), c.client()
	defer closeClient(t, b)
	defer closeClient(t, a)
	l := acquire(t, a, "x")
	c.setFault(on("transfer", fault{responseDelay: 2 * time.Second}))
	waits := acquireAsync(t, b, func(m *Lease) { two = bothValid(l, m) })
	time.Sleep(100 * time.Millisecond)
	queue, err := a.Queue(t.Context(), "x")
	if err != nil || len(queue) != 1 {
		t.Fatalf("Queue: got %v, %v, want one waiter", queue, err)
	}
	l.Transfer(context.Background(), queue[0].ID)
	<-waits
	return two
}

func sharedSession(t *testing.T, c *cluster, r rules.Set) (two bool) {
	a, b := c.clientWith(r), c.clientWith(r)
	b.session = a.session
	defer closeClient(t, b)
	defer closeClient(t, a)
	l := acquire(t, a, "x")
	m, err := b.TryAcquire(t.Context(), "x")
	two = bothValid(l, m)
	if err == nil {
		m.Release(context.Background())
	}
	l.Release(context.Background())
	return two
}

// b's grant expires unconfirmed and the third client gets the lease. After a takeover, b reclaims
// first.
func reclaimedUnconfirmed(t *testing.T, c *cluster, r rules.Set) (two bool) {
	a, b, third := c.client(), c.clientWith(r), c.client()
	defer closeClient(t, third)
	defer closeClient(t, b)
	defer closeClient(t, a)
	l := acquire(t, a, "x")
	got := make(chan *Lease, 1)
	go func() { got <- acquire(t, b, "x", WithTTL(30*time.Second)) }()
	time.Sleep(100 * time.Millisecond)
	c.setFault(func(k call) fault {
		if k.op == "renew" && k.token == tokens.New(1, 2) {
			return fault{err: leases.ErrUnavailable}
		}
		return fault{}
	})
	waits := acquireAsync(t, third, func(n *Lease) {
		c.takeOver(leases.AddDrift(30 * time.Second))
		c.setFault(nil)
		time.Sleep(3 * time.Second)
		select {
		case m := <-got:
			two = bothValid(m, n)
			got <- m
		default:
		}
	})
	time.Sleep(100 * time.Millisecond)
	l.Release(context.Background())
	<-waits
	(<-got).Release(context.Background())
	return two
}

// a's lease expires while its reclaim is in transit. b gets the lease after the grace period. After
// a second takeover, the faulty cluster accepts the old reclaim.
func revivedByLateReclaim(t *testing.T, c *cluster, r rules.Set) (two bool) {
	const ttl = 16 * time.Second
	a, b := c.clientWith(r), c.client()
	defer closeClient(t, b)
	defer closeClient(t, a)
	c.arbiter.anyEpoch = true
	l := acquire(t, a, "x", WithTTL(ttl))
	grace := leases.AddDrift(ttl)
	c.takeOver(grace)
	again := grace + 200*time.Millisecond
	c.setFault(func(k call) fault {
		switch sent := time.Since(bubbleStart); {
		case k.op == "renew" && k.token == l.Token() && sent < leases.SubDrift(ttl)-1100*time.Millisecond:
			return fault{err: leases.ErrUnavailable}
		case k.op == "reclaim" && k.token == l.Token():
			return fault{requestDelay: again + time.Millisecond - sent}
		}
		return fault{}
	})
	<-acquireAsync(t, b, func(m *Lease) {
		time.Sleep(again - time.Since(bubbleStart))
		c.failBack()
		c.takeOver(leases.AddDrift(30 * time.Second))
		time.Sleep(100 * time.Millisecond)
		two = bothValid(l, m)
	})
	l.Release(context.Background())
	return two
}
