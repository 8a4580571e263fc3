package subject

import (
	"context"
	"errors"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/arbiter/setup"
	drillv1 "github.com/coordd/coordd/internal/rpc/api/coordd/drill/v1"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

const testTimeout = 10 * time.Second

// store is an arbiter that reports its health.
type store struct{ *arbiter.Memory }

func (store) Health() arbiter.Health { return arbiter.Health{Store: "a store", Reachable: true} }

// startService starts a single in-memory node with drills enabled.
func startService(t *testing.T) *Service { return startServiceIn(t, "") }

// startServiceIn is startService with a data directory, unless data is empty.
func startServiceIn(t *testing.T, data string) *Service {
	t.Helper()
	s, err := NewService(node.Config{
		Name: "n1", InMemory: data == "", DataDir: data, Listen: "127.0.0.1:0",
		ElectionTimeout: 300 * time.Millisecond, RebootstrapAfter: time.Second,
		Arbiter: store{setup.Memory(setup.Settings{
			Lease: time.Second, MinGracePeriod: time.Second,
			Shards: leases.Shards{Count: 2, Bytes: leases.MinShardBytes},
		})},
	})
	if err != nil {
		t.Fatal(err)
	}
	if err := s.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
		defer cancel()
		if err := s.Close(ctx); err != nil {
			t.Error(err)
		}
	})
	return s
}

// caller is a client with its own connection.
type caller struct {
	t *testing.T
	drillv1.DrillClient
	coorddv1.CoorddClient
}

func dial(t *testing.T, s *Service) caller {
	t.Helper()
	conn, err := transport.NewClientConn(s.subject.Node().Address(), nil, transport.TCP())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return caller{t, drillv1.NewDrillClient(conn), coorddv1.NewCoorddClient(conn)}
}

func (c caller) status(within time.Duration) (*coorddv1.ClusterStatus, error) {
	ctx, cancel := context.WithTimeout(c.t.Context(), within)
	defer cancel()
	r, err := c.Status(ctx, &coorddv1.StatusRequest{})
	return r.GetCluster(), err
}

// eventually polls the node's status until wanted returns true.
func (c caller) eventually(what string, wanted func(*coorddv1.ClusterStatus) bool) {
	c.t.Helper()
	deadline, tick := time.After(testTimeout), time.NewTicker(20*time.Millisecond)
	defer tick.Stop()
	for {
		if s, err := c.status(time.Second); err == nil && wanted(s) {
			return
		}
		select {
		case <-tick.C:
		case <-deadline:
			c.t.Fatalf("timed out after %v waiting until %s", testTimeout, what)
		}
	}
}

func serves(c *coorddv1.ClusterStatus) bool { return c.GetServing() }

func TestIsolationExemptsDrillAndExpires(t *testing.T) {
	t.Parallel()
	s := startService(t)
	drill, other := dial(t, s), dial(t, s)
	if c, err := other.status(testTimeout); err != nil || !c.GetDrills() {
		t.Fatalf("got %v (%v), want a status with drills enabled", c, err)
	}
	if _, err := drill.Inject(t.Context(), &drillv1.InjectRequest{DurationMs: 1000, Isolate: true}); err != nil {
		t.Fatal(err)
	}
	if _, err := drill.status(testTimeout); err != nil {
		t.Errorf("status on the drill's connection: %v", err)
	}
	if _, err := other.status(300 * time.Millisecond); err == nil {
		t.Error("isolated node responded to another client")
	}
	if _, err := other.status(testTimeout); err != nil {
		t.Errorf("after the fault expired: %v", err)
	}
}

func TestArbiterCutShowsInStatus(t *testing.T) {
	t.Parallel()
	s := startService(t)
	c := dial(t, s)
	reaches := func(want bool) func(*coorddv1.ClusterStatus) bool {
		return func(c *coorddv1.ClusterStatus) bool {
			a := c.GetAuthority().GetArbiter()
			return a.GetStore() == "a store" && a.GetReachable() == want && (a.GetError() == errCut.Error()) == !want
		}
	}
	c.eventually("the arbiter is reachable", reaches(true))
	if _, err := c.Inject(t.Context(),
		&drillv1.InjectRequest{DurationMs: 60_000, Arbiter: drillv1.ArbiterFault_ARBITER_FAULT_CUT}); err != nil {
		t.Fatal(err)
	}
	c.eventually("the arbiter is unreachable", reaches(false))
	if _, err := s.subject.faulty.Load(t.Context(), "any"); !errors.Is(err, arbiter.ErrUnreachable) {
		t.Errorf("got %v, want ErrUnreachable", err)
	}
	if _, err := c.Inject(t.Context(), &drillv1.InjectRequest{}); err != nil {
		t.Fatal(err)
	}
	c.eventually("the arbiter is reachable again", reaches(true))
}

func TestInMemoryRestartChangesIncarnation(t *testing.T) {
	t.Parallel()
	s := startService(t)
	c := dial(t, s)
	c.eventually("the node serves", serves)
	before := s.subject.Node().Status().Members
	if _, err := c.Restart(t.Context(), &drillv1.RestartRequest{DownMs: 300}); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Restart(t.Context(), &drillv1.RestartRequest{}); !errors.Is(err, leases.ErrUnavailable) {
		t.Errorf("second Restart: got %v, want ErrUnavailable", err)
	}
	c.eventually("the node serves with a new incarnation", func(c *coorddv1.ClusterStatus) bool {
		return c.GetServing() && len(c.GetMembers()) == 1 && c.GetMembers()[0].GetServerId() != before[0].ServerID
	})
	if d, err := c.Describe(t.Context(), &drillv1.DescribeRequest{}); err != nil || d.GetRestarts() != 1 ||
		!d.GetInMemory() || d.GetNode() != "n1" {
		t.Errorf("got %v (%v), want n1 after one restart", d, err)
	}
}

