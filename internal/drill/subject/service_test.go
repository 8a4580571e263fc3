package subject

import (
	"context"
	"errors"
	"net"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
	drillv1 "github.com/coordd/coordd/transport/api/coordd/drill/v1"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

const soon = 10 * time.Second

// store is an arbiter that tells of itself.
type store struct{ *arbiter.Memory }

func (store) Health() arbiter.Health { return arbiter.Health{Store: "a store", Reachable: true} }

// served is a cluster of one that takes part in drills, and keeps everything in memory.
func served(t *testing.T) *Service { return servedFrom(t, "") }

// servedFrom is one that keeps it in a data folder, if there is one.
func servedFrom(t *testing.T, data string) *Service {
	t.Helper()
	s, err := NewService(node.Config{
		Name: "n1", InMemory: data == "", DataDir: data, Listen: "127.0.0.1:0", Arbiter: store{arbiter.NewMemory()}, ElectionTimeout: 300 * time.Millisecond, RebootstrapAfter: time.Second,
		Authority: node.AuthorityConfig{Lease: time.Second, MinGracePeriod: time.Second, Shards: leases.Shards{Count: 2, Bytes: leases.MinShardBytes}},
	})
	if err != nil {
		t.Fatal(err)
	}
	if err := s.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), soon)
		defer cancel()
		if err := s.Close(ctx); err != nil {
			t.Error(err)
		}
	})
	return s
}

// caller is a connection of its own.
type caller struct {
	t *testing.T
	drillv1.DrillClient
	coorddv1.CoorddClient
}

func call(t *testing.T, s *Service) caller {
	t.Helper()
	conn, err := transport.NewClientConn(s.subject.Node().Address(), nil, transport.TCP())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return caller{t, drillv1.NewDrillClient(conn), coorddv1.NewCoorddClient(conn)}
}

// status is what the node answers within a time.
func (c caller) status(within time.Duration) (*coorddv1.ClusterStatus, error) {
	ctx, cancel := context.WithTimeout(c.t.Context(), within)
	defer cancel()
	r, err := c.Status(ctx, &coorddv1.StatusRequest{})
	return r.GetCluster(), err
}

// eventually asks again and again until the answer is as wanted.
func (c caller) eventually(what string, wanted func(*coorddv1.ClusterStatus) bool) {
	c.t.Helper()
	deadline, tick := time.After(soon), time.NewTicker(20*time.Millisecond)
	defer tick.Stop()
	for {
		if s, err := c.status(time.Second); err == nil && wanted(s) {
			return
		}
		select {
		case <-tick.C:
		case <-deadline:
			c.t.Fatalf("not within %v: %s", soon, what)
		}
	}
}

func serves(c *coorddv1.ClusterStatus) bool { return c.GetServing() }

// A silent node answers nobody but the drill, and lets all go on by itself after the time.
func TestSilence(t *testing.T) {
	s := served(t)
	drill, other := call(t, s), call(t, s)
	if c, err := other.status(soon); err != nil || !c.GetDrills() {
		t.Fatalf("got %v (%v), want that the node says that it takes part in drills", c, err)
	}
	if _, err := drill.Inject(t.Context(), &drillv1.InjectRequest{DurationMs: 1000, Isolate: true}); err != nil {
		t.Fatal(err)
	}
	if _, err := drill.status(soon); err != nil {
		t.Errorf("the drill gets %v", err)
	}
	if _, err := other.status(300 * time.Millisecond); err == nil {
		t.Error("another gets an answer of a silent node")
	}
	if _, err := other.status(soon); err != nil {
		t.Errorf("after its time: %v", err)
	}
}

// A node that is cut off from its arbiter says so, and is mended by nothing.
func TestArbiterIsCut(t *testing.T) {
	s := served(t)
	c := call(t, s)
	reaches := func(want bool) func(*coorddv1.ClusterStatus) bool {
		return func(c *coorddv1.ClusterStatus) bool {
			a := c.GetAuthority().GetArbiter()
			return a.GetStore() == "a store" && a.GetReachable() == want && (a.GetError() == errCut.Error()) == !want
		}
	}
	c.eventually("the arbiter is reached", reaches(true))
	if _, err := c.Inject(t.Context(), &drillv1.InjectRequest{DurationMs: 60_000, Arbiter: drillv1.ArbiterFault_ARBITER_FAULT_CUT}); err != nil {
		t.Fatal(err)
	}
	c.eventually("the arbiter is not reached", reaches(false))
	if _, err := s.subject.faulty.Load(t.Context(), "any"); !errors.Is(err, arbiter.ErrUnreachable) {
		t.Errorf("got %v, want that there is no way", err)
	}
	if _, err := c.Inject(t.Context(), &drillv1.InjectRequest{}); err != nil {
		t.Fatal(err)
	}
	c.eventually("the arbiter is reached again", reaches(true))
}

