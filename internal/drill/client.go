package drill

import (
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/transport"
)

// drillClient is a client with its own clock and network host. Its requests, responses and holds
// are recorded in the history.
type drillClient struct {
	runner *runner
	name   string // also the name of its host
	clock  *machineClock
	client *client.Client
	conn   *transport.Conn

	mu   sync.Mutex // guards held
	held []*hold    // unreleased leases in grant order
}

// newClient creates a client that is closed with the runner.
func (s *runner) newClient(name string) (*drillClient, error) {
	log := s.cfg.Log.With("client", name)
	config := transport.DialConfig{Addrs: s.addresses(), Network: s.links.Host(name), Log: log}
	if s.cfg.Staging != nil {
		config.TLS = s.cfg.Staging.TLS
	}
	conn, err := transport.Dial(config)
	if err != nil {
		return nil, err
	}
	machine := newMachineClock(s.clock)
	a := &drillClient{
		runner: s, name: name, clock: machine, conn: conn,
		client: client.New(s.history.Backend(name, conn), client.WithClock(machine), client.WithOwner(leases.Owner{Label: name}), client.WithLogger(log)),
	}
	s.clients, s.clientNames = append(s.clients, a), append(s.clientNames, name)
	return a, nil
}

// close releases the client's leases and disconnects.
func (a *drillClient) close(ctx context.Context) error {
	a.mu.Lock()
	held := a.held
	a.mu.Unlock()
	var errs []error
	for _, h := range held {
		errs = append(errs, h.release(ctx))
	}
	return errors.Join(append(errs, a.client.Close(ctx), a.conn.Close())...)
}

// hold is a lease that a client considers valid.
type hold struct {
	*client.Lease
	owner  *drillClient
	record *history.ActiveHold
}

func (a *drillClient) acquire(ctx context.Context, name string, opts ...client.LeaseOption) (*hold, error) {
	return a.hold(a.client.Acquire(ctx, name, opts...))
}

func (a *drillClient) tryAcquire(ctx context.Context, name string, opts ...client.LeaseOption) (*hold, error) {
	return a.hold(a.client.TryAcquire(ctx, name, opts...))
}

func (a *drillClient) hold(l *client.Lease, err error) (*hold, error) {
	if err != nil {
		return nil, err
	}
	b := a.runner.history.BeginHold(a.name, l.Name(), l.Token(), func() clock.Instant { return a.clock.toReal(l.Deadline()) })
	context.AfterFunc(l.Context(), b.End)
	h := &hold{Lease: l, owner: a, record: b}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.held = append(a.held, h)
	return h, nil
}

// write writes to the fenced store with the lease's token and reports whether it was accepted.
func (h *hold) write() bool { return h.owner.runner.store.write(h.owner.name, h.Name(), h.Token()) }

// release ends the recorded hold first, because the next grant can precede the response.
func (h *hold) release(ctx context.Context) error {
	h.record.End()
	h.owner.mu.Lock()
	h.owner.held = slices.DeleteFunc(h.owner.held, func(o *hold) bool { return o == h })
	h.owner.mu.Unlock()
	return h.Release(ctx)
}

// pause simulates SIGSTOP: it freezes the client's clock and holds back its traffic.
func (a *drillClient) pause() {
	a.clock.pause()
	a.runner.links.Isolate(a.name)
}

func (a *drillClient) resume() {
	a.clock.resume()
	a.runner.links.Reconnect(a.name)
}