func TestRestartWithDataDirKeepsIdentity(t *testing.T) {
	t.Parallel()
	s := startServiceIn(t, t.TempDir())
	c := dial(t, s)
	c.eventually("the node serves", serves)
	before := s.subject.Node().Status()
	if _, err := c.Restart(t.Context(), &drillv1.RestartRequest{DownMs: 100}); err != nil {
		t.Fatal(err)
	}
	c.eventually("the restarted node serves", func(c *coorddv1.ClusterStatus) bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		return s.restarts == 1 && c.GetServing()
	})
	after := s.subject.Node().Status()
	if after.Members[0].ServerID != before.Members[0].ServerID || after.Cluster != before.Cluster ||
		after.Term <= before.Term || after.Revision < before.Revision {
		t.Errorf("got %+v, want the same identity and a later term than %+v", after, before)
	}
	if d, err := c.Describe(t.Context(), &drillv1.DescribeRequest{}); err != nil || d.GetRestarts() != 1 ||
		d.GetInMemory() {
		t.Errorf("got %v (%v), want one restart of a persistent node", d, err)
	}
}

func TestInvalidRequestsHaveNoEffect(t *testing.T) {
	t.Parallel()
	s := startService(t)
	c := dial(t, s)
	for _, req := range []*drillv1.InjectRequest{
		{Isolate: true, DurationMs: 999},
		{Isolate: true, DurationMs: 300_001},
		{DurationMs: 1000, Cut: []string{"nowhere"}},
		{DurationMs: 1000, Cut: slices.Repeat([]string{"n2:1"}, maxCut+1)},
		{DurationMs: 1000, Arbiter: 9},
	} {
		if _, err := c.Inject(t.Context(), req); !errors.Is(err, leases.ErrInvalid) {
			t.Errorf("%v: got %v, want ErrInvalid", req, err)
		}
	}
	if _, err := c.Restart(t.Context(), &drillv1.RestartRequest{DownMs: 300_001}); !errors.Is(err, leases.ErrInvalid) {
		t.Errorf("got %v, want ErrInvalid", err)
	}
	if s.generation != 0 || s.subject.Node() == nil {
		t.Error("an invalid request had an effect")
	}
}

func TestRPCsFailUnlessDrillsAreEnabled(t *testing.T) {
	t.Parallel()
	n, err := node.New(node.Config{Name: "n1", InMemory: true, Listen: "127.0.0.1:0", Bootstrap: true})
	if err != nil {
		t.Fatal(err)
	}
	if err := n.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = n.Close(context.Background()) })
	conn, err := transport.NewClientConn(n.Address(), nil, transport.TCP())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	c, ctx := drillv1.NewDrillClient(conn), t.Context()
	_, described := c.Describe(ctx, &drillv1.DescribeRequest{})
	_, injected := c.Inject(ctx, &drillv1.InjectRequest{DurationMs: 1000, Isolate: true})
	_, restarted := c.Restart(ctx, &drillv1.RestartRequest{})
	_, handed := c.Handover(ctx, &drillv1.HandoverRequest{To: "fallback"})
	for _, err := range []error{described, injected, restarted, handed} {
		if !errors.Is(err, leases.ErrInvalid) || !strings.Contains(err.Error(), "n1") {
			t.Errorf("got %v, want an invalid request that names n1", err)
		}
	}
}

// The cleanup closes the service, which must not wait for the downtime to end.
func TestCloseWhileDown(t *testing.T) {
	t.Parallel()
	s := startService(t)
	c := dial(t, s)
	if _, err := c.Restart(t.Context(), &drillv1.RestartRequest{DownMs: 300_000}); err != nil {
		t.Fatal(err)
	}
	addr := s.subject.Node().Address()
	deadline, tick := time.After(testTimeout), time.NewTicker(20*time.Millisecond)
	defer tick.Stop()
	for conn, err := net.Dial("tcp", addr); err == nil; conn, err = net.Dial("tcp", addr) {
		conn.Close()
		select {
		case <-tick.C:
		case <-deadline:
			t.Fatal("node is still listening")
		}
	}
}

func TestStoreCutExpires(t *testing.T) {
	t.Parallel()
	a := NewArbiter(replicated.AnyID, []replicated.Replica{
		{Store: arbiter.NewMemory(), Site: "AWS-eu"}, {Store: arbiter.NewMemory(), Site: "azure"},
	}, nil)
	defer a.Close()
	s, err := NewService(node.Config{Name: "n1", InMemory: true, Listen: "127.0.0.1:0", Arbiter: a})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close(t.Context())
	responds := func(i int, within time.Duration) bool {
		ctx, cancel := context.WithTimeout(t.Context(), within)
		defer cancel()
		_, err := a.stores[i].Load(ctx, "k")
		return err == nil
	}
	_, err = s.Inject(t.Context(), &drillv1.InjectRequest{DurationMs: 2000, CutStore: "aws"})
	if err != nil || responds(0, 50*time.Millisecond) || !responds(1, testTimeout) {
		t.Fatalf("want only the first store cut off (error: %v)", err)
	}
	for start := time.Now(); !responds(0, 50*time.Millisecond); {
		if time.Since(start) > testTimeout {
			t.Fatal("the fault did not expire")
		}
	}
}
