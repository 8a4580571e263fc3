package storetest

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/dynamodb"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/testing/emulator/dynamolocal"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
)

func TestMain(m *testing.M) {
	// With the race detector, each cluster needs about a tenth of a core to keep up with its
	// heartbeats and polls.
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
	if err := open().Create(t.Context()); err != nil {
		t.Fatal(err)
	}
	return open
}

// cluster is a set of in-process nodes that share one arbiter.
type cluster struct {
	t       *testing.T
	store   arbiter.Store // direct access, without faults
	faults  []*faulty.Store
	configs []node.Config
	nodes   []*node.Node
}

// newCluster initializes an arbiter under a prefix of the table. It does not start the nodes.
func newCluster(t *testing.T, prefix string, size int, open func() *dynamodb.Store) *cluster {
	stores := func() []replicated.Replica {
		return []replicated.Replica{{Store: open(), Name: "table", Prefix: prefix}}
	}
	// Arbiter calls time out after a fifth of the authority lease, and a cold DynamoDB Local is slow.
	info, err := setup.Init(t.Context(), stores(), setup.Settings{
		Lease: 5 * time.Second, Shards: leases.Shards{Count: 4, Bytes: 16 << 10}, MinGracePeriod: time.Second,
	}, replicated.Options{})
	if err != nil {
		t.Fatal(err)
	}
	connect := func() arbiter.Store {
		s := replicated.New(info.ID, stores(), nil)
		t.Cleanup(s.Close)
		return s
	}
	c := &cluster{t: t, store: connect(), nodes: make([]*node.Node, size)}
	for i := range size {
		c.faults = append(c.faults, faulty.New(connect()))
		c.configs = append(c.configs, node.Config{
			Name: fmt.Sprintf("n%d", i+1), InMemory: true, Listen: "127.0.0.1:0",
			ElectionTimeout: 500 * time.Millisecond, Arbiter: c.faults[i], RebootstrapAfter: 4 * time.Second,
		})
	}
	t.Cleanup(func() {
		for i := range c.nodes {
			c.stop(i)
		}
	})
	return c
}

// keepVoters makes the nodes keep their data in dir, their addresses and their Raft group.
func (c *cluster) keepVoters(dir string) {
	for i := range c.configs {
		cfg := &c.configs[i]
		cfg.InMemory, cfg.DataDir = false, filepath.Join(dir, cfg.Name)
		cfg.Listen, cfg.RebootstrapAfter = ports.Address(c.t), time.Hour
	}
}

func (c *cluster) start(i int) {
	c.t.Helper()
	if c.nodes[i] != nil {
		return
	}
	n, err := node.New(c.configs[i])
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
			fmt.Fprintf(&b, "%s: %s; serving %v, leader %s, %d members", s.Node, s.State, s.Serving, s.Leader,
				len(s.Members))
			if a := s.Authority; a != nil {
				fmt.Fprintf(&b, ", %s, epoch %d, grace remaining %v", a.Mode, a.Epoch, a.GraceRemaining)
			}
			b.WriteByte('\n')
		}
	}
	return b.String()
}

func (c *cluster) root() authority.Root {
	reg, err := c.store.Load(c.t.Context(), authority.RootKey)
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

// call retries request in the given session until it succeeds. Unlike package client, it never
// renews or reclaims in the background and keeps no deadline for a lease.
func (c *cluster) call(what string, session leases.ID, request func(context.Context, leases.Session) error) {
	c.t.Helper()
	conn, err := transport.Dial(transport.DialConfig{Addrs: c.addresses()})
	if err != nil {
		c.t.Fatal(err)
	}
	defer conn.Close()
	c.eventually(what, func() bool {
		ctx, cancel := context.WithTimeout(c.t.Context(), 10*time.Second)
		defer cancel()
		s, err := conn.Open(ctx, session, "", func(leases.Event) {})
		if err != nil {
			return false
		}
		defer s.Close()
		if err = request(ctx, s); errors.Is(err, leases.ErrNotHeld) {
			c.t.Fatalf("waiting until %s: %v\n%s", what, err, c.state())
		}
		return err == nil
	})
}

// acquire acquires a free name with a TTL that outlasts any stall.
func (c *cluster) acquire(session leases.ID, name string) leases.Ref {
	c.t.Helper()
	req := leases.AcquireRequest{Name: name, Attempt: leases.NewID(), TTL: leases.MaxTTL}
	var grant leases.Grant
	c.call(name+" is granted", session, func(ctx context.Context, s leases.Session) (err error) {
		grant, err = s.Acquire(ctx, req)
		return err
	})
	return leases.Ref{Name: name, Token: grant.Token}
}

// renew succeeds only if the cluster still has the lease with this session and token.
func (c *cluster) renew(session leases.ID, ref leases.Ref) {
	c.t.Helper()
	c.call(ref.Name+" is renewed", session, func(ctx context.Context, s leases.Session) error {
		results, err := s.Renew(ctx, []leases.Ref{ref})
		return errors.Join(append(results, err)...)
	})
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
