package nodetest

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
)

// lossy is a backend that drops the responses to most successful acquires.
type lossy struct {
	leases.Backend

	mu        sync.Mutex // guards the fields below
	rand      *rand.Rand
	committed map[leases.ID]bool // granted attempts whose response was lost
}

// loses decides whether to drop the response to a granted attempt.
func (l *lossy) loses(attempt leases.ID, canceled bool) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	lost := canceled || l.rand.IntN(4) > 0
	if lost {
		l.committed[attempt] = true
	}
	return lost
}

func (l *lossy) count() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.committed)
}

func (l *lossy) Open(ctx context.Context, id leases.ID, domain string, on func(leases.Event)) (leases.Session, error) {
	s, err := l.Backend.Open(ctx, id, domain, on)
	if err != nil {
		return nil, err
	}
	return &lossySession{s, l}, nil
}

type lossySession struct {
	leases.Session
	lossy *lossy
}

func (s *lossySession) Acquire(ctx context.Context, c leases.AcquireRequest) (leases.Grant, error) {
	// A request that has been sent continues even if the caller cancels.
	type response struct {
		grant leases.Grant
		err   error
	}
	got := make(chan response, 1)
	go func() {
		g, err := s.Session.Acquire(context.WithoutCancel(ctx), c)
		if err == nil && ctx.Err() != nil {
			s.lossy.loses(c.Attempt, true)
		}
		got <- response{g, err}
	}()
	select {
	case a := <-got:
		if a.err == nil && s.lossy.loses(c.Attempt, false) {
			return leases.Grant{}, fmt.Errorf("%w: response lost", leases.ErrUnknownOutcome)
		}
		return a.grant, a.err
	case <-ctx.Done():
		return leases.Grant{}, leases.ErrUnknownOutcome
	}
}

// After a lost response or a cancellation, either a retry gets the lease or the name becomes free
// within a second.
func TestNoAcquireLeavesAnOrphan(t *testing.T) {
	const names, atLeast = 200, 50
	for seed := range min(seeds(t), 3) {
		t.Run(fmt.Sprintf("seed %d", seed), func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				c := New(t, Config{Seed: seed, ElectionTimeout: 300 * time.Millisecond})
				lossy := &lossy{rand: rand.New(rand.NewPCG(seed, 2)), committed: map[leases.ID]bool{}}
				k := c.Client("worker", ClientConfig{Backend: func(b leases.Backend) leases.Backend {
					lossy.Backend = b
					return lossy
				}})
				watcher := c.Client("watcher", ClientConfig{})
				k.connect()
				watcher.connect()
				var all sync.WaitGroup
				for i := range names {
					timeout := time.Duration(c.Rand.IntN(300_000)) * time.Microsecond
					all.Go(func() { checkNoOrphan(t, k, watcher, fmt.Sprintf("job-%d", i), timeout) })
				}
				all.Wait()
				got := lossy.count()
				t.Logf("%d of %d acquires were granted but lost their response", got, names)
				if got < atLeast {
					t.Errorf("grants with a lost response: got %d, want at least %d", got, atLeast)
				}
			})
		})
	}
}

// checkNoOrphan acquires name with a short timeout and then checks who holds it.
func checkNoOrphan(t *testing.T, k, watcher *Client, name string, timeout time.Duration) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	long, done := context.WithTimeout(context.Background(), time.Minute)
	defer done()
	h, err := k.Acquire(ctx, name, client.WithTTL(time.Minute))
	if err == nil { // the request or a retry succeeded
		if other, err := watcher.TryAcquire(long, name); err == nil {
			t.Errorf("%s: held twice, with tokens %v and %v", name, h.Token(), other.Token())
		}
		if err := h.Release(long); err != nil {
			t.Errorf("%s: release: %v", name, err)
		}
		return
	}
	canceledAt := time.Now()
	for {
		other, err := watcher.TryAcquire(long, name)
		if err == nil {
			if err := other.Release(long); err != nil {
				t.Errorf("%s: release: %v", name, err)
			}
			return
		}
		if time.Since(canceledAt) > time.Second {
			t.Errorf("%s: still held %v after the acquire was canceled: %v", name, time.Since(canceledAt), err)
			return
		}
		pause(long, 10*time.Millisecond)
	}
}
