package nodetest

import (
	"context"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// fencedStore rejects writes whose token is lower than one it has accepted.
type fencedStore struct {
	mu       sync.Mutex // guards the fields below
	newest   map[string]tokens.Token
	rejected map[tokens.Token]string // client name by token
}

func (r *fencedStore) write(clientName, name string, t tokens.Token) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if t < r.newest[name] {
		r.rejected[t] = clientName
		return
	}
	r.newest[name] = t
}

// duplicator picks Release and Transfer requests to send a second time, later.
type duplicator struct {
	pending sync.WaitGroup

	mu   sync.Mutex // guards rand
	rand *rand.Rand
}

// next returns a random delay and whether to duplicate the request.
func (k *duplicator) next() (later time.Duration, again bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	return time.Duration(k.rand.Int64N(int64(4 * time.Second))), k.rand.IntN(3) == 0
}

type duplicatingBackend struct {
	leases.Backend
	copies *duplicator
}

func (k duplicatingBackend) Open(
	ctx context.Context, id leases.ID, domain string, on func(leases.Event),
) (leases.Session, error) {
	s, err := k.Backend.Open(ctx, id, domain, on)
	if err != nil {
		return nil, err
	}
	return &duplicatingSession{s, k, id}, nil
}

type duplicatingSession struct {
	leases.Session
	backend duplicatingBackend
	id      leases.ID
}

func (s *duplicatingSession) Release(ctx context.Context, h leases.Ref) error {
	_, err := s.send(ctx, releasing(h))
	return err
}

func (s *duplicatingSession) Transfer(ctx context.Context, h leases.Ref, to leases.ID) (bool, error) {
	return s.send(ctx, transferring(h, to))
}

func (s *duplicatingSession) send(ctx context.Context, e endRequest) (bool, error) {
	transferred, err := e(ctx, s.Session)
	if later, again := s.backend.copies.next(); again {
		s.backend.copies.pending.Go(func() { sendLater(s.backend.Backend, later, s.id, e) })
		err = duplicatedError(err)
	}
	return transferred, err
}

// breaker breaks random leases until ctx is done.
func (l *load) breaker(ctx context.Context, o *Operator, r *rand.Rand) {
	upTo := func(d time.Duration) time.Duration { return time.Duration(r.Int64N(int64(d))) }
	c := l.c
	for ctx.Err() == nil {
		pause(ctx, 200*time.Millisecond+upTo(l.ttl/2))
		leader, ok := c.Serving()
		if !ok {
			continue
		}
		callCtx, cancel := context.WithTimeout(ctx, 2*time.Second)
		s, err := c.Node(leader).Get(callCtx, []string{"x0", "x1"}[r.IntN(2)])
		now, cut, again := r.IntN(2) == 0, r.IntN(2) == 0, time.Duration(0)
		if r.IntN(2) == 0 {
			again = 1 + upTo(2*l.ttl)
		}
		if err == nil && s.Held {
			host := s.Owner.Label
			if now && cut { // keep the holder from learning of the break
				c.Partition([]string{host}, c.nodes(0, 1, 2))
			}
			_, _ = o.Break(callCtx, leader, leases.Ref{Name: s.Name, Token: s.Token}, now, again)
			if now && cut {
				pause(ctx, upTo(l.ttl))
				c.healAll([]string{host}, c.nodes(0, 1, 2))
				c.healAll(c.nodes(0, 1, 2), []string{host})
			}
		}
		cancel()
	}
}

// staleWrites counts the tokens that a fencedStore has rejected, across all runs.
var staleWrites atomic.Int64

// Leases are broken and transferred during leader changes, partitions and duplicate requests.
// Holders may overlap only after an immediate break, and fencing must then reject the old one (W7,
// W8, S48, S51).
var breaksAndTransfers = scenario{
	config: Config{ElectionTimeout: 500 * time.Millisecond},
	run: func(c *Cluster) {
		const ttl = 3 * time.Second
		late := &duplicator{rand: rand.New(rand.NewPCG(c.cfg.Seed, 3))}
		store := &fencedStore{newest: map[string]tokens.Token{}, rejected: map[tokens.Token]string{}}
		l := &load{c: c, names: 2, ttl: ttl}
		l.backend = func(b leases.Backend) leases.Backend { return duplicatingBackend{b, late} }
		l.hold = func(ctx context.Context, k *Client, h *Hold, r *rand.Rand) { l.write(ctx, k, h, r, store) }
		l.start(6)
		o := c.Operator("operator")
		ctx, stop := context.WithCancel(context.Background())
		var breaking sync.WaitGroup
		breaking.Go(func() { l.breaker(ctx, o, rand.New(rand.NewPCG(c.cfg.Seed, 4))) })
		for range 4 {
			time.Sleep(c.between(0, 2*ttl))
			i := c.Leader()
			switch c.Rand.IntN(4) {
			case 0:
				c.Partition(c.nodes(i), c.others(i))
				time.Sleep(c.between(0, 2*ttl))
				c.HealAll()
			case 1:
				c.Crash(i)
				time.Sleep(c.between(0, ttl))
				c.Restart(i)
			case 2:
				c.Stop(i)
				c.Restart(i)
			case 3:
				c.cutAll(c.nodes(i), []string{c.someClient()})
				time.Sleep(c.between(0, ttl))
				c.HealAll()
			}
		}
		c.HealAll()
		c.WaitVoters()
		time.Sleep(2 * ttl)
		stop()
		breaking.Wait()
		l.end()
		late.pending.Wait()
		c.checkRejections(store)
	},
	minCounts: history.Counts{Grants: 10, Renewals: 10, Releases: 3, Transfers: 1, Breaks: 3},
}

