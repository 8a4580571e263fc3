package nodetest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/health"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/scheduler/clienthook"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/syncbuf"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// wantChecks fails unless exactly the listed health checks pass on the nodes.
func (c *Cluster) wantChecks(when, want string, nodes ...int) {
	c.t.Helper()
	for _, i := range nodes {
		conn, err := transport.NewClientConn(c.Addr(i), nil, c.Net.Host("probe"))
		if err != nil {
			c.t.Fatal(err)
		}
		all, err := healthv1.NewHealthClient(conn).List(c.t.Context(), &healthv1.HealthListRequest{})
		conn.Close()
		passed := slices.DeleteFunc([]string{"ready", "renew", "grant"}, func(name string) bool {
			return all.GetStatuses()[name].GetStatus() != healthv1.HealthCheckResponse_SERVING
		})
		if got := strings.Join(passed, " "); err != nil || got != want {
			c.t.Errorf("%s: %s passes %q (%v), want %q", when, c.Host(i), got, err, want)
		}
	}
}

func TestHealthChecksFollowLeaseService(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		cfg := arbiterConfig()
		cfg.Nodes = 3
		c := New(t, cfg)
		c.waitSynced()
		leader := c.Leader()
		follower := (leader + 1) % 3
		c.wantChecks("at first", "ready renew grant", leader, follower)

		c.CutArbiter(0, 1, 2)
		time.Sleep(cfg.Arbiter.Lease * 4 / 5)
		c.wantChecks("in a brief interruption", "ready renew grant", leader, follower)
		time.Sleep(2 * cfg.Arbiter.Lease)
		c.wantChecks("by unanimity", "renew grant", leader, follower)

		c.Crash((leader + 2) % 3)
		time.Sleep(2 * cfg.Arbiter.Lease)
		c.wantChecks("without a window", "", leader, follower)
		if got := c.Node(follower).Status().State; got != "following" {
			t.Errorf("with a leader: got state %q", got)
		}

		c.Crash(leader)
		time.Sleep(cfg.Arbiter.Lease)
		if got := c.Node(follower).Status().State; got != "looking for a leader" {
			t.Errorf("without a leader: got state %q", got)
		}

		c.HealArbiter()
		c.Leader()
		c.wantChecks("in the grace period", "ready renew", follower)
		c.waitGrantable("client")
		c.wantChecks("in fallback mode", "ready renew grant", follower)

		c.CutArbiter(follower)
		time.Sleep(cfg.Arbiter.Lease)
		c.wantChecks("in fallback mode without the arbiter", "", follower)
	})
}

func TestIdleMemberReportsRejectedWrites(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		cfg := arbiterConfig()
		var log syncbuf.Buffer
		cfg.Nodes, cfg.Log = 2, slog.New(slog.NewTextHandler(&log, nil))
		c := New(t, cfg)
		leader := c.Leader()
		follower := 1 - leader
		c.rejectWrites(follower)
		time.Sleep(time.Minute + 2*cfg.Arbiter.Lease)
		c.wantChecks("in Raft mode", "renew grant", follower)
		for _, m := range c.Node(leader).Status().Members {
			if m.NoArbiter != (m.Name == c.Host(follower)) {
				t.Errorf("got %+v, want only the follower without the arbiter", m)
			}
		}

		c.HealArbiter()
		c.handOver("fallback")
		time.Sleep(cfg.Arbiter.Lease)
		c.rejectWrites(leader)
		time.Sleep(2 * cfg.Arbiter.Lease)
		c.wantChecks("with writes restored", "ready renew grant", follower)
		c.wantChecks("in fallback mode", "", leader)
		if got := c.Node(leader).Status().Authority.Arbiter; got.Err == nil || got.Stores[0].Reachable {
			t.Errorf("got %+v, want the error of the writes", got)
		}
		for _, want := range []string{"cannot write to the arbiter", "can write to the arbiter again"} {
			if !strings.Contains(log.String(), want) {
				t.Errorf("the log lacks %q", want)
			}
		}
	})
}

func TestStatusPrefersMemberThatReachesArbiter(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		c := New(t, arbiterConfig())
		c.handOver("fallback")
		cut := c.Root().Owner.Node
		c.CutArbiter(slices.Index(c.Addrs(), cut+":7420"))
		time.Sleep(2 * time.Second)
		conn, err := transport.Dial(transport.DialConfig{
			Addrs: []string{cut + ":7420"}, Network: c.Net.Host("operator"),
		})
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		resp, err := conn.Status(t.Context(), "")
		if err != nil || resp.Cluster.Node == cut {
			t.Fatalf("got %v, %v, want the view of another member than %s", resp, err, cut)
		}
		for _, m := range resp.Cluster.Members {
			if m.NoArbiter != (m.Name == cut) {
				t.Errorf("got %v, want only %s without the arbiter", m, cut)
			}
		}
	})
}

