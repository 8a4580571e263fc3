package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/bench/internal/harness"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
)

// keepTTL makes a client renew each lease about once per second.
const keepTTL = 3 * time.Second

// openLeases opens the target for l.Kind on node or, if node is nil, on connections to l.Addrs.
func openLeases(l Load, node leases.Backend) (harness.Target, error) {
	b := &backends{node: node}
	for range min(l.Conns, l.Workers) {
		if err := b.open(l.Addrs); err != nil {
			return nil, errors.Join(err, b.Close())
		}
	}
	switch l.Kind {
	case "client", "holding", "keep":
		c := newClients(b, l.Kind == "keep")
		if l.Kind == "holding" {
			if err := c.hold(l.Leases); err != nil {
				return nil, errors.Join(err, c.Close())
			}
		}
		return c, nil
	case "publish":
		return publishers{newClients(b, false)}, nil
	case "session", "renew":
		s, err := openSessions(b, l.Leases)
		if err != nil {
			return nil, err
		}
		return s, nil
	}
	return nil, errors.Join(fmt.Errorf("unknown load kind %q", l.Kind), b.Close())
}

// backends holds the connections that the workers share, or the same embedded node several times.
type backends struct {
	node leases.Backend
	all  []leases.Backend
}

func (b *backends) open(addrs []string) error {
	if b.node != nil {
		b.all = append(b.all, b.node)
		return nil
	}
	conn, err := transport.Dial(transport.DialConfig{Addrs: addrs})
	if err != nil {
		return err
	}
	b.all = append(b.all, conn)
	return nil
}

func (b *backends) Close() error {
	var errs []error
	for _, one := range b.all {
		if conn, ok := one.(*transport.Conn); ok {
			errs = append(errs, conn.Close())
		}
	}
	return errors.Join(errs...)
}

func key(i int) string { return fmt.Sprintf("bench/%06d", i) }

// clients is a target that uses client.Client. Each worker acquires and releases its own lease or,
// if kept is set, holds it and counts its renewals.
type clients struct {
	*backends
	kept bool
	all  []*client.Client

	mu   sync.Mutex // guards held
	held []*client.Lease
}

func newClients(b *backends, kept bool) *clients {
	c := &clients{backends: b, kept: kept}
	for _, one := range b.all {
		c.all = append(c.all, client.New(one))
	}
	return c
}

func (c *clients) Worker(_ context.Context, i int) (harness.Worker, error) {
	one, name := c.all[i%len(c.all)], key(i)
	if c.kept {
		return c.keep(one, name), nil
	}
	return harness.AcquireRelease(one, name), nil
}

// hold acquires n background leases on the first client.
func (c *clients) hold(n int) error {
	ctx, cancel := context.WithTimeout(context.Background(), harness.StartTimeout)
	defer cancel()
	errs := make([]error, n)
	inParallel(n, func(i int) {
		l, err := c.all[0].Acquire(ctx, "held/"+key(i), client.WithTTL(leases.MaxTTL))
		if errs[i] = err; err == nil {
			c.track(l)
		}
	})
	return errors.Join(errs...)
}

func (c *clients) track(l *client.Lease) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.held = append(c.held, l)
}

// keep returns a worker whose step waits for the next renewal of its lease.
func (c *clients) keep(one *client.Client, name string) harness.Worker {
	var l *client.Lease
	return func(ctx context.Context) (time.Duration, error) {
		if l == nil {
			var err error
			if l, err = one.Acquire(ctx, name, client.WithTTL(keepTTL)); err != nil {
				return 0, err
			}
			c.track(l)
		}
		select {
		case <-l.Renewed():
			return 0, nil
		case <-l.Done():
			return 0, l.Err()
		case <-ctx.Done():
			return 0, context.Cause(ctx)
		}
	}
}

func (c *clients) Close() error {
	ctx, cancel := context.WithTimeout(context.Background(), harness.StopTimeout)
	defer cancel()
	inParallel(len(c.held), func(i int) { _ = c.held[i].Release(ctx) }) // on failure the lease expires
	var errs []error
	for _, one := range c.all {
		errs = append(errs, one.Close(ctx))
	}
	return errors.Join(append(errs, c.backends.Close())...)
}

