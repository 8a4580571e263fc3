package transport_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"log"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
)

func TestOnlyAQuietConnectionIsReplaced(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		var busy atomic.Bool
		defer serveOn(t, f.Host("n1"), &backend{open: func(ctx context.Context) error {
			if busy.Load() {
				<-ctx.Done()
			}
			return ctx.Err()
		}})()
		n := &network{Network: f.Host("client")}
		c := dial(t, transport.DialConfig{Addrs: []string{"n1:7420"}, Network: n, Direct: true})
		defer c.Close()
		try := func(step string, wantDials int) leases.Session {
			t.Helper()
			s, _ := c.Open(timeout(t, 500*time.Millisecond), leases.NewID(), "", nil)
			if got := len(strings.Fields(n.dialed())); got != wantDials {
				t.Errorf("%s: got %d dials, want %d", step, got, wantDials)
			}
			return s
		}
		try("first session", 1).Close()
		s := try("after a closed session", 0)
		f.Partition([]string{"client"}, []string{"n1"})
		s.Close()
		try("during a partition", 0)
		f.HealAll()
		busy.Store(true)
		try("after a closed session and a timeout", 1)
		for range 3 {
			try("after a timeout", 0)
		}
		try("after 2s without data", 1)
	})
}

func TestSessionsLeaveACrowdedConnection(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		defer serveOn(t, f.Host("n1"), &backend{})()
		n := &network{Network: f.Host("client")}
		c := dial(t, transport.DialConfig{Addrs: []string{"n1:7420"}, Network: n})
		defer c.Close()
		expect := func(step string, wantDials int) {
			t.Helper()
			synctest.Wait()
			if got := len(strings.Fields(n.dialed())); got != wantDials {
				t.Errorf("%s: got %d dials, want %d", step, got, wantDials)
			}
		}
		open := func() leases.Session {
			s, err := c.Open(t.Context(), leases.NewID(), "", nil)
			if err != nil {
				t.Fatal(err)
			}
			return s
		}
		for range admission.OwnCalls {
			open()
		}
		expect("a connection's own sessions", 1)
		open()
		expect("one more session", 1)
		f.Delay("client", "n1", 100*time.Millisecond, 0)
		for range 100 {
			go c.Get(t.Context(), "job")
		}
		expect("many other calls", 0)
		open()
		expect("a session among them", 1)
	})
}

// testStandby calls test with a client whose session at n1 has just ended. Its standby n2 redirects to
// n3, and can forward a session while forwards is set.
func testStandby(
	t *testing.T, domain string, test func(f *memnet.Fabric, reopen func() (dialed string), forwards *atomic.Bool),
) {
	bubble.Test(t, func(t *testing.T) {
		f, addrs := memnet.New(1), []string{"n1:7420", "n2:7420", "n3:7420"}
		var forwards atomic.Bool
		members := func(cfg *server.Config) {
			cfg.Members = func() (all, standbys []string) { return addrs, addrs[1:2] }
			cfg.Cluster = &backend{open: func(context.Context) error {
				if !forwards.Load() {
					return leases.ErrNoQuorum
				}
				return nil
			}}
		}
		stop := serveOn(t, f.Host("n1"), &backend{}, members)
		defer serveOn(t, f.Host("n2"), follower("n3:7420"), members)()
		defer serveOn(t, f.Host("n3"), &backend{}, members)()
		n := &network{Network: f.Host("client")}
		var conns []*transport.Conn
		for range 150 {
			c := dial(t, transport.DialConfig{Addrs: addrs, Network: n})
			defer c.Close()
			if _, err := c.Open(t.Context(), leases.NewID(), domain, nil); err != nil {
				t.Fatal(err)
			}
			conns = append(conns, c)
		}
		time.Sleep(90 * time.Second) // longer than an idle connection lasts
		if got := strings.Count(n.dialed(), "n2"); got != len(conns) {
			t.Errorf("got %d dials of the standby, want %d", got, len(conns))
		}
		stop()
		synctest.Wait()
		test(f, func() string {
			var clients sync.WaitGroup
			for _, c := range conns {
				clients.Go(func() {
					for range 10 {
						if _, err := c.Open(timeout(t, 2*time.Second), leases.NewID(), domain, nil); err == nil {
							return
						}
					}
					t.Error("no session after 10 tries")
				})
			}
			clients.Wait()
			return n.dialed()
		}, &forwards)
	})
}

