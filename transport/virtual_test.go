package transport_test

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"

	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/internal/testing/syncbuf"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// Both ends detect a silent partition, and the client moves to the other node.
func TestPartitionIsNoticed(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		backends := map[string]*backend{"n1": {}, "n2": {}}
		for name, b := range backends {
			defer serveOn(t, f.Host(name), b)()
		}
		c, err := transport.Dial(transport.DialConfig{Addrs: []string{"n1:7420", "n2:7420"}, Network: f.Host("client")})
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		s, err := c.Open(t.Context(), leases.NewID(), "", nil)
		if err != nil {
			t.Fatal(err)
		}
		results := startWaiters(t, 1, backends["n1"], s)

		f.Partition([]string{"client"}, []string{"n1"})
		start := time.Now()
		<-backends["n1"].last().closed
		if took := time.Since(start); took > 10*time.Second {
			t.Errorf("the node dropped the waiter after %v, want at most 10s", took)
		}
		<-s.Done()
		if took := time.Since(start); took > 15*time.Second {
			t.Errorf("the client noticed after %v, want at most 15s", took)
		}
		if err := <-results; !errors.Is(err, leases.ErrUnknownOutcome) {
			t.Errorf("the acquire in flight: got %v, want an unknown outcome", err)
		}
		start = time.Now()
		if _, err := c.Open(t.Context(), leases.NewID(), "", nil); err != nil {
			t.Errorf("the other node: %v", err)
		}
		if took := time.Since(start); took > time.Second {
			t.Errorf("finding the other node took %v: it should come first", took)
		}
	})
}

func TestStreamWithoutOpenTimesOut(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		defer serveOn(t, f.Host("n1"), &backend{})()
		cc, err := transport.NewClientConn("n1:7420", nil, f.Host("client"))
		if err != nil {
			t.Fatal(err)
		}
		defer cc.Close()
		start := time.Now()
		stream, err := coorddv1.NewCoorddClient(cc).Session(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		if err := finalStatus(t, stream); !errors.Is(err, leases.ErrInvalid) ||
			!strings.Contains(err.Error(), "an Open within 5s") {
			t.Errorf("got %v, want a missing Open error", err)
		}
		if took := time.Since(start); took != 5*time.Second {
			t.Errorf("it ended after %v, want 5s", took)
		}
	})
}

// The server accepts pings at Conn's rate and disconnects clients that ping much faster.
func TestPingsAreTolerated(t *testing.T) {
	for every, want := range map[time.Duration]bool{wire.ClientPing: true, 100 * time.Millisecond: false} {
		bubble.Test(t, func(t *testing.T) {
			f := memnet.New(1)
			defer serveOn(t, f.Host("n1"), &backend{})()
			conn, err := f.Host("client").Dial(t.Context(), "n1:7420")
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			io.WriteString(conn, http2.ClientPreface)
			framer := http2.NewFramer(conn, conn)
			framer.WriteSettings()
			next := time.Now().Add(every) // ping on a fixed schedule, regardless of other traffic
			for responded := 0; responded < 100; {
				conn.SetReadDeadline(next)
				frame, err := framer.ReadFrame()
				if errors.Is(err, os.ErrDeadlineExceeded) {
					framer.WritePing(false, [8]byte{1})
					next = next.Add(every)
					continue
				}
				_, goAway := frame.(*http2.GoAwayFrame)
				if err != nil || goAway {
					if want {
						t.Errorf("pinging every %v: the node sent %v, %v after %d acks", every, frame, err, responded)
					}
					return
				}
				if ping, ok := frame.(*http2.PingFrame); ok && ping.IsAck() {
					responded++
				} else if ok {
					framer.WritePing(true, ping.Data)
				}
			}
			if !want {
				t.Errorf("the node accepted a ping every %v", every)
			}
		})
	}
}

// serveOn runs a server on h, with the given config changes, until stop is called.
func serveOn(t *testing.T, h *memnet.Host, b *backend, changes ...func(*server.Config)) (stop func()) {
	t.Helper()
	l, err := h.Listen(t.Context(), h.Name()+":7420")
	if err != nil {
		t.Fatal(err)
	}
	cfg := server.Config{
		Listener: l, Sessions: b, Peer: peers{}, AcceptRaft: func(mux.Hello) error { return nil },
		Status: func(context.Context, *coorddv1.StatusRequest) (*coorddv1.StatusResponse, error) {
			return &coorddv1.StatusResponse{Cluster: &coorddv1.ClusterStatus{Cluster: cluster.String()}}, nil
		},
	}
	for _, change := range changes {
		change(&cfg)
	}
	s := server.New(cfg)
	s.Start()
	return func() {
		if err := s.Close(context.WithoutCancel(t.Context())); err != nil {
			t.Errorf("closing %s: %v", h.Name(), err)
		}
	}
}

func logTo(log *syncbuf.Buffer) func(*server.Config) {
	return func(cfg *server.Config) { cfg.Log = slog.New(slog.NewTextHandler(log, nil)) }
}

func TestSearchErrorStatesEachCauseOnce(t *testing.T) {
	const advice = "; check the nodes, their addresses and the network"
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		for _, name := range []string{"n1", "n3", "n4"} {
			f.Host(name)
		}
		f.Cut("client", "n1")
		defer serveOn(t, f.Host("n2"), follower("n1:7420"))()
		for _, name := range []string{"n5", "n6"} {
			defer serveOn(t, f.Host(name), &backend{open: func(context.Context) error {
				return &leases.UnavailableError{Reason: "starting"}
			}})()
		}
		for addrs, want := range map[string]string{
			"n3:7420 n5:7420 n6:7420": "no serving node at n3:7420 (connection refused), n5:7420, " +
				"n6:7420 (starting); see coordd status for the cause",
			"n2:7420": "cannot reach the leader at n1:7420 (timed out after 500ms)" + advice,
			"n3:7420 n1:7420 n4:7420": "no serving node at n3:7420, n4:7420 (connection refused), " +
				"n1:7420 (timed out after 1s)" + advice,
		} {
			c := dial(t, transport.DialConfig{Addrs: strings.Fields(addrs), Network: f.Host("client")})
			if _, err := c.Open(t.Context(), leases.NewID(), "", nil); err == nil || err.Error() != want {
				t.Errorf("got %q, want %q", err, want)
			}
			c.Close()
		}
	})
}

// A client closes its session after a timeout, and its renewals then need another node at once.
func TestFullConnectionBlocksNoCall(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		defer serveOn(t, f.Host("n1"), &backend{})()
		c, err := transport.Dial(transport.DialConfig{Addrs: []string{"n1:7420"}, Network: f.Host("client")})
		if err != nil {
			t.Fatal(err)
		}
		s, err := c.Open(t.Context(), leases.NewID(), "", nil)
		if err != nil {
			t.Fatal(err)
		}
		f.Partition([]string{"client"}, []string{"n1"})
		start, req := time.Now(), acquireRequest("a")
		req.Attributes = make([]byte, leases.MaxAttributes)
		for range 4096 { // twice the flow-control window
			s.(starter).StartAcquire(req, func(leases.Grant, error) {})
			synctest.Wait()
		}
		if err := errors.Join(s.Close(), c.Close()); err != nil || time.Since(start) > 0 {
			t.Errorf("got %v after %v, want nil at once", err, time.Since(start))
		}
	})
}
