package transport_test

import (
	"context"
	"io"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
)

// refuseHandshakes acts as a busy member that refuses each handshake after delay. It reports no queue.
// After the given number of refusals, it only closes connections.
func refuseHandshakes(
	t *testing.T,
	f *memnet.Fabric,
	host string,
	delay time.Duration,
	refusals int64,
) (stop func() error) {
	l, err := f.Host(host).Listen(t.Context(), host+":7420")
	if err != nil {
		t.Fatal(err)
	}
	var accepted atomic.Int64
	go func() {
		for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
			go func() {
				defer conn.Close()
				conn.SetReadDeadline(time.Now().Add(delay))
				if io.Copy(io.Discard, conn); accepted.Add(1) <= refusals {
					conn.Write([]byte{21, 3, 3, 0, 2, 2, 90}) // as in internal/rpc/admission/handshake.go
				}
			}()
		}
	}()
	return l.Close
}

func TestRefusedClientDialsRarely(t *testing.T) {
	for name, tc := range map[string]struct {
		delay    time.Duration
		refusals int64
	}{
		"refused at once":          {time.Millisecond, 1000},
		"refused after the search": {2200 * time.Millisecond, 1000},
		"failover after refusals":  {time.Millisecond, 3},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				f := memnet.New(1)
				defer refuseHandshakes(t, f, "lb", tc.delay, tc.refusals)()
				n, tls := &network{Network: f.Host("client")}, newTestCA(t).load("n1")
				c := dial(t, transport.DialConfig{Addrs: []string{"lb:7420"}, Network: n, TLS: tls, NewClient: true})
				defer c.Close()
				for start := time.Now(); time.Since(start) < 2*time.Minute; time.Sleep(500 * time.Millisecond) {
					c.Open(timeout(t, 2*time.Second), leases.NewID(), "", nil)
				}
				if dials := strings.Count(n.dialed(), "lb"); dials < 6 || dials > 60 {
					t.Errorf("got %d dials in two minutes, want 6 to 60", dials)
				}
			})
		})
	}
}

func TestRefusedClientTriesAnotherMember(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f, member := memnet.New(1), newTestCA(t).load("n2")
		member.Client.ServerName = "127.0.0.1"
		defer refuseHandshakes(t, f, "n1", time.Millisecond, 1000)()
		defer serveOn(t, f.Host("n2"), &backend{}, withTLS(member))()
		c := dial(t, transport.DialConfig{
			Addrs: []string{"n1:7420", "n2:7420"}, Network: f.Host("client"), TLS: member, NewClient: true,
		})
		defer c.Close()
		for _, wantSession := range []bool{false, true} {
			if _, err := c.Open(timeout(t, 2*time.Second), leases.NewID(), "@jobs", nil); (err == nil) != wantSession {
				t.Fatalf("got %v, want a refusal and then a session", err)
			}
		}
	})
}

func TestBackoffDelaysOnlySessionsAndIsForgotten(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f, results := memnet.New(1), make(chan error, 1)
		defer serveOn(t, f.Host("n1"), &backend{
			open: func(context.Context) error { return <-results },
			get:  func(_ context.Context, name string) (leases.State, error) { return leases.State{Name: name}, nil },
		})()
		c := dial(t, transport.DialConfig{Addrs: []string{"n1:7420"}, Network: f.Host("client"), NewClient: true})
		defer c.Close()
		reachesMember := func(result error) bool {
			results <- result
			c.Open(timeout(t, 400*time.Millisecond), leases.NewID(), "", nil)
			select {
			case <-results:
				return false
			default:
				return true
			}
		}
		full := &leases.ExhaustedError{Resource: quotas.Clients, Limit: 1}
		for i, result := range []error{full, leases.ErrNoQuorum, full, full, leases.ErrNoQuorum} {
			if !reachesMember(result) {
				t.Errorf("try %d was delayed", i)
			}
		}
		if reachesMember(nil) {
			t.Error("want a backoff after a failure that follows three refusals")
		}
		if _, err := c.Get(timeout(t, 100*time.Millisecond), "a"); err != nil {
			t.Errorf("a read on the open connection: %v", err)
		}
		time.Sleep(2 * time.Minute)
		if !reachesMember(leases.ErrNoQuorum) || !reachesMember(nil) {
			t.Error("an old refusal still causes a backoff")
		}
	})
}

func TestNewClientLeavesAMemberAtItsOwnLimit(t *testing.T) {
	for _, domain := range []string{"", "@jobs"} {
		bubble.Test(t, func(t *testing.T) {
			f := memnet.New(1)
			full := func(context.Context) error { return &leases.ExhaustedError{Resource: quotas.Clients} }
			defer serveOn(t, f.Host("n1"), &backend{open: full})()
			defer serveOn(t, f.Host("n2"), &backend{})()
			c := dial(t, transport.DialConfig{
				Addrs: []string{"n1:7420", "n2:7420"}, Network: f.Host("client"), NewClient: true,
			})
			defer c.Close()
			for i, refused := range []bool{true, true, true, true, false} {
				if _, err := c.Open(timeout(t, time.Second), leases.NewID(), domain, nil); (err != nil) != refused {
					t.Errorf("domain %q, try %d: got %v", domain, i, err)
				}
			}
		})
	}
}