func TestStandbyForwardsWhenManyReconnect(t *testing.T) {
	test := func(_ *memnet.Fabric, reopen func() string, forwards *atomic.Bool) {
		const outage = 5 * time.Second
		time.AfterFunc(outage, func() { forwards.Store(true) })
		start := time.Now()
		// The standby redirects a burst of 40, and 10 for each second of the outage at most.
		if got := strings.Count(reopen(), "n3"); got < 40 || got > 90 {
			t.Errorf("got %d dials of the leader, want 40 to 90", got)
		}
		if took := time.Since(start); took < outage || took > outage+100*time.Millisecond {
			t.Errorf("the last session opened after %v, want just after %v", took, outage)
		}
	}
	testStandby(t, "", test)
	testStandby(t, "@jobs", test)
}

func TestClientsLeaveASilentStandby(t *testing.T) {
	testStandby(t, "", func(f *memnet.Fabric, reopen func() string, _ *atomic.Bool) {
		f.Partition([]string{"client"}, []string{"n2"})
		start := time.Now()
		if reopen(); time.Since(start) > 3*time.Second {
			t.Errorf("the last session opened after %v, want at most 3s", time.Since(start))
		}
		f.HealAll()
	})
}

func TestClientsLeaveTheQueueOfACutOffStandby(t *testing.T) {
	testStandby(t, "", func(_ *memnet.Fabric, reopen func() string, _ *atomic.Bool) {
		start := time.Now()
		if reopen(); time.Since(start) > 9*time.Second {
			t.Errorf("the last session opened after %v, want at most 9s", time.Since(start))
		}
	})
}

// testManyClients checks that a client replaces its session at n1 without a new connection. n1 reports
// many clients, and n2 is the standby. Each node first calls its function for a new session.
func testManyClients(t *testing.T, n1, n2 func() error, tries int) {
	bubble.Test(t, func(t *testing.T) {
		f, addrs := memnet.New(1), []string{"n1:7420", "n3:7420", "n2:7420"}
		serve := func(host string, b *backend) func() {
			return serveOn(t, f.Host(host), b, func(cfg *server.Config) {
				cfg.Members = func() (all, standbys []string) { return addrs, addrs[2:] }
			})
		}
		var ended atomic.Bool
		leader := &backend{reconnectTime: time.Minute, open: func(context.Context) error {
			if ended.Load() {
				return n1()
			}
			return nil
		}}
		defer serve("n1", leader)()
		defer serve("n2", &backend{open: func(context.Context) error { return n2() }})()
		n, id := &network{Network: f.Host("client")}, leases.NewID()
		c := dial(t, transport.DialConfig{Addrs: addrs, Network: n})
		defer c.Close()
		s, err := c.Open(t.Context(), id, "", nil)
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(2 * time.Second) // the standby connects
		n.dialed()
		ended.Store(true)
		leader.last().lose(server.ErrClosing)
		<-s.Done()
		time.Sleep(time.Second) // until the next renewal; a link tells responses apart by their times
		for range tries {
			if _, err = c.Open(timeout(t, 2*time.Second), id, "", nil); err == nil {
				break
			}
		}
		if err != nil {
			t.Errorf("no session after %d tries: %v", tries, err)
		}
		if got := n.dialed(); got != "" {
			t.Errorf("dialed %q, want no new connection", got)
		}
		time.Sleep(time.Minute) // the nodes' functions return
	})
}

func TestSlowRequestForASessionOutlastsItsTry(t *testing.T) {
	slow := func() error { time.Sleep(3 * time.Second); return nil }
	testManyClients(t, slow, slow, 3)
}

func TestClientsOfAStoppingLeaderAskTheStandby(t *testing.T) {
	stopping, serving := func() error { return server.ErrClosing }, func() error { return nil }
	testManyClients(t, stopping, serving, 2)
}

func TestUnaryCallsAreHeldWhenManyFail(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		start := time.Now()
		b := admission.Queued(&backend{open: func(context.Context) error {
			if time.Since(start) < 6*time.Second {
				return leases.ErrNoQuorum
			}
			return nil
		}}, nil)
		for _, want := range []map[string]int{
			{"0s true": 40, "4s true": 60},  // a burst fails at once, and the others reach the limit
			{"0s true": 40, "2s false": 60}, // a node begins to serve
		} {
			var calls sync.WaitGroup
			var mu sync.Mutex // guards got
			got, sent := map[string]int{}, time.Now()
			for range 100 {
				calls.Go(func() {
					_, err := b.Open(t.Context(), leases.NewID(), "", nil)
					mu.Lock()
					defer mu.Unlock()
					got[fmt.Sprint(time.Since(sent), " ", errors.Is(err, leases.ErrNoQuorum))]++
				})
			}
			if calls.Wait(); !maps.Equal(got, want) {
				t.Errorf("got delays and failures %v, want %v", got, want)
			}
		}
	})
}

