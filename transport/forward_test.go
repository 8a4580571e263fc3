package transport_test

import (
	"context"
	"crypto/x509"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	memberpeers "github.com/coordd/coordd/vclock/peers"
)

func TestMemberForwardsToUnreachableLeader(t *testing.T) {
	for name, block := range map[string]func(*memnet.Fabric){
		"dropped":    func(f *memnet.Fabric) { f.Cut("client", "n1") },
		"refused":    func(f *memnet.Fabric) { f.Refuse("client", "n1") },
		"wrong name": func(*memnet.Fabric) {},
	} {
		bubble.Test(t, func(t *testing.T) {
			f, ca, leader := memnet.New(1), newTestCA(t), &backend{}
			secure := withTLS(ca.load("member", func(c *x509.Certificate) { c.DNSNames = []string{"lb"} }))
			defer serveOn(t, f.Host("n1"), leader, secure)()
			defer serveOn(t, f.Host("lb"), follower("n1:7420"), secure,
				func(cfg *server.Config) { cfg.Cluster = leader })()
			c := dial(t, transport.DialConfig{
				Addrs: []string{"lb:7420"}, TLS: ca.load("client"), Network: f.Host("client"),
			})
			defer c.Close()
			block(f)
			for _, limit := range []time.Duration{600 * time.Millisecond, time.Millisecond} {
				if _, err := c.Open(timeout(t, limit), leases.NewID(), "", nil); err != nil {
					t.Errorf("%s: Open within %v: %v", name, limit, err)
				}
			}
		})
	}
}

// The node freezes after the client has connected, so only a probe can tell.
func TestCallsLeaveFrozenNode(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		for _, name := range []string{"n1", "n2"} {
			defer serveOn(t, f.Host(name), &backend{}, withCheckpoints(&store{}))()
		}
		c := dial(t, transport.DialConfig{Addrs: []string{"n1:7420", "n2:7420"}, Network: f.Host("client")})
		defer c.Close()
		defer f.Resume("n1")
		for _, state := range []string{"running", "frozen"} {
			if _, err := c.Checkpoints().Put(timeout(t, 3*time.Second), somePut(), memberpeers.Local); err != nil {
				t.Errorf("n1 is %s: %v", state, err)
			}
			f.Pause("n1")
		}
	})
}

// A member opens one session for each HTTP call that it forwards.
func TestSessionsExceedTheStreamLimit(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		defer serveOn(t, f.Host("n1"), &backend{})()
		c := dial(t, transport.DialConfig{Addrs: []string{"n1:7420"}, Network: f.Host("n2"), Direct: true})
		defer c.Close()
		var all []leases.Session
		for i := range 1100 {
			s, err := c.Open(t.Context(), leases.NewID(), "", nil)
			if err != nil {
				t.Fatalf("session %d: %v", i, err)
			}
			all = append(all, s)
		}
		c.Disconnect("n1:7420")
		synctest.Wait()
		for i, s := range all {
			if !errors.Is(s.Err(), leases.ErrUnavailable) {
				t.Fatalf("session %d after Disconnect: got %v, want unavailable", i, s.Err())
			}
		}
	})
}

// Behind a port forward, the leader's address may belong to another cluster.
func TestOtherClusterAtAdvertisedAddress(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f, leader, other := memnet.New(1), &backend{}, &backend{cluster: leases.ID{9}}
		other.watch = func(context.Context, string, leases.Position, func(leases.Batch) error) error {
			return leases.ErrMissed
		}
		defer serveOn(t, f.Host("n1"), other, func(cfg *server.Config) {
			cfg.Status = func(context.Context, *coorddv1.StatusRequest) (*coorddv1.StatusResponse, error) {
				return &coorddv1.StatusResponse{Cluster: &coorddv1.ClusterStatus{Cluster: other.cluster.String()}}, nil
			}
		})()
		defer serveOn(t, f.Host("lb"), follower("n1:7420"), func(cfg *server.Config) {
			cfg.Cluster, cfg.Members = leader, func() (all, standbys []string) { return []string{"n1:7420"}, nil }
		})()
		c := dial(t, transport.DialConfig{Addrs: []string{"lb:7420"}, Network: f.Host("client")})
		defer c.Close()
		for _, domain := range []string{"", "@jobs"} {
			if s, err := c.Open(t.Context(), leases.NewID(), domain, nil); err != nil || s.Info().Cluster != cluster {
				t.Errorf("domain %q: got error %v, want a session with the configured cluster", domain, err)
			}
			time.Sleep(time.Minute)
		}
		if n := len(other.opened()); n > 0 { // opening a session takes a free domain
			t.Errorf("the other cluster opened %d sessions", n)
		}
		f.Crash("lb")
		if err := c.Watch(timeout(t, time.Minute), "", leases.Position{}, nil); !errors.Is(err, leases.ErrUnavailable) {
			t.Errorf("Watch: got %v, want unavailable", err)
		}
	})
}

