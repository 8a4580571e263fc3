package fallback

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/coordd/coordd/arbiter"
)

// testStore adds latency, faults and counters to arbiter.Memory.
type testStore struct {
	*arbiter.Memory
	latency time.Duration

	mu                    sync.Mutex // guards the fields below
	rand                  *rand.Rand
	lossRate              float64 // probability of dropping each request and each response
	down                  bool    // requests fail without effect
	hang                  bool    // requests block until canceled
	loads, swaps          int
	conflicts             int
	inflight, maxInflight int
}

func newTestStore(latency time.Duration) *testStore {
	return &testStore{Memory: arbiter.NewMemory(), latency: latency, rand: rand.New(rand.NewPCG(1, 2))}
}

func (s *testStore) set(change func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	change()
}

func (s *testStore) counts() (loads, swaps int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.loads, s.swaps
}

var errLost = errors.New("lost")

// transit counts and delays a request, and returns the faults to inject.
func (s *testStore) transit(ctx context.Context, swap bool) (request, response, down bool) {
	s.mu.Lock()
	if swap {
		s.swaps++
	} else {
		s.loads++
	}
	s.inflight++
	s.maxInflight = max(s.maxInflight, s.inflight)
	request, response, down = s.rand.Float64() < s.lossRate, s.rand.Float64() < s.lossRate, s.down
	hang := s.hang
	s.mu.Unlock()
	defer s.set(func() { s.inflight-- })
	if hang {
		<-ctx.Done()
		return true, true, false
	}
	select {
	case <-time.After(s.latency):
	case <-ctx.Done():
		return true, true, false
	}
	return request, response, down
}

func (s *testStore) Load(ctx context.Context, key string) (arbiter.Register, error) {
	request, response, down := s.transit(ctx, false)
	if request || response || down {
		return arbiter.Register{}, errors.Join(arbiter.ErrUnreachable, errLost)
	}
	return s.Memory.Load(ctx, key)
}

func (s *testStore) CompareAndSwap(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
	request, response, down := s.transit(ctx, true)
	if down {
		return errors.Join(arbiter.ErrUnreachable, errLost)
	}
	if request {
		return &arbiter.UnknownError{Key: key, Err: errLost}
	}
	err := s.Memory.CompareAndSwap(context.WithoutCancel(ctx), key, from, w)
	if errors.Is(err, arbiter.ErrConflict) {
		s.set(func() { s.conflicts++ })
	}
	if response {
		return &arbiter.UnknownError{Key: key, Err: errLost}
	}
	return err
}