// The session stays at n1 while the members at the other site change.
func TestStandbyIsReplacedSoonAfterItRestarts(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f, addrs := memnet.New(1), []string{"n1:7420", "n2:7420"}
		members := func(cfg *server.Config) {
			cfg.Members = func() (all, standbys []string) { return addrs, addrs[1:] }
		}
		defer serveOn(t, f.Host("n1"), &backend{}, members)()
		stop := serveOn(t, f.Host("n2"), follower("n1:7420"), members)
		n := &network{Network: f.Host("client")}
		c := dial(t, transport.DialConfig{Addrs: addrs, Network: n})
		defer c.Close()
		if _, err := c.Open(t.Context(), leases.NewID(), "", nil); err != nil {
			t.Fatal(err)
		}
		time.Sleep(1500 * time.Millisecond) // the next check is at least 4.5 s away
		n.dialed()
		stop()
		defer serveOn(t, f.Host("n2"), follower("n1:7420"), members)()
		time.Sleep(4100 * time.Millisecond)
		if got := n.dialed(); strings.Count(got, "n2") != 1 {
			t.Errorf("dialed %q, want n2 once", got)
		}
	})
}

// The client first loses n1 to a partition, and then n2 stops responding.
func TestSecondFailoverSkipsTheFirstSilentMember(t *testing.T) {
	for _, held := range []time.Duration{0, 2 * time.Second} { // before and after the next standby has connected
		bubble.Test(t, func(t *testing.T) {
			f, addrs := memnet.New(1), []string{"n1:7420", "n2:7420", "n3:7420"}
			for i, host := range []string{"n1", "n2", "n3"} {
				defer serveOn(t, f.Host(host), &backend{}, func(cfg *server.Config) {
					cfg.Members = func() (all, standbys []string) { return addrs, []string{addrs[(i+1)%3]} }
				})()
			}
			n := &network{Network: f.Host("client")}
			c := dial(t, transport.DialConfig{Addrs: addrs, Network: n})
			defer c.Close()
			var s leases.Session
			for i, pause := range []time.Duration{2 * time.Second, held, 0} {
				if i > 0 {
					f.Partition([]string{"client"}, []string{"n1", fmt.Sprint("n", i)})
					s.Close()
				}
				var err error
				if s, err = c.Open(timeout(t, time.Second/2), leases.NewID(), "", nil); err != nil {
					t.Fatalf("session %d: %v", i+1, err)
				}
				if got := n.dialed(); i == 2 && held > 0 && got != "" {
					t.Errorf("dialed %q, want the standby to be connected", got)
				}
				time.Sleep(pause)
				n.dialed()
			}
			f.HealAll()
		})
	}
}

func TestStandbyFollowsReplacedMembers(t *testing.T) {
	for name, tc := range map[string]struct {
		stopOld bool
		within  time.Duration
	}{"the standby was removed": {true, time.Minute}, "a better one was added": {false, 10 * time.Minute}} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				f := memnet.New(1)
				var standby atomic.Value
				standby.Store("n2:7420")
				defer serveOn(t, f.Host("n1"), &backend{}, func(cfg *server.Config) {
					cfg.Members = func() (all, standbys []string) {
						addr := standby.Load().(string)
						return []string{"n1:7420", addr}, []string{addr}
					}
				})()
				stopOld := sync.OnceFunc(serveOn(t, f.Host("n2"), follower("n1:7420")))
				defer stopOld()
				defer serveOn(t, f.Host("n3"), follower("n1:7420"))()
				n := &network{Network: f.Host("client")}
				c := dial(t, transport.DialConfig{Addrs: []string{"n1:7420"}, Network: n})
				defer c.Close()
				if _, err := c.Open(t.Context(), leases.NewID(), "", nil); err != nil {
					t.Fatal(err)
				}
				time.Sleep(2 * time.Second)
				if standby.Store("n3:7420"); tc.stopOld {
					stopOld()
				}
				time.Sleep(tc.within)
				if got := n.dialed(); strings.Count(got, "n3") != 1 {
					t.Errorf("got dials of %s, want one of n3", got)
				}
			})
		})
	}
}