// publishers is a target whose workers publish 100-byte messages to one topic.
type publishers struct{ *clients }

func (p publishers) Worker(_ context.Context, i int) (harness.Worker, error) {
	one, payload := p.all[i%len(p.all)].Publisher("bench"), make([]byte, 100)
	return func(ctx context.Context) (time.Duration, error) {
		began := time.Now()
		_, err := one.Publish(ctx, payload)
		return time.Since(began), err
	}, nil
}

// sessions is a target that bypasses package client. Each worker acquires and releases its own
// lease or, if renewed is set, renews a batch of leases.
type sessions struct {
	*backends
	renewed int // batch size per worker
	all     []leases.Session
	held    []batch
}

// batch is the set of leases that one worker renews.
type batch struct {
	session leases.Session
	held    []leases.Ref
}

func openSessions(b *backends, renewed int) (*sessions, error) {
	s := &sessions{backends: b, renewed: renewed}
	ctx, cancel := context.WithTimeout(context.Background(), harness.StartTimeout)
	defer cancel()
	for _, one := range b.all {
		session, err := one.Open(ctx, leases.NewID(), "", func(leases.Event) {})
		if err != nil {
			return nil, errors.Join(err, s.Close())
		}
		s.all = append(s.all, session)
	}
	return s, nil
}

func (s *sessions) Worker(ctx context.Context, i int) (harness.Worker, error) {
	one := s.all[i%len(s.all)]
	if s.renewed > 0 {
		return s.renew(ctx, one, i)
	}
	name := key(i)
	return func(ctx context.Context) (time.Duration, error) {
		began := time.Now()
		h, err := acquire(ctx, one, name, client.DefaultTTL)
		if err != nil {
			return 0, err
		}
		took := time.Since(began)
		return took, one.Release(ctx, h)
	}, nil
}

func acquire(ctx context.Context, s leases.Session, name string, ttl time.Duration) (leases.Ref, error) {
	g, err := s.Acquire(ctx, leases.AcquireRequest{Name: name, Attempt: leases.NewID(), TTL: ttl, Wait: leases.Forever})
	return leases.Ref{Name: name, Token: g.Token}, err
}

// acquireAll acquires n leases with the maximum TTL, starting at key(from).
func acquireAll(ctx context.Context, s leases.Session, from, n int) ([]leases.Ref, error) {
	held, errs := make([]leases.Ref, n), make([]error, n)
	inParallel(n, func(i int) { held[i], errs[i] = acquire(ctx, s, key(from+i), leases.MaxTTL) })
	return held, errors.Join(errs...)
}

// inParallel calls f with 0 to n-1 in up to 512 goroutines.
func inParallel(n int, f func(i int)) {
	const limit = 512
	var running sync.WaitGroup
	for first := range min(n, limit) {
		running.Go(func() {
			for i := first; i < n; i += limit {
				f(i)
			}
		})
	}
	running.Wait()
}

// renew returns a worker whose step renews its whole batch.
func (s *sessions) renew(ctx context.Context, one leases.Session, i int) (harness.Worker, error) {
	held, err := acquireAll(ctx, one, i*s.renewed, s.renewed)
	if err != nil {
		return nil, err
	}
	s.held = append(s.held, batch{one, held})
	return func(ctx context.Context) (time.Duration, error) {
		began := time.Now()
		results, err := one.Renew(ctx, held)
		took := time.Since(began)
		if i := slices.IndexFunc(results, func(err error) bool { return err != nil }); i >= 0 {
			err = results[i]
		}
		return took, err
	}, nil
}

func (s *sessions) Close() error {
	ctx, cancel := context.WithTimeout(context.Background(), harness.StopTimeout)
	defer cancel()
	var errs []error
	for _, l := range s.held {
		released := make([]error, len(l.held))
		inParallel(len(l.held), func(i int) { released[i] = l.session.Release(ctx, l.held[i]) })
		errs = append(errs, released...)
	}
	for _, one := range s.all {
		errs = append(errs, one.Close())
	}
	return errors.Join(append(errs, s.backends.Close())...)
}