// A node that was killed comes back by itself, with an empty memory, at the same address.
func TestRestart(t *testing.T) {
	s := served(t)
	c := call(t, s)
	c.eventually("it serves", serves)
	before := s.subject.Node().Status().Members
	if _, err := c.Restart(t.Context(), &drillv1.RestartRequest{DownMs: 300}); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Restart(t.Context(), &drillv1.RestartRequest{}); !errors.Is(err, leases.ErrUnavailable) {
		t.Errorf("got %v, want that it is being restarted already", err)
	}
	c.eventually("it serves again, as another", func(c *coorddv1.ClusterStatus) bool {
		return c.GetServing() && len(c.GetMembers()) == 1 && c.GetMembers()[0].GetServerId() != before[0].ServerID
	})
	if d, err := c.Describe(t.Context(), &drillv1.DescribeRequest{}); err != nil || d.GetRestarts() != 1 || !d.GetInMemory() || d.GetNode() != "n1" {
		t.Errorf("got %v (%v), want n1 after one restart", d, err)
	}
}

// One with a data folder comes back as who it was, from its log.
func TestRestartFromTheFolder(t *testing.T) {
	s := servedFrom(t, t.TempDir())
	c := call(t, s)
	c.eventually("it serves", serves)
	before := s.subject.Node().Status()
	if _, err := c.Restart(t.Context(), &drillv1.RestartRequest{DownMs: 100}); err != nil {
		t.Fatal(err)
	}
	c.eventually("it was started again, and serves", func(c *coorddv1.ClusterStatus) bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		return s.restarts == 1 && c.GetServing()
	})
	after := s.subject.Node().Status()
	if after.Members[0].ServerID != before.Members[0].ServerID || after.Cluster != before.Cluster || after.Term <= before.Term || after.Revision < before.Revision {
		t.Errorf("got %+v, want what there was before, in a later term: %+v", after, before)
	}
	if d, err := c.Describe(t.Context(), &drillv1.DescribeRequest{}); err != nil || d.GetRestarts() != 1 || d.GetInMemory() {
		t.Errorf("got %v (%v), want one restart, of a node that keeps its memory", d, err)
	}
}

// What is wrong is refused before anything is done.
func TestRefusals(t *testing.T) {
	s := served(t)
	c := call(t, s)
	for _, req := range []*drillv1.InjectRequest{
		{Isolate: true, DurationMs: 999},
		{Isolate: true, DurationMs: 300_001},
		{DurationMs: 1000, Cut: []string{"nowhere"}},
		{DurationMs: 1000, Cut: slices.Repeat([]string{"n2:1"}, maxCut+1)},
		{DurationMs: 1000, Arbiter: 9},
	} {
		if _, err := c.Inject(t.Context(), req); !errors.Is(err, leases.ErrInvalid) {
			t.Errorf("%v: got %v, want that it is refused", req, err)
		}
	}
	if _, err := c.Restart(t.Context(), &drillv1.RestartRequest{DownMs: 300_001}); !errors.Is(err, leases.ErrInvalid) {
		t.Errorf("got %v, want that it is refused", err)
	}
	if s.faults != 0 || s.subject.Node() == nil {
		t.Error("something was done")
	}
}

// A node that takes no part in drills says so, to each call.
func TestNoDrills(t *testing.T) {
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
		if invalid, ok := errors.AsType[*leases.InvalidError](err); !ok || invalid.Value != "n1" {
			t.Errorf("got %v, want that n1 takes no part", err)
		}
	}
}

// The end of the process need not wait for a node that is down, and leaves nothing.
func TestCloseWhileDown(t *testing.T) {
	s := served(t)
	c := call(t, s)
	if _, err := c.Restart(t.Context(), &drillv1.RestartRequest{DownMs: 300_000}); err != nil {
		t.Fatal(err)
	}
	addr := s.subject.Node().Address()
	deadline, tick := time.After(soon), time.NewTicker(20*time.Millisecond)
	defer tick.Stop()
	for conn, err := net.Dial("tcp", addr); err == nil; conn, err = net.Dial("tcp", addr) {
		conn.Close()
		select {
		case <-tick.C:
		case <-deadline:
			t.Fatal("it is not down")
		}
	}
}