// A rolling restart has passed that member, but will still close a connection to the other.
func TestLeaderThatHandsOverAndRestartsBecomesTheStandby(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f, addrs, first := memnet.New(1), []string{"n1:7420", "n2:7420", "n3:7420"}, &backend{}
		offer := func(standbys []string) func(*server.Config) {
			return func(cfg *server.Config) { cfg.Members = func() (_, _ []string) { return addrs, standbys } }
		}
		stop := serveOn(t, f.Host("n1"), first, offer(addrs[2:]))
		defer serveOn(t, f.Host("n2"), follower("n3:7420"))()
		defer serveOn(t, f.Host("n3"), &backend{}, offer(addrs[:2]))()
		n := &network{Network: f.Host("client")}
		var conns []*transport.Conn
		for range 20 {
			c := dial(t, transport.DialConfig{Addrs: addrs[:1], Network: n})
			defer c.Close()
			conns = append(conns, c)
		}
		openAll := func() {
			for _, c := range conns {
				if _, err := c.Open(t.Context(), leases.NewID(), "", nil); err != nil {
					t.Fatal(err)
				}
			}
		}
		openAll()
		time.Sleep(2 * time.Second)
		for _, s := range first.opened() {
			s.lose(&leases.NotLeaderError{Node: "n1", Leader: "n3:7420"})
		}
		synctest.Wait()
		stop()
		synctest.Wait()
		openAll()
		defer serveOn(t, f.Host("n1"), follower("n3:7420"))()
		time.Sleep(30 * time.Second)
		if got := strings.Count(n.dialed(), "n2"); got > 0 {
			t.Errorf("%d clients dialed n2, want all to return to n1", got)
		}
	})
}

func TestOnlyValidTicketsSkipQueuedHandshakes(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f, member := memnet.New(1), newTestCA(t).load("n1")
		member.Client.ServerName = "127.0.0.1"
		var computing atomic.Int32
		var flooded atomic.Bool
		finish, certificate := make(chan struct{}), member.Server.GetCertificate
		member.Server.GetCertificate = func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
			if flooded.Load() && len(hello.SupportedProtos) == 1 {
				computing.Add(1)
				<-finish
			}
			return certificate(hello)
		}
		newGate := func(secret string) *admission.Gate {
			g := admission.NewGate(1024, func(*x509.Certificate) error { return nil }, slog.New(slog.DiscardHandler))
			g.Secret = func() []byte { return []byte(secret) }
			return g
		}
		gate := newGate("cluster")
		defer serveOn(t, f.Host("n1"), &backend{}, withTLS(member),
			func(cfg *server.Config) { cfg.Listener = gate.Listener(cfg.Listener) })()
		second, err := f.Host("n1").Listen(t.Context(), "n1:7421")
		if err != nil {
			t.Fatal(err)
		}
		config := member.Server.Clone()
		config.NextProtos = []string{mux.ProtoGRPC}
		https := &http.Server{ErrorLog: log.New(io.Discard, "", 0)}
		defer https.Close()
		go https.Serve(admission.NewTLSListener(gate.Listener(second), config))
		open := func(c *transport.Conn) error {
			f.Break("client", "n1")
			synctest.Wait()
			_, err := c.Open(timeout(t, time.Second), leases.NewID(), "", nil)
			return err
		}
		cfg := transport.DialConfig{Addrs: []string{"n1:7420"}, Network: f.Host("client"), TLS: member}
		holder, newcomer := dial(t, cfg), dial(t, cfg)
		defer holder.Close()
		defer newcomer.Close()
		if err := open(holder); err != nil {
			t.Fatal(err)
		}

		flooded.Store(true)
		var clients sync.WaitGroup
		limit := max(1, runtime.GOMAXPROCS(0)/2)
		for i := range limit + 3 {
			clients.Go(func() {
				addr := []string{"n1:7420", "n1:7421"}[i%2] // both ports share the queue
				conn, err := mux.Dial(t.Context(), f.Host("stranger").Dial, addr, member.Client, mux.ProtoGRPC)
				if err != nil {
					t.Error(err)
					return
				}
				conn.Close()
			})
		}
		synctest.Wait()
		if got := int(computing.Load()); got != limit {
			t.Errorf("got %d handshakes at once, want %d", got, limit)
		}
		if with, without := open(holder), open(newcomer); with != nil || without == nil {
			t.Errorf("got %v with a ticket and %v without, want only the latter to fail", with, without)
		}
		for secret, valid := range map[string]bool{"cluster": true, "forged": false} {
			conn, err := mux.DialRaft(t.Context(), func(ctx context.Context, addr string) (net.Conn, error) {
				conn, err := f.Host("n2").Dial(ctx, addr)
				return newGate(secret).Dialed(conn), err
			}, "n1:7420", member.Client, mux.Hello{})
			if err == nil != valid {
				t.Errorf("Raft with the %s key: got %v", secret, err)
			} else if valid {
				conn.Close()
			}
		}
		close(finish)
		clients.Wait()
	})
}

