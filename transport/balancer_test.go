package transport_test

import (
	"context"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/internal/testing/syncbuf"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// balancedClient has a session through the load balancer "lb", and cannot reach the members directly.
type balancedClient struct {
	t       *testing.T
	id      leases.ID
	conn    *transport.Conn
	network *network
	session leases.Session
	log     syncbuf.Buffer
}

func newBalancedClient(t *testing.T, f *memnet.Fabric) *balancedClient {
	c := &balancedClient{t: t, id: leases.NewID(), network: &network{Network: f.Host("client")}}
	f.Host("n1")
	f.Host("n2")
	f.Partition([]string{"client"}, []string{"n1", "n2"})
	c.conn = dial(t, transport.DialConfig{
		Addrs: []string{"lb:7420"}, Network: c.network, Log: slog.New(slog.NewTextHandler(&c.log, nil)),
	})
	if _, err := c.open(1); err != nil {
		t.Fatal(err)
	}
	return c
}

// open tries to open a session, and returns how often it dialed the balancer.
func (c *balancedClient) open(tries int) (dials int, err error) {
	for range tries {
		if c.session, err = c.conn.Open(timeout(c.t, 2*time.Second), c.id, "", nil); err == nil {
			break
		}
	}
	return strings.Count(c.network.dialed(), "lb"), err
}

// alwaysFirstMember makes the server identify itself as n1, which does not suit a standby.
func alwaysFirstMember(cfg *server.Config) {
	twoMembers(cfg)
	cfg.Status = func(context.Context, *coorddv1.StatusRequest) (*coorddv1.StatusResponse, error) {
		members := []*coorddv1.Member{{Name: "n1", Address: "n1:7420"}, {Name: "n2", Address: "n2:7420"}}
		view := &coorddv1.ClusterStatus{Cluster: cluster.String(), Node: "n1", Members: members}
		return &coorddv1.StatusResponse{Cluster: view}, nil
	}
}

func TestClientWarnsOfSessionAffinityAndDialsLessOften(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		defer serveOn(t, f.Host("lb"), &backend{}, alwaysFirstMember)()
		c := newBalancedClient(t, f)
		defer c.conn.Close()
		time.Sleep(time.Hour)
		dials, warnings := strings.Count(c.network.dialed(), "lb"), strings.Count(c.log.String(), "session affinity")
		if dials < 40 || dials > 70 || warnings != 1 {
			t.Errorf("got %d dials and %d warnings, want 40 to 70, and 1", dials, warnings)
		}
	})
}

func TestManyClientsReplaceAStandbyBehindABalancerLate(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		defer serveManyClients(t, f, "lb")()
		c := newBalancedClient(t, f)
		defer c.conn.Close()
		c.session.Close()
		time.Sleep(time.Second)
		if _, err := c.open(1); err != nil {
			t.Fatal(err)
		}
		for want := range 2 {
			time.Sleep(55 * time.Second)
			if got := strings.Count(c.network.dialed(), "lb"); got != want {
				t.Errorf("got %d dials in minute %d, want %d", got, want+1, want)
			}
		}
	})
}

func TestSilentBalancerIsDialedTwiceInEachTry(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		stop := serveManyClients(t, f, "lb")
		c := newBalancedClient(t, f)
		defer c.conn.Close()
		c.session.Close()
		stop()
		silent, err := f.Host("lb").Listen(t.Context(), "lb:7420")
		if err != nil {
			t.Fatal(err)
		}
		defer silent.Close()
		if dials, _ := c.open(6); dials < 12 {
			t.Errorf("got %d dials in 6 tries, want at least 12", dials)
		}
	})
}

func TestManyClientsBehindABalancerDialTheMembersLate(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		defer serveManyClients(t, f, "lb")()
		defer serveManyClients(t, f, "n1")()
		c := newBalancedClient(t, f)
		defer c.conn.Close()
		f.HealAll()
		f.Partition([]string{"client"}, []string{"lb", "n2"})
		c.session.Close()
		if _, err := c.open(2); err == nil {
			t.Error("the client dialed a member at once")
		}
		if _, err := c.open(3); err != nil {
			t.Errorf("got %v, want a session at n1", err)
		}
	})
}

