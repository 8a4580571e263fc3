package nodetest

import (
	"cmp"
	"context"
	"io"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/transport"
)

// ClientConfig configures a Client. The zero value is valid.
type ClientConfig struct {
	Nodes []int    // nodes to dial; nil means all
	Addrs []string // if set, dialed instead of Nodes
	Site  string   // empty means outside every site
	Owner string   // owner label; defaults to the client's name
	Rate  float64  // clock rate; 0 means 1
	New   bool     // a full cluster may refuse it, as after client.Dial
	// Network, if not nil, wraps the client's host.
	Network func(transport.Network) transport.Network
	// Backend, if not nil, wraps the connection to the cluster.
	Backend func(leases.Backend) leases.Backend
	// Tamper, if not nil, changes the client's calls before they are recorded.
	Tamper func(leases.Backend) leases.Backend
}

// Client is a client.Client with its own host and clock. Its requests and leases are recorded.
type Client struct {
	*client.Client
	Name  string // also its host name
	Clock *faulty.Clock

	cluster *Cluster
	conn    io.Closer
}

// Client creates a client on a new host. It is closed with the cluster. This method is safe for
// concurrent use.
func (c *Cluster) Client(name string, cfg ClientConfig) *Client {
	c.place(name, cfg.Site)
	addrs := c.Addrs()
	if cfg.Nodes != nil {
		addrs = nil
		for _, i := range cfg.Nodes {
			addrs = append(addrs, c.Addr(i))
		}
	}
	if cfg.Addrs != nil {
		addrs = cfg.Addrs
	}

	var network transport.Network = c.Net.Host(name)
	if cfg.Network != nil {
		network = cfg.Network(network)
	}

	conn, err := transport.Dial(transport.DialConfig{
		Addrs: addrs, Network: network, TLS: c.clientTLS(name), NewClient: cfg.New,
	})
	if err != nil {
		c.t.Fatal(err)
	}

	var backend leases.Backend = conn
	if cfg.Backend != nil {
		backend = cfg.Backend(backend)
	}

	machine := faulty.NewClock(c.True)
	if cfg.Rate != 0 {
		machine.SetRate(cfg.Rate)
	}

	opts := []client.Option{client.WithClock(machine), client.WithOwner(leases.Owner{Label: cmp.Or(cfg.Owner, name)})}
	backend = c.History.Backend(name, backend)
	if cfg.Tamper != nil {
		backend = cfg.Tamper(backend)
	}

	k := &Client{Client: client.New(backend, opts...), Name: name, Clock: machine, cluster: c, conn: conn}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.clients = append(c.clients, k)
	return k
}

// Close closes the client and its connection.
func (k *Client) Close(ctx context.Context) error {
	err := k.Client.Close(ctx)
	k.conn.Close()
	return err
}

// Hold is a lease whose period of validity is recorded in the history.
type Hold struct {
	*client.Lease
	record *history.ActiveHold
}

// Acquire calls client.Client.Acquire and records the hold.
func (k *Client) Acquire(ctx context.Context, name string, opts ...client.LeaseOption) (*Hold, error) {
	return k.hold(k.Client.Acquire(ctx, name, opts...))
}

// TryAcquire calls client.Client.TryAcquire and records the hold.
func (k *Client) TryAcquire(ctx context.Context, name string, opts ...client.LeaseOption) (*Hold, error) {
	return k.hold(k.Client.TryAcquire(ctx, name, opts...))
}

func (k *Client) hold(l *client.Lease, err error) (*Hold, error) {
	if err != nil {
		return nil, err
	}
	b := k.cluster.History.BeginHold(k.Name, l.Name(), l.Token(), func() clock.Instant {
		return k.Clock.ToReal(l.Deadline())
	})
	context.AfterFunc(l.Context(), b.End)
	return &Hold{l, b}, nil
}

// Release ends the recorded hold and then releases the lease.
func (h *Hold) Release(ctx context.Context) error {
	h.record.End()
	return h.Lease.Release(ctx)
}

// Transfer ends the recorded hold and then transfers the lease to the given waiting attempt.
func (h *Hold) Transfer(ctx context.Context, to leases.ID) (bool, error) {
	h.record.End()
	return h.Lease.Transfer(ctx, to)
}

// pause simulates SIGSTOP.
func (k *Client) pause() {
	k.Clock.Pause()
	k.cluster.Net.Pause(k.Name)
}

func (k *Client) resume() {
	k.Clock.Resume()
	k.cluster.Net.Resume(k.Name)
}