func TestCanceledCallDoesNotCauseForwarding(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		f, forwarded := memnet.New(1), &backend{}
		defer serveOn(t, f.Host("n1"), &backend{get: func(ctx context.Context, _ string) (leases.State, error) {
			cancel()
			<-ctx.Done()
			return leases.State{}, ctx.Err()
		}})()
		defer serveOn(t, f.Host("n2"), follower("n1:7420"), func(cfg *server.Config) { cfg.Cluster = forwarded })()
		c := dial(t, transport.DialConfig{Addrs: []string{"n1:7420", "n2:7420"}, Network: f.Host("client")})
		defer c.Close()
		c.Get(ctx, "a")
		if _, err := c.Open(t.Context(), leases.NewID(), "", nil); err != nil || len(forwarded.opened()) > 0 {
			t.Errorf("got error %v and %d forwarded sessions, want a direct session", err, len(forwarded.opened()))
		}
	})
}

// A member's connection to the former leader follows the redirect to the new one.
func TestDisconnectAffectsOneAddress(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		defer serveOn(t, f.Host("n1"), follower("n2:7420"))()
		defer serveOn(t, f.Host("n2"), &backend{})()
		c := dial(t, transport.DialConfig{Addrs: []string{"n1:7420"}, Network: f.Host("n3"), Direct: true})
		defer c.Close()
		s, err := c.Open(t.Context(), leases.NewID(), "", nil)
		if err != nil {
			t.Fatal(err)
		}
		c.Disconnect("n1:7420")
		synctest.Wait()
		if err := s.Err(); err != nil {
			t.Errorf("the session with n2 ended: %v", err)
		}
	})
}

// The client avoids the member of its last session, so every search starts at the one that rejects it.
func TestSearchPassesAMemberThatRejectsTheToken(t *testing.T) {
	for _, first := range []string{"n1:7420", "lb:7420"} {
		bubble.Test(t, func(t *testing.T) {
			f, leader := memnet.New(1), &backend{}
			defer serveOn(t, f.Host("n1"), &backend{
				open: func(context.Context) error { return leases.ErrUnauthenticated },
				watch: func(context.Context, string, leases.Position, func(leases.Batch) error) error {
					return leases.ErrUnauthenticated
				},
			})()
			lb := follower("n1:7420")
			results := make(chan error, 1)
			lb.watch = func(context.Context, string, leases.Position, func(leases.Batch) error) error { return <-results }
			defer serveOn(t, f.Host("lb"), lb, func(cfg *server.Config) { cfg.Cluster = leader })()
			c := dial(t, transport.DialConfig{Addrs: []string{first, "n1:7420", "lb:7420"}, Network: f.Host("client")})
			defer c.Close()
			for i := range 3 {
				s, err := c.Open(timeout(t, time.Second), leases.NewID(), "", nil)
				if err != nil {
					t.Fatalf("%s first, session %d: %v", first, i, err)
				}
				s.Close()
			}
			for _, want := range []error{leases.ErrUnavailable, leases.ErrUnauthenticated} {
				results <- want
				if err := c.Watch(t.Context(), "", leases.Position{}, nil); !errors.Is(err, want) {
					t.Errorf("watch: got %v, want the other member's %v", err, want)
				}
			}
		})
	}
}