func TestBusyMemberBehindABalancerCostsOneHandshake(t *testing.T) {
	for _, name := range []string{"timeout", "handover and restart"} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				f, tries := memnet.New(1), 3
				var delay atomic.Int64
				b := &backend{reconnectTime: time.Minute, open: func(context.Context) error {
					time.Sleep(time.Duration(delay.Load()))
					return nil
				}}
				stop := serveOn(t, f.Host("lb"), b, twoMembers)
				c := newBalancedClient(t, f)
				defer c.conn.Close()
				if delay.Store(int64(2500 * time.Millisecond)); name == "timeout" {
					c.session.Close()
				} else {
					b.last().lose(&leases.NotLeaderError{Node: "n1"})
					<-c.session.Done()
					stop()
					stop, tries = serveOn(t, f.Host("lb"), b, twoMembers), 2 // no search comes first
				}
				defer stop()
				time.Sleep(time.Second)
				if dials, err := c.open(tries); err != nil || dials != 1 {
					t.Errorf("got %v after %d dials, want a session after 1", err, dials)
				}
			})
		})
	}
}

func TestLongWaitBehindABalancerEndsWithAPromptRenewal(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		b := &backend{reconnectTime: time.Minute, renew: func(_ context.Context, held []leases.Ref) ([]error, error) {
			switch held[0].Name {
			case "grace":
				return []error{&leases.GraceError{Epoch: 2}}, nil
			case "slow":
				time.Sleep(time.Second)
			}
			return []error{nil}, nil
		}}
		defer serveOn(t, f.Host("lb"), b, alwaysFirstMember)()
		c := newBalancedClient(t, f)
		defer c.conn.Close()
		for _, name := range []string{"grace", "slow", "prompt"} {
			_, err := c.session.Renew(t.Context(), []leases.Ref{{Name: name, Token: 1<<32 + 1}})
			if got := c.session.Info().ReconnectTime; err != nil || (got == 0) != (name == "prompt") {
				t.Errorf("%s: got %v and a ReconnectTime of %v", name, err, got)
			}
		}
		defer serveManyClients(t, f, "n2")()
		f.HealAll()
		if time.Sleep(time.Minute); c.session.Info().ReconnectTime == 0 {
			t.Error("a client with a standby has no long wait")
		}
	})
}

func TestClientLeavesAMemberBehindABalancerThatNeverOpensASession(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		var cutOff atomic.Bool
		defer serveOn(t, f.Host("lb"), &backend{reconnectTime: time.Minute, open: func(ctx context.Context) error {
			if cutOff.Load() {
				<-ctx.Done()
			}
			return ctx.Err()
		}}, twoMembers)()
		c := newBalancedClient(t, f)
		defer c.conn.Close()
		cutOff.Store(true)
		c.session.Close()
		time.Sleep(time.Second)
		if dials, _ := c.open(7); dials < 3 {
			t.Errorf("got %d dials in 7 tries, want at least 3", dials)
		}
	})
}

func TestUnreachableLeaderIsNotDialedInTheBackground(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		var redirect atomic.Bool
		b := &backend{open: func(context.Context) error {
			if redirect.Swap(false) {
				return &leases.NotLeaderError{Node: "n2", Leader: "n1:7420"}
			}
			return nil
		}}
		defer serveOn(t, f.Host("lb"), b, func(cfg *server.Config) {
			cfg.Members = func() (all, standbys []string) { return []string{"n1:7420"}, nil }
		})()
		c := newBalancedClient(t, f)
		defer c.conn.Close()

		redirect.Store(true)
		if _, err := c.conn.Open(t.Context(), c.id, "", nil); err != nil {
			t.Fatal(err)
		}

		time.Sleep(time.Hour)
		if got := strings.Count(c.network.dialed(), "n1"); got != 1 {
			t.Errorf("got %d dials of the leader, want 1", got)
		}
	})
}

func TestUnreachableStandbyIsDialedOnceInARollingRestart(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		defer serveManyClients(t, f, "lb")()
		c := newBalancedClient(t, f)
		defer c.conn.Close()

		dials := 0
		for range 4 {
			c.session.Close()
			time.Sleep(time.Second)
			if _, err := c.open(1); err != nil {
				t.Fatal(err)
			}

			time.Sleep(50 * time.Second)
			dials += strings.Count(c.network.dialed(), "n2")
		}

		if dials != 1 {
			t.Errorf("got %d dials of the member, want 1", dials)
		}
	})
}