// write uses the lease's token for a while, then releases the lease or transfers it to a waiter.
func (l *load) write(ctx context.Context, k *Client, h *Hold, r *rand.Rand, store *fencedStore) {
	upTo := func(d time.Duration) time.Duration { return time.Duration(r.Int64N(int64(d))) }
	for until := time.Now().Add(upTo(2 * l.ttl)); h.Err() == nil && time.Now().Before(until); {
		store.write(k.Name, h.Name(), h.Token())
		pause(h.Context(), upTo(300*time.Millisecond))
	}
	callCtx, cancel := context.WithTimeout(ctx, upTo(l.ttl))
	defer cancel()
	if r.IntN(2) == 0 && h.Err() == nil {
		if w, err := k.Queue(callCtx, h.Name()); err == nil && len(w) > 0 && h.Err() == nil {
			_, _ = h.Transfer(callCtx, w[r.IntN(len(w))].ID)
			return
		}
	}
	_ = h.Release(callCtx)
}

// checkRejections checks that the store rejected only tokens that were broken immediately.
func (c *Cluster) checkRejections(store *fencedStore) {
	freed := map[tokens.Token]bool{}
	for _, e := range c.History.History().Events {
		if e.Kind == history.Break && e.Now {
			freed[e.Token] = true
		}
	}
	store.mu.Lock()
	defer store.mu.Unlock()
	staleWrites.Add(int64(len(store.rejected)))
	for t, clientName := range store.rejected {
		if !freed[t] {
			c.Violationf("%s used token %v after a higher one", clientName, t)
		}
	}
}

func TestSafeUnderBreaksAndTransfers(t *testing.T) {
	explore(t, breaksAndTransfers)
	for seed := seeds(t); staleWrites.Load() == 0 && seed < searchLimit; seed++ {
		breaksAndTransfers.verify(t, seed)
	}
	t.Logf("stale writes rejected: %d", staleWrites.Load())
	if staleWrites.Load() == 0 {
		t.Error("no stale write was rejected, so immediate breaks were not exercised")
	}
}

func TestDuplicateBreakNeedsBreakToken(t *testing.T) {
	requireViolation(t, breaksAndTransfers, rules.BreakToken, 1)
}

// A transfer is delayed in the network. Its sender must not reuse the lease (S47, S48).
var transferredLate = scenario{
	run: func(c *Cluster) {
		const ttl = 10 * time.Second
		late := &delayingBackend{}
		a := c.Client("a", ClientConfig{
			Backend: func(b leases.Backend) leases.Backend { late.Backend = b; return late },
			Tamper:  c.misbehave,
		})
		b := c.Client("b", ClientConfig{})
		held := a.acquire(10*time.Second, ttl)
		if held == nil {
			return
		}
		go b.acquire(3*ttl, ttl)
		time.Sleep(c.between(100*time.Millisecond, ttl))
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		w, err := a.Queue(ctx, name)
		if err != nil || len(w) != 1 {
			c.Violationf("the queue: %v, %w", w, err)
			return
		}
		late.hold(c.between(500*time.Millisecond, 4*time.Second))
		callCtx, cancel := context.WithTimeout(context.Background(), 100*time.Millisecond)
		defer cancel()
		held.Transfer(callCtx, w[0].ID)
		c.Logf("a has sent its transfer")
		if c.Rand.IntN(2) == 0 {
			time.Sleep(c.between(0, time.Second))
		}
		go a.acquire(2*ttl, ttl)
		time.Sleep(2 * ttl)
		late.pending.Wait()
	},
	minCounts: history.Counts{Grants: 2},
}

func TestSafeWithDelayedTransfer(t *testing.T) { explore(t, transferredLate) }
func TestDelayedTransferNeedsAttemptFinal(t *testing.T) {
	requireViolation(t, transferredLate, rules.AttemptFinal, 0)
}
