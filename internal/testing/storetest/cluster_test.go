package storetest

import (
	"context"
	"crypto/rand"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/dynamodb"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/testing/dynamolocal"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
)

func TestMain(m *testing.M) {
	// With the race detector, each cluster needs about a tenth of a core to keep up with its
	// heartbeats and polls. Too many at once starve the lease renewals on a busy machine.
	tier.SetParallelism(2)
	goleak.VerifyTestMain(dynamolocal.Main(m))
}

// createTable creates a unique table and returns a function that opens it.
func createTable(t *testing.T) func() *dynamodb.Store {
	t.Helper()
	endpoint := dynamolocal.Endpoint(t)
	t.Setenv("AWS_ACCESS_KEY_ID", "local")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "local")
	cfg := dynamodb.Config{Table: "t-" + rand.Text(), Endpoint: endpoint, Region: "eu-central-1"}
	open := func() *dynamodb.Store {
		s, err := dynamodb.Open(t.Context(), cfg)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { s.Close() })
		return s
	}
	if _, err := open().CreateTable(t.Context(), true); err != nil {
		t.Fatal(err)
	}
	return open
}

// cluster is a set of in-process nodes that share one arbiter.
type cluster struct {
	t      *testing.T
	name   string
	store  arbiter.Store // direct access, without faults
	faults []*faulty.Store
	nodes  []*node.Node
}

func newCluster(t *testing.T, name string, size int, open func() *dynamodb.Store) *cluster {
	c := &cluster{t: t, name: name, store: open(), nodes: make([]*node.Node, size)}
	for range size {
		c.faults = append(c.faults, faulty.New(open()))
	}
	t.Cleanup(func() {
		for i := range c.nodes {
			c.stop(i)
		}
	})
	return c
}

func (c *cluster) start(i int) {
	c.t.Helper()
	if c.nodes[i] != nil {
		return
	}
	// Arbiter calls time out after a fifth of the authority lease, and a cold DynamoDB Local is slow.
	n, err := node.New(node.Config{
		Name: fmt.Sprintf("n%d", i+1), InMemory: true, Listen: "127.0.0.1:0", ElectionTimeout: 500 * time.Millisecond,
		Arbiter: c.faults[i], ArbiterName: c.name, RebootstrapAfter: 4 * time.Second,
		Authority: node.AuthorityConfig{Lease: 5 * time.Second, Shards: leases.Shards{Count: 4, Bytes: 16 << 10}, MinGracePeriod: time.Second},
	})
	if err != nil {
		c.t.Fatal(err)
	}
	if err := n.Start(c.t.Context()); err != nil {
		c.t.Fatal(err)
	}
	c.nodes[i] = n
}

func (c *cluster) startAll() {
	for i := range c.nodes {
		c.start(i)
	}
}

// stop closes node i, which loses its in-memory state.
func (c *cluster) stop(i int) {
	if c.nodes[i] == nil {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	_ = c.nodes[i].Close(ctx)
	c.nodes[i] = nil
}

func (c *cluster) addresses() (all []string) {
	for _, n := range c.nodes {
		if n != nil {
			all = append(all, n.Address())
		}
	}
	return all
}

func (c *cluster) eventually(what string, condition func() bool) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), time.Minute)
	defer cancel()
	for tick := time.NewTicker(100 * time.Millisecond); ; {
		if condition() {
			tick.Stop()
			return
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			c.t.Fatalf("timed out waiting until %s\n%s", what, c.state())
		}
	}
}

// state describes each node for failure messages.
func (c *cluster) state() string {
	var b strings.Builder
	for _, n := range c.nodes {
		if n != nil {
			s := n.Status()
			fmt.Fprintf(&b, "%s: %s; serving %v, leader %s, %d members", s.Node, s.State, s.Serving, s.Leader, len(s.Members))
			if a := s.Authority; a != nil {
				fmt.Fprintf(&b, ", %s, epoch %d, grace remaining %v", a.Root.Mode, a.Root.Epoch, a.GraceRemaining)
			}
			b.WriteByte('\n')
		}
	}
	return b.String()
}

func (c *cluster) root() authority.Root {
	reg, err := c.store.Load(c.t.Context(), authority.RootKey(c.name))
	if err != nil || reg.Version == 0 {
		return authority.Root{}
	}
	root, err := authority.DecodeRoot(reg.Data)
	if err != nil {
		c.t.Fatal(err)
	}
	return root
}

func (c *cluster) waitForMode(m authority.Mode) {
	c.t.Helper()
	c.eventually("mode "+string(m), func() bool { return c.root().Mode == m })
}

// leader waits for a serving leader and returns its index.
func (c *cluster) leader() (leader int) {
	c.t.Helper()
	c.eventually("a leader serves", func() bool {
		for i, n := range c.nodes {
			if n == nil {
				continue
			}
			if s := n.Status(); s.Serving && s.Leader == s.Node {
				leader = i
				return true
			}
		}
		return false
	})
	return leader
}

func (c *cluster) waitForVoters() {
	c.t.Helper()
	c.eventually("all nodes are voters", func() bool {
		s := c.nodes[c.leader()].Status()
		votes := 0
		for _, m := range s.Members {
			if m.Voter {
				votes++
			}
		}
		return votes == len(c.nodes)
	})
}

// client returns a client that knows every node's address.
func (c *cluster) client() *client.Client {
	c.t.Helper()
	conn, err := transport.Dial(transport.DialConfig{Addrs: c.addresses()})
	if err != nil {
		c.t.Fatal(err)
	}
	k := client.New(conn)
	c.t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		k.Close(ctx)
		conn.Close()
	})
	return k
}

// waitForGrant waits until a new lease can be acquired.
func (c *cluster) waitForGrant() {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), time.Minute)
	defer cancel()
	l, err := c.client().Acquire(ctx, "fresh", client.WithTTL(time.Second))
	if err != nil {
		c.t.Fatalf("cannot acquire a lease: %v\n%s", err, c.state())
	}
	l.Release(ctx)
}

// injectOnce injects the first fault that plan returns. The result reports whether there was one.
func (c *cluster) injectOnce(plan func(faulty.Call) faulty.Kind) (injected func() bool) {
	var mu sync.Mutex
	done := false
	for _, w := range c.faults {
		w.SetPlan(func(call faulty.Call) faulty.Fault {
			kind := plan(call)
			mu.Lock()
			defer mu.Unlock()
			if done || kind == faulty.None {
				return faulty.Fault{}
			}
			done = true
			return faulty.Fault{Kind: kind}
		})
	}
	return func() bool {
		mu.Lock()
		defer mu.Unlock()
		return done
	}
}
