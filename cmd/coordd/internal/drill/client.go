package drill

import (
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/transport"
)

// drillClient is a client with its own clock and network host. Its requests, responses and holds
// are recorded in the history.
type drillClient struct {
	runner *runner
	name   string // also the name of its host
	clock  *faulty.Clock
	client *client.Client
	conn   *transport.Conn

	mu   sync.Mutex // guards held
	held []*hold    // unreleased leases in grant order
}

// runsBackend adds run records, which the history does not cover, to a recorded backend.
type runsBackend struct {
	leases.Backend
	conn *transport.Conn
}

func (b runsBackend) Runs() runs.Backend { return b.conn.Runs() }

// newClient creates a client that is closed with the runner.
func (r *runner) newClient(name string) (*drillClient, error) {
	log := r.cfg.Log.With("client", name)
	config := transport.DialConfig{Addrs: r.addresses(), Network: r.links.Host(name), Log: log}
	if r.cfg.Staging != nil {
		config.TLS = r.cfg.Staging.TLS
	}

	conn, err := transport.Dial(config)
	if err != nil {
		return nil, err
	}

	machine := faulty.NewClock(r.clock)
	c := &drillClient{
		runner: r, name: name, clock: machine, conn: conn,
		client: client.New(runsBackend{r.history.Backend(name, conn), conn}, client.WithClock(machine),
			client.WithOwner(leases.Owner{Label: name}), client.WithLogger(log)),
	}

	r.clients, r.clientNames = append(r.clients, c), append(r.clientNames, name)
	return c, nil
}

// close releases the client's leases and disconnects.
func (c *drillClient) close(ctx context.Context) error {
	c.mu.Lock()
	held := c.held
	c.mu.Unlock()
	var errs []error
	for _, h := range held {
		errs = append(errs, h.release(ctx))
	}
	return errors.Join(append(errs, c.client.Close(ctx), c.conn.Close())...)
}

// hold is a lease that a client considers valid.
type hold struct {
	*client.Lease
	owner  *drillClient
	record *history.ActiveHold
}

func (c *drillClient) acquire(ctx context.Context, name string, opts ...client.LeaseOption) (*hold, error) {
	return c.hold(c.client.Acquire(ctx, name, opts...))
}

func (c *drillClient) tryAcquire(ctx context.Context, name string, opts ...client.LeaseOption) (*hold, error) {
	return c.hold(c.client.TryAcquire(ctx, name, opts...))
}

func (c *drillClient) beginHold(l *client.Lease) *history.ActiveHold {
	return c.runner.history.BeginHold(c.name, l.Name(), l.Token(), func() clock.Instant {
		return c.clock.ToReal(l.Deadline())
	})
}

func (c *drillClient) hold(l *client.Lease, err error) (*hold, error) {
	if err != nil {
		return nil, err
	}
	b := c.beginHold(l)
	context.AfterFunc(l.Context(), b.End)
	h := &hold{Lease: l, owner: c, record: b}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.held = append(c.held, h)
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
func (c *drillClient) pause() {
	c.clock.Pause()
	c.runner.links.Isolate(c.name)
}

func (c *drillClient) resume() {
	c.clock.Resume()
	c.runner.links.Reconnect(c.name)
}
