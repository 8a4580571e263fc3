package nodetest

import (
	"context"
	"sync"
	"time"

	"github.com/coordd/coordd/leases"
)

// delayingBackend can delay Release and Transfer requests. The caller then gets no response.
type delayingBackend struct {
	leases.Backend
	pending sync.WaitGroup

	mu    sync.Mutex // guards until
	until time.Time
}

// hold delays all requests sent in the next d until d has passed.
func (l *delayingBackend) hold(d time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.until = time.Now().Add(d)
}

func (l *delayingBackend) Open(
	ctx context.Context, id leases.ID, domain string, on func(leases.Event),
) (leases.Session, error) {
	s, err := l.Backend.Open(ctx, id, domain, on)
	if err != nil {
		return nil, err
	}
	return &delayingSession{s, l, id}, nil
}

type delayingSession struct {
	leases.Session
	late *delayingBackend
	id   leases.ID
}

func (s *delayingSession) Release(ctx context.Context, h leases.Ref) error {
	_, err := s.send(ctx, releasing(h))
	return err
}

func (s *delayingSession) Transfer(ctx context.Context, h leases.Ref, to leases.ID) (bool, error) {
	return s.send(ctx, transferring(h, to))
}

// endRequest sends a Release or Transfer.
type endRequest func(context.Context, leases.Session) (transferred bool, err error)

func releasing(h leases.Ref) endRequest {
	return func(ctx context.Context, s leases.Session) (bool, error) { return false, s.Release(ctx, h) }
}

func transferring(h leases.Ref, to leases.ID) endRequest {
	return func(ctx context.Context, s leases.Session) (bool, error) { return s.Transfer(ctx, h, to) }
}

func (s *delayingSession) send(ctx context.Context, e endRequest) (bool, error) {
	s.late.mu.Lock()
	held := time.Until(s.late.until)
	s.late.mu.Unlock()
	if held <= 0 {
		return e(ctx, s.Session)
	}
	s.late.pending.Go(func() { sendLater(s.late.Backend, held, s.id, e) })
	<-ctx.Done()
	return false, leases.ErrUnknownOutcome
}

// sendLater sends a request on a new session stream after a delay.
func sendLater(b leases.Backend, after time.Duration, id leases.ID, e endRequest) {
	time.Sleep(after)
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
	defer cancel()
	s, err := b.Open(ctx, id, "", func(leases.Event) {})
	if err != nil {
		return
	}
	defer s.Close()
	_, _ = e(ctx, s)
}