func TestHandshakesTakeTurnsBySource(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f, member := memnet.New(1), newTestCA(t).load("n1")
		member.Client.ServerName = "127.0.0.1"
		certificate := member.Server.GetCertificate
		member.Server.GetCertificate = func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
			time.Sleep(time.Millisecond)
			return certificate(hello)
		}
		defer serveOn(t, f.Host("n1"), &backend{}, withTLS(member))()
		handshake := func(host string) (took time.Duration) {
			start := time.Now()
			if conn, err := mux.Dial(
				t.Context(),
				f.Host(host).Dial,
				"n1:7420",
				member.Client,
				mux.ProtoGRPC,
			); err != nil {
				t.Error(err)
			} else {
				conn.Close()
			}
			return time.Since(start)
		}
		var flood sync.WaitGroup
		defer flood.Wait()
		start := time.Now()
		for range 20 * max(1, runtime.GOMAXPROCS(0)/2) {
			flood.Go(func() { handshake("attacker") })
		}
		synctest.Wait()
		if took := handshake("client"); took > 3*time.Millisecond {
			t.Errorf("another source waited for %v", took)
		}
		if flood.Wait(); time.Since(start) < 20*time.Millisecond {
			t.Errorf("the flood took only %v, so it skipped the queue", time.Since(start))
		}
	})
}

func TestClientsBehindABalancerWaitOnlyForQueuedHandshakes(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f, member := memnet.New(1), newTestCA(t).load("n1")
		member.Client.ServerName = "127.0.0.1"
		clients, certificate := 40*max(1, runtime.GOMAXPROCS(0)/2), member.Server.GetCertificate
		member.Server.GetCertificate = func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
			time.Sleep(100 * time.Millisecond)
			return certificate(hello)
		}
		stop := serveOn(t, f.Host("lb"), &backend{}, withTLS(member), func(cfg *server.Config) {
			cfg.Members = func() (all, standbys []string) { return []string{"n1:7420"}, []string{"n1:7420"} }
		})
		var n *network
		var dials atomic.Int64 // before each client's session, and so without its standby
		var opening sync.WaitGroup
		var c *transport.Conn
		var session leases.Session
		for i := range clients {
			own := &network{Network: f.Host("client")}
			conn := dial(t, transport.DialConfig{Addrs: []string{"lb:7420"}, Network: own, TLS: member})
			defer conn.Close()
			opening.Go(func() {
				for range 5 {
					if s, err := conn.Open(timeout(t, 2*time.Second), leases.NewID(), "", nil); err == nil {
						dials.Add(int64(strings.Count(own.dialed(), "lb")))
						if i == 0 {
							c, session, n = conn, s, own
						}
						return
					}
				}
				t.Error("no session after 5 tries")
			})
		}
		opening.Wait()
		if got := int(dials.Load()); got > clients+clients/4 { // a try may end just after its handshake
			t.Errorf("%d clients dialed %d times", clients, got)
		}
		if stop(); t.Failed() {
			return
		}

		<-session.Done()
		n.dialed()
		silent, err := f.Host("lb").Listen(t.Context(), "lb:7420")
		if err != nil {
			t.Fatal(err)
		}
		defer silent.Close()
		for range 2 {
			c.Open(timeout(t, 2*time.Second), leases.NewID(), "", nil)
		}
		if got := strings.Count(n.dialed(), "lb"); got < 2 {
			t.Errorf("got %d dials in 4s with a silent backend, want more", got)
		}
	})
}

func TestClientDialsABalancerAgainAfterARejection(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		stop := serveOn(t, f.Host("lb"), &backend{}, func(cfg *server.Config) {
			cfg.Members = func() (all, standbys []string) { return []string{"n1:7420"}, []string{"n1:7420"} }
		})
		n := &network{Network: f.Host("client")}
		c := dial(t, transport.DialConfig{Addrs: []string{"lb:7420"}, Network: n})
		defer c.Close()
		session, err := c.Open(t.Context(), leases.NewID(), "", nil)
		if stop(); err != nil {
			t.Fatal(err)
		}
		<-session.Done()
		defer serveOn(t, f.Host("lb"), &backend{open: func(context.Context) error { return leases.ErrNoQuorum }})()
		n.dialed()
		for range 4 {
			c.Open(timeout(t, 2*time.Second), leases.NewID(), "", nil)
			time.Sleep(500 * time.Millisecond)
		}
		if got := strings.Count(n.dialed(), "lb"); got < 3 {
			t.Errorf("got %d dials in 4 tries, want at least 3", got)
		}
	})
}