// A rolling restart waits for readiness, and then checks the status.
func TestClusterIsHealthyOnceARestartedMemberIsReady(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		c := New(t, arbiterConfig())
		c.waitSynced()
		leader := c.Leader()
		follower := (leader + 1) % c.Size()
		dial := func(i int) *grpc.ClientConn {
			conn, err := transport.NewClientConn(c.Addr(i), nil, c.Net.Host("operator"))
			if err != nil {
				t.Fatal(err)
			}
			return conn
		}
		for _, delay := range []time.Duration{0, 100 * time.Millisecond, 300 * time.Millisecond} {
			time.Sleep(3 * time.Second)
			c.Stop(follower)
			c.ArbiterLink(follower).SetPlan(func(faulty.Call) faulty.Fault {
				return faulty.Fault{Before: func(context.Context) { time.Sleep(delay) }}
			})
			c.Restart(follower)
			restarted, serving := dial(follower), dial(leader)
			c.eventually("the member is ready", func() bool {
				r, _ := healthv1.NewHealthClient(restarted).Check(t.Context(),
					&healthv1.HealthCheckRequest{Service: "ready"})
				return r.GetStatus() == healthv1.HealthCheckResponse_SERVING
			})
			r, err := coorddv1.NewCoorddClient(serving).Status(t.Context(), &coorddv1.StatusRequest{Verdict: true})
			problems, warning := r.GetVerdict().GetProblems(), "round trip to the arbiter from "+c.Host(follower)
			wanted := len(problems) == 0
			if delay > 250*time.Millisecond {
				wanted = len(problems) == 1 && strings.Contains(problems[0].Cause, warning)
			}
			if err != nil || r.Verdict.Health != health.Healthy || !wanted {
				t.Errorf("with an arbiter %v away: got %v, %v", delay, r.GetVerdict(), err)
			}
			restarted.Close()
			serving.Close()
		}
	})
}

func TestLostMembersAreListedUntilRemoved(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		c := New(t, arbiterConfig())
		wantLost := func(want ...string) {
			t.Helper()
			var got []string
			for _, m := range c.Node(c.Leader()).Status().Members {
				if m.Excluded && !m.Reachable {
					got = append(got, m.Name)
				}
			}
			if !slices.Equal(got, want) {
				t.Errorf("got lost members %q, want %q", got, want)
			}
		}
		c.Crash(2)
		c.Crash(3)
		c.WaitMode(authority.Fallback)
		c.WaitMode(authority.Raft)
		time.Sleep(30 * time.Second) // the address book forgets them
		wantLost("n3", "n4")

		leader := c.Leader()
		if err := c.forwardRemove(leader, 1-leader, "n3"); err != nil {
			t.Fatal(err)
		}
		c.Crash(leader) // the removal must outlast the leader
		wantLost("n4")
	})
}

func TestDuplicateProcessesAreReported(t *testing.T) {
	for _, s := range []struct {
		name   string
		config Config
		copied bool
	}{
		{"same name", Config{Nodes: 3}, false},
		{"copied identity", Config{Nodes: 3}, true},
		{"same name as the only member", withArbiter(Config{Nodes: 1}), false},
	} {
		t.Run(s.name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				extra := s.config.Nodes
				s.config.Spare = 1
				c := New(t, s.config)
				leader := c.Leader()
				if s.copied {
					self, _, err := c.members[leader].disk.identity.Load()
					if err := errors.Join(err, c.members[extra].disk.identity.Save(self)); err != nil {
						t.Fatal(err)
					}
				}
				c.cfg.Configure = func(cfg *node.Config) { cfg.Name = c.Host(leader) }
				c.Start(extra)
				reported := func() (all []string) {
					for _, m := range c.Node(leader).Status().Members {
						all = append(all, m.Duplicates...)
					}
					return all
				}
				want := []string{c.Addr(leader), c.Addr(extra)}
				c.eventually("both are reported", func() bool { return slices.Equal(reported(), want) })
				time.Sleep(20 * time.Second)
				if got := reported(); !slices.Equal(got, want) {
					t.Errorf("later: got %q, want still %q", got, want)
				}
				c.Crash(extra)
				c.eventually("none is reported", func() bool { return len(reported()) == 0 })
			})
		})
	}
}

// longestAcquire runs f while a client at each member keeps acquiring a lease. It returns the
// longest time that one of them needed.
func (c *Cluster) longestAcquire(f func()) time.Duration {
	ctx, cancel := context.WithCancel(c.t.Context())
	longest := make([]time.Duration, c.Size())
	var clients sync.WaitGroup
	for i := range longest {
		k := c.Client(fmt.Sprintf("client-%d-%d", c.Root().Epoch, i), ClientConfig{Nodes: []int{i}})
		clients.Go(func() {
			for ctx.Err() == nil {
				began := time.Now()
				if h, err := k.TryAcquire(ctx, k.Name); err == nil {
					h.Release(ctx)
				}
				longest[i] = max(longest[i], time.Since(began))
				time.Sleep(50 * time.Millisecond)
			}
		})
	}
	time.Sleep(300 * time.Millisecond)
	f()
	time.Sleep(time.Second)
	cancel()
	clients.Wait()
	return slices.Max(longest)
}

