package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/bench/internal/harness"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
)

// keepTTL makes a client renew each lease about once per second.
const keepTTL = 3 * time.Second

// openClients returns a target whose workers share clients from connect.
func openClients(r *row, connect func() (*client.Client, error)) (*harness.Target, error) {
	t := new(harness.Target)
	var clients []*client.Client
	for range min(r.Workers, maxConns) {
		c, err := connect()
		if err != nil {
			return nil, errors.Join(err, t.Close())
		}
		clients = append(clients, c)
		t.Closers = append(t.Closers, func() error { return closeWithin(c.Close) })
	}

	t.Worker = func(_ context.Context, i int) (harness.Worker, error) {
		switch c := clients[i%len(clients)]; r.system.workload {
		case keep:
			return keepWorker(c, r.key(i)), nil
		case publish:
			return publishWorker(c), nil
		default:
			return pairWorker(c, r.key(i)), nil
		}
	}
	return t, nil
}

// pairWorker acquires and releases the named lease.
func pairWorker(c *client.Client, name string) harness.Worker {
	return func(ctx context.Context) (time.Duration, error) {
		began := time.Now()
		l, err := c.Acquire(ctx, name)
		if err != nil {
			return 0, err
		}
		took := time.Since(began)
		return took, l.Release(ctx)
	}
}

// keepWorker holds the named lease. A step waits for the client to renew it, and has no latency.
func keepWorker(c *client.Client, name string) harness.Worker {
	var l *client.Lease
	return func(ctx context.Context) (_ time.Duration, err error) {
		if l == nil {
			if l, err = c.Acquire(ctx, name, client.WithTTL(keepTTL)); err != nil {
				return 0, err
			}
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

// publishWorker publishes 100-byte messages to a topic that all workers share.
func publishWorker(c *client.Client) harness.Worker {
	publisher := c.Publisher("bench")
	payload := make([]byte, 100)
	return func(ctx context.Context) (time.Duration, error) {
		began := time.Now()
		_, err := publisher.Publish(ctx, payload)
		return time.Since(began), err
	}
}

// openRenewals returns a target in which each worker has its own connection. The leases are left to expire.
func openRenewals(r *row, config transport.DialConfig) *harness.Target {
	t := new(harness.Target)
	t.Worker = func(ctx context.Context, i int) (harness.Worker, error) {
		conn, err := transport.Dial(config)
		if err != nil {
			return nil, err
		}
		t.Closers = append(t.Closers, conn.Close)
		session, err := conn.Open(ctx, leases.NewID(), "", func(leases.Event) {})
		if err != nil {
			return nil, err
		}
		t.Closers = append(t.Closers, session.Close)
		return renewWorker(ctx, session, r.key(i), r.system.workload.units())
	}
	return t
}

// renewWorker acquires n leases under prefix. A step renews them all in one request.
func renewWorker(ctx context.Context, s leases.Session, prefix string, n int) (harness.Worker, error) {
	var held []leases.Ref
	for i := range n {
		name := fmt.Sprintf("%s/%d", prefix, i)
		grant, err := s.Acquire(ctx, leases.AcquireRequest{Name: name, Attempt: leases.NewID(), TTL: leases.MaxTTL})
		if err != nil {
			return nil, err
		}
		held = append(held, leases.Ref{Name: name, Token: grant.Token})
	}
	return func(ctx context.Context) (time.Duration, error) {
		began := time.Now()
		results, err := s.Renew(ctx, held)
		return time.Since(began), errors.Join(err, errors.Join(results...))
	}, nil
}
