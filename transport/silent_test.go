package transport_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
)

// serveManyClients runs a member of the cluster of n1 and n2, which reports many clients.
func serveManyClients(t *testing.T, f *memnet.Fabric, host string) (stop func()) {
	return serveOn(t, f.Host(host), &backend{reconnectTime: time.Minute}, twoMembers)
}

func twoMembers(cfg *server.Config) {
	addrs := []string{"n1:7420", "n2:7420"}
	cfg.Members = func() (all, standbys []string) { return addrs, addrs[1:] }
}

func TestDomainLeavesTheMemberAtWhichItTimedOut(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f, id := memnet.New(1), leases.NewID()
		defer serveManyClients(t, f, "n1")()
		defer serveManyClients(t, f, "n2")()
		c := dial(t, transport.DialConfig{Addrs: []string{"n1:7420", "n2:7420"}, Network: f.Host("client")})
		defer c.Close()
		s, err := c.Open(t.Context(), id, "@d", nil)
		if err != nil {
			t.Fatal(err)
		}
		f.Partition([]string{"client"}, []string{"n1"})
		s.Close()
		if _, err := c.Open(timeout(t, 2*time.Second), id, "@d", nil); err != nil {
			t.Errorf("got %v, want a session at n2", err)
		}
	})
}

// A member that is about to lead refuses a session just as one that is stopping does.
func TestClientReturnsFromASilentStandby(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f, id, addrs := memnet.New(1), leases.NewID(), []string{"n1:7420", "n2:7420"}
		var refuse atomic.Bool
		n1 := &backend{reconnectTime: time.Minute, open: func(context.Context) error {
			if refuse.Swap(false) {
				return &leases.UnavailableError{Reason: "not serving yet"}
			}
			return nil
		}}
		defer serveOn(t, f.Host("n1"), n1, twoMembers)()
		defer serveManyClients(t, f, "n2")()
		c := dial(t, transport.DialConfig{Addrs: addrs, Network: f.Host("client")})
		defer c.Close()
		s, err := c.Open(t.Context(), id, "", nil)
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(2 * time.Second) // the standby connects
		f.Partition([]string{"client"}, []string{"n2"})
		refuse.Store(true)
		n1.last().lose(server.ErrClosing)
		<-s.Done()
		for range 3 {
			if _, err = c.Open(timeout(t, 2*time.Second), id, "", nil); err == nil {
				return
			}
		}
		t.Errorf("got %v, want a session at n1", err)
	})
}

// Policies differ while a new one is rolled out.
func TestSearchMovesOnAfterAnAccessError(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		defer serveOn(t, f.Host("n1"), &backend{open: func(context.Context) error { return leases.ErrDenied }})()
		defer serveOn(t, f.Host("n2"), &backend{})()
		c := dial(t, transport.DialConfig{Addrs: []string{"n1:7420", "n2:7420"}, Network: f.Host("client")})
		defer c.Close()
		if _, err := c.Open(t.Context(), leases.NewID(), "", nil); err != nil {
			t.Errorf("got %v, want a session at n2", err)
		}
		other := dial(t, transport.DialConfig{Addrs: []string{"n1:7420", "n3:7420"}, Network: f.Host("client")})
		defer other.Close()
		if _, err := other.Open(t.Context(), leases.NewID(), "", nil); !errors.Is(err, leases.ErrDenied) {
			t.Errorf("with n3 down: got %v, want the denial", err)
		}
	})
}