func TestHandoverReportsPauseThatClientsSee(t *testing.T) {
	for _, s := range []struct{ lease, roundTrip time.Duration }{
		{authority.DefaultLease, 100 * time.Millisecond},
		{authority.MaxLease, 0}, // followers read the root register long after the change
	} {
		bubble.Test(t, func(t *testing.T) {
			c := New(t, Config{Arbiter: &setup.Settings{Lease: s.lease}, ArbiterRoundTrip: s.roundTrip})
			leader := c.Leader()
			time.Sleep(leases.AddDrift(s.lease))
			for _, to := range []string{"fallback", "raft"} {
				var change node.AuthorityChange
				var err error
				seen := c.longestAcquire(func() { change, err = c.Node(leader).Handover(t.Context(), to) })
				// Clients add their retry delays and their own requests. In a failback, they may bypass
				// a member that waits for its next read of the root register.
				margin := time.Second
				if to == "raft" {
					margin += s.lease / 10
				}
				if extra := seen - change.Took; err != nil || extra < -margin || extra > 2*time.Second {
					t.Errorf("to %s: got a pause of %v (%v), but clients saw %v", to, change.Took, err, seen)
				}
			}
		})
	}
}

func TestUngrantableTTLIsExplained(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		cfg := arbiterConfig()
		cfg.Configure = func(cfg *node.Config) { cfg.MaxTTL = time.Minute }
		c := New(t, cfg)
		c.mustAcquire("holder", "held", 3*time.Second)
		k := c.Client("client", ClientConfig{})
		wantError := func(ttl time.Duration, kind error, text string) {
			t.Helper()
			ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
			defer cancel()
			if _, err := k.Acquire(ctx, "held", client.WithTTL(ttl)); !errors.Is(err, kind) ||
				!strings.Contains(err.Error(), text) {
				t.Errorf("got %v, want %v with %q", err, kind, text)
			}
		}
		wantError(2*time.Minute, leases.ErrInvalid, "at most 1m0s (the cluster's --max-ttl)")

		c.rejectWrites(c.Leader())
		wantError(time.Minute, leases.ErrUnavailable, "cannot raise the TTL ceiling")

		c.CutArbiter(0, 1, 2, 3)
		wantError(time.Minute, leases.ErrUnavailable,
			"during an arbiter outage: context deadline exceeded; wait, or use a TTL of at most 3s")

		c.HealArbiter()
		c.handOver("fallback")
		want := leases.CeilingError{TTL: time.Minute, Ceiling: 3 * time.Second, Fallback: true}
		_, err := k.TryAcquire(t.Context(), "free", client.WithTTL(time.Minute))
		if got, ok := errors.AsType[*leases.CeilingError](err); !ok || *got != want {
			t.Errorf("without waiting: got %v, want %v", err, &want)
		}

		var standby sync.WaitGroup
		standby.Go(func() {
			explained := 0
			_, err := k.Acquire(t.Context(), "free", client.WithTTL(time.Minute),
				clienthook.OnLimit(func(error) { explained++ }).(client.LeaseOption))
			if err != nil || explained != 1 {
				t.Errorf("standby: got %v and %d explanations, want the lease and one", err, explained)
			}
		})
		time.Sleep(5 * time.Second)
		c.handOver("raft")
		standby.Wait()
	})
}

func TestClientWarnsOnceAboutShortTTL(t *testing.T) {
	for _, s := range []struct {
		arbiter *setup.Settings
		ttl     time.Duration
		want    int
	}{
		{nil, leases.MinTTL, 0},
		{&setup.Settings{}, leases.DefaultTTL, 0},
		{&setup.Settings{}, authority.DefaultLease, 1},
	} {
		bubble.Test(t, func(t *testing.T) {
			c := New(t, Config{Nodes: 1, Arbiter: s.arbiter})
			conn, err := transport.Dial(transport.DialConfig{Addrs: c.Addrs(), Network: c.Net.Host("client")})
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			var log bytes.Buffer
			k := client.New(conn, client.WithClock(c.True), client.WithLogger(slog.New(slog.NewTextHandler(&log, nil))))
			for _, name := range []string{"a", "b"} {
				if err := k.Run(t.Context(), name, func(context.Context) error { return nil },
					client.WithTTL(s.ttl)); err != nil {
					t.Error(err)
				}
			}
			k.Close(t.Context())
			if got := strings.Count(log.String(), "survive a takeover"); got != s.want {
				t.Errorf("TTL %v: got %d warnings, want %d", s.ttl, got, s.want)
			}
		})
	}
}
