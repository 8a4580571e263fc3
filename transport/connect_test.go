package transport_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// dialPastLostSite dials hosts in the given order. Packets to lost1 and lost2 are dropped.
func dialPastLostSite(t *testing.T, f *memnet.Fabric, hosts string) (*transport.Conn, *network) {
	var addrs []string
	for host := range strings.FieldsSeq(hosts) {
		f.Host(host)
		addrs = append(addrs, host+":7420")
	}
	n := &network{Network: f.Host("client")}
	f.Partition([]string{"client"}, []string{"lost1", "lost2"})
	return dial(t, transport.DialConfig{Addrs: addrs, Network: n}), n
}

func TestOpenPassesSilentAddresses(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		defer serveOn(t, f.Host("n1"), &backend{})()
		c, _ := dialPastLostSite(t, f, "lost1 lost2 n1")
		defer c.Close()
		start := time.Now()
		_, err := c.Open(t.Context(), leases.NewID(), "", nil)
		if took := time.Since(start); err != nil || took > 400*time.Millisecond {
			t.Errorf("got %v after %v, want a session within 400ms", err, took)
		}
	})
}

// A node's error can quote a lease name, which must not make it a TLS failure or supply a next step.
func TestNameInErrorDecidesNothing(t *testing.T) {
	for _, name := range []string{
		"@certificates/renew", "requires TLS", "a; run coordd x", "cannot fetch the signing keys",
	} {
		bubble.Test(t, func(t *testing.T) {
			f := memnet.New(1)
			reason := "cannot look up " + name
			defer serveOn(t, f.Host("n1"), &backend{open: func(context.Context) error {
				return &leases.UnavailableError{Reason: reason}
			}})()
			c := dial(t, transport.DialConfig{
				Addrs: []string{"n1:7420"}, Network: f.Host("client"), FailOnMismatch: true,
			})
			defer c.Close()
			_, err := c.Open(t.Context(), leases.NewID(), "", nil)
			want := "no serving node at n1:7420 (" + reason + "); see coordd status for the cause"
			if !errors.Is(err, leases.ErrUnavailable) || err.Error() != want {
				t.Errorf("got %v, want an outage with the text %q", err, want)
			}
		})
	}
}

func TestSearchReportsANodesDiagnosisOnce(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		want := errs.Errorf(leases.ErrUnavailable, "the arbiter is down; run coordd arbiter check")
		b := &backend{open: func(context.Context) error { return want }}
		defer serveOn(t, f.Host("n1"), b)()
		defer serveOn(t, f.Host("n2"), b)()
		c, _ := dialPastLostSite(t, f, "lost1 n1 n2 lost2")
		defer c.Close()
		_, err := c.Open(t.Context(), leases.NewID(), "", nil)
		if !errors.Is(err, leases.ErrUnavailable) || err.Error() != want.Error() {
			t.Errorf("got %v, want %v", err, want)
		}
	})
}

func TestRepeatedSearchesSkipSilentAddresses(t *testing.T) {
	for _, hosts := range []string{"lost1 lost2 n1", "lost1 n1 lost2", "n1 lost1 lost2"} {
		bubble.Test(t, func(t *testing.T) {
			f := memnet.New(1)
			defer serveOn(t, f.Host("n1"), follower(""))()
			defer serveOn(t, f.Host("lost2"), &backend{})()
			c, n := dialPastLostSite(t, f, hosts)
			defer c.Close()
			limit := 1500 * time.Millisecond
			for i := range 20 {
				start := time.Now()
				_, err := c.Open(t.Context(), leases.NewID(), "", nil)
				if took := time.Since(start); !errors.Is(err, leases.ErrNotLeader) || took > limit {
					t.Fatalf("%s, search %d: got %v after %v, want not leader within %v", hosts, i, err, took, limit)
				}
				limit = 150 * time.Millisecond
				time.Sleep(500 * time.Millisecond)
			}
			if dials := n.dialed(); strings.Count(dials, "n1") != 1 || strings.Count(dials, "lost1") < 3 {
				t.Errorf("%s: dialed %s, want n1 once and the silent addresses repeatedly", hosts, dials)
			}
			f.HealAll()
			if _, err := c.Open(t.Context(), leases.NewID(), "", nil); err != nil {
				t.Errorf("%s, after the site returned: %v", hosts, err)
			}
		})
	}
}

// serveNewCluster starts a host that reports a cluster of its own.
func serveNewCluster(t *testing.T, h *memnet.Host) (stop func()) {
	status := &coorddv1.ClusterStatus{Cluster: leases.NewID().String(), Serving: true}
	return serveOn(t, h, &backend{}, func(cfg *server.Config) {
		cfg.Status = func(context.Context, *coorddv1.StatusRequest) (*coorddv1.StatusResponse, error) {
			return &coorddv1.StatusResponse{Cluster: status}, nil
		}
	})
}

// The memory of an outage must not hide a cluster.
func TestCheckAddrsAfterAnOutage(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		c, _ := dialPastLostSite(t, f, "lost1 lost2")
		defer c.Close()
		if _, err := c.Open(t.Context(), leases.NewID(), "", nil); err == nil {
			t.Fatal("got a session without a server")
		}
		f.HealAll()
		defer serveNewCluster(t, f.Host("lost1"))()
		defer serveNewCluster(t, f.Host("lost2"))()
		if err := c.CheckAddrs(t.Context()); !errors.Is(err, leases.ErrInvalid) {
			t.Errorf("got %v, want two clusters", err)
		}
	})
}

func TestCheckAddrsAsksASilentAddressAgain(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		defer serveNewCluster(t, f.Host("n1"))()
		defer serveNewCluster(t, f.Host("lost1"))()
		c, _ := dialPastLostSite(t, f, "n1 lost1")
		defer c.Close()
		for range 2 {
			if err := c.CheckAddrs(t.Context()); err != nil {
				t.Errorf("with a silent address: %v", err)
			}
			time.Sleep(5 * time.Hour)
		}
		f.HealAll()
		time.Sleep(33 * time.Minute)
		if err := c.CheckAddrs(t.Context()); !errors.Is(err, leases.ErrInvalid) {
			t.Errorf("got %v, want two clusters", err)
		}
		f.Partition([]string{"client"}, []string{"lost1"})
		time.Sleep(3 * time.Minute)
		if err := c.CheckAddrs(t.Context()); err == nil {
			t.Error("a short outage of the other cluster ended the error")
		}
		time.Sleep(4 * time.Minute)
		if err := c.CheckAddrs(t.Context()); err != nil {
			t.Errorf("after the other cluster is gone: %v", err)
		}
	})
}
