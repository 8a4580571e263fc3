package coorddtest

import (
	"context"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/nodehook"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node"
)

const (
	memberName = "test"
	// timeout limits each call to the member.
	timeout = 30 * time.Second
)

// Cluster is a cluster that lasts for one test. It is safe for concurrent use.
type Cluster struct {
	t     testing.TB
	clock clock.Clock
	node  *node.Node
}

// New starts an empty cluster and waits until it grants leases. The cluster stops when the test
// ends. To use virtual time, call New inside synctest.Test, with that function's t.
func New(t testing.TB) *Cluster {
	t.Helper()

	// Unlike the system clock, the runtime's clock follows virtual time.
	runtimeClock := clock.NewRuntime()
	n, err := node.New(node.Config{
		Name:     memberName,
		Listen:   memberName + ":7420",
		InMemory: true,
		Arbiter:  setup.Memory(setup.Settings{}),
		Network:  memnet.New(0).Host(memberName),
		Clock:    runtimeClock,
	})
	if err != nil {
		t.Fatalf("coorddtest: %v", err)
	}

	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()

	if err := n.Start(ctx); err != nil {
		t.Fatalf("coorddtest: %v", err)
	}

	c := &Cluster{t: t, clock: runtimeClock, node: n}
	c.closeAtEnd("the member", n.Close)

	if err := nodehook.Control(n).ServeAlone(ctx); err != nil {
		t.Fatalf("coorddtest: %v", err)
	}
	return c
}

// Client returns a new client, which is closed when the test ends. Use one for each process that the
// test simulates.
func (c *Cluster) Client(opts ...client.Option) *client.Client {
	opts = append([]client.Option{client.WithClock(c.clock)}, opts...)
	cl := client.New(c.node, opts...)
	c.closeAtEnd("a client", cl.Close)
	return cl
}

// Node returns the cluster's member, for code that embeds one. It serves every domain.
func (c *Cluster) Node() *node.Node { return c.node }

// Break takes a lease from its holder, as coordd lease break --now does. The name is free at
// once. The holder's context ends with leases.ErrLost, possibly just after Break returns. If the
// lease is not held, Break marks the test as failed.
func (c *Cluster) Break(name string) {
	c.t.Helper()

	if err := c.breakLease(name); err != nil {
		c.t.Errorf("coorddtest: break %q: %v", name, err)
	}
}

func (c *Cluster) breakLease(name string) error {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()

	state, err := c.node.Get(ctx, name)
	if err != nil {
		return err
	}
	if !state.Held {
		return leases.ErrNotHeld
	}
	return nodehook.Control(c.node).Break(ctx, leases.Ref{Name: name, Token: state.Token})
}

func (c *Cluster) closeAtEnd(what string, closeFunc func(context.Context) error) {
	c.t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		defer cancel()

		if err := closeFunc(ctx); err != nil {
			c.t.Errorf("coorddtest: close %s: %v", what, err)
		}
	})
}
