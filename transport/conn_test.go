package transport_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

func TestDialChecksItsAddresses(t *testing.T) {
	for _, addrs := range [][]string{nil, {""}, {"localhost"}, {"a:1", ":7420"}, {"a:"}, make([]string, 65)} {
		if c, err := transport.Dial(transport.DialConfig{Addrs: addrs}); !errors.Is(err, leases.ErrInvalid) {
			t.Errorf("%q: got %v, %v, want invalid", addrs, c, err)
		}
	}
}

// network records dials and resolves fake host names.
type network struct {
	transport.Network
	mu    sync.Mutex // guards the fields below
	dials []string
	hosts map[string]string
}

func newNetwork() *network {
	return &network{Network: transport.TCP(), hosts: make(map[string]string)}
}

func (n *network) Dial(ctx context.Context, addr string) (net.Conn, error) {
	n.mu.Lock()
	n.dials = append(n.dials, addr)
	to, named := n.hosts[addr]
	n.mu.Unlock()
	if !named {
		to = addr
	}
	return n.Network.Dial(ctx, to)
}

func (n *network) point(name, addr string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.hosts[name] = addr
}

// dialed returns and resets the list of dialed addresses.
func (n *network) dialed() string {
	n.mu.Lock()
	defer n.mu.Unlock()
	s := strings.Join(n.dials, " ")
	n.dials = nil
	return s
}

// follower redirects to the leader.
func follower(leader string) *backend {
	return &backend{open: func(context.Context) error { return &leases.NotLeaderError{Node: "n2", Leader: leader} }}
}

func TestOpenFindsTheLeader(t *testing.T) {
	t.Parallel()
	leader := serve(t, &backend{}).addr
	for name, addrs := range map[string][]string{
		"single node":                {leader},
		"the first is dead":          {ports.Address(t), leader},
		"the first hangs":            {hungAddr(t), leader},
		"redirect":                   {serve(t, follower(leader)).addr},
		"redirect to a dead node":    {serve(t, follower(ports.Address(t))).addr, leader},
		"two redirects":              {serve(t, follower(serve(t, follower(leader)).addr)).addr},
		"a follower knows no leader": {serve(t, follower("")).addr, leader},
		"several failures":           {ports.Address(t), hungAddr(t), serve(t, follower("")).addr, leader},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := open(t, nil, addrs...)
			if _, err := s.Renew(timeout(t, 10*time.Second), []leases.Ref{{Name: "a", Token: 1}}); err != nil {
				t.Errorf("Renew: %v", err)
			}
		})
	}
}

func TestOpenReportsEachNodesFailure(t *testing.T) {
	t.Parallel()
	gone, hangs := ports.Address(t), hungAddr(t)
	lost := serve(t, &backend{open: func(context.Context) error { return leases.ErrNoQuorum }}).addr
	starting := serve(t,
		&backend{open: func(context.Context) error { return &leases.UnavailableError{Reason: "starting"} }}).addr
	closed := serve(t, &backend{open: func(context.Context) error { return leases.ErrClosed }}).addr
	idle := serve(t, follower("")).addr
	web := httptest.NewServer(http.NotFoundHandler())
	t.Cleanup(web.Close)
	other := web.Listener.Addr().String()
	for _, c := range []struct {
		name     string
		addrs    []string
		want     error
		wantText []string
	}{
		{"another protocol", []string{other}, leases.ErrUnavailable, []string{other + " (not a coordd node"}},
		{"dead", []string{gone}, leases.ErrUnavailable, []string{gone + " (connection refused)"}},
		{"hanging", []string{hangs, gone}, leases.ErrUnavailable, []string{hangs + " (timed out after 1s)", gone}},
		{"no quorum", []string{gone, lost, idle}, leases.ErrNoQuorum, []string{gone, lost + " (no quorum", idle}},
		{"starting", []string{starting}, leases.ErrUnavailable, []string{starting + " (starting)"}},
		{"closing", []string{closed}, leases.ErrUnavailable, []string{"node is shutting down"}},
		{
			"no leader",
			[]string{idle, starting},
			leases.ErrNotLeader,
			[]string{"n2 is not the leader and no leader is known"},
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			_, err := dial(t, transport.DialConfig{Addrs: c.addrs}).Open(timeout(t, 10*time.Second),
				leases.NewID(), "", nil)
			if !errors.Is(err, c.want) || errors.Is(err, leases.ErrClosed) {
				t.Fatalf("got %v, want %v", err, c.want)
			}
			for _, s := range c.wantText {
				if !strings.Contains(err.Error(), s) {
					t.Errorf("got %q, want it to contain %q", err, s)
				}
			}
			if strings.Contains(err.Error(), "\n") || strings.Contains(err.Error(), "rpc error") ||
				strings.Contains(err.Error(), "desc = ") {
				t.Errorf("got %q, want one readable line", err)
			}
		})
	}
}

func TestOpenHonorsItsDeadline(t *testing.T) {
	c := dial(t, transport.DialConfig{Addrs: []string{hungAddr(t), hungAddr(t), hungAddr(t)}})
	start := time.Now()
	_, err := c.Open(timeout(t, 200*time.Millisecond), leases.NewID(), "", nil)
	if took := time.Since(start); took > 5*time.Second {
		t.Errorf("it took %v, want about 200 ms", took)
	}
	if !errors.Is(err, leases.ErrUnavailable) || !strings.Contains(err.Error(), "timed out") {
		t.Errorf("got %v, want a timeout", err)
	}
}

func TestOpenLimitsRedirects(t *testing.T) {
	// The followers redirect to each other in a ring.
	hops := make([]string, 10)
	var called atomic.Int32
	for i := range hops {
		hops[i] = serve(t, &backend{open: func(context.Context) error {
			called.Add(1)
			return &leases.NotLeaderError{Node: "n", Leader: hops[(i+1)%len(hops)]}
		}}).addr
	}
	_, err := dial(t, transport.DialConfig{Addrs: hops[:1]}).Open(timeout(t, 10*time.Second), leases.NewID(), "", nil)
	if !errors.Is(err, leases.ErrNotLeader) || called.Load() != 4 {
		t.Errorf("got %v after calling %d nodes, want not leader after the first and three more", err, called.Load())
	}
}

func TestHostNamesAreResolvedOnEachDial(t *testing.T) {
	ctx := timeout(t, 20*time.Second)
	n := newNetwork()
	n.point("coordd:7420", ports.Address(t))
	c := dial(t, transport.DialConfig{Addrs: []string{"coordd:7420"}, Network: n})
	if _, err := c.Open(ctx, leases.NewID(), "", nil); !errors.Is(err, leases.ErrUnavailable) {
		t.Fatalf("got %v, want unavailable", err)
	}
	first := serve(t, &backend{})
	n.point("coordd:7420", first.addr)
	s, err := c.Open(ctx, leases.NewID(), "", nil)
	if err != nil {
		t.Fatalf("after the name resolves: %v", err)
	}
	n.point("coordd:7420", serve(t, &backend{}).addr)
	first.stop()
	within(t, "Done", s.Done())
	if _, err := c.Open(ctx, leases.NewID(), "", nil); err != nil {
		t.Fatalf("after the address changed: %v", err)
	}
}

func TestNextOpenPrefersAnotherNode(t *testing.T) {
	ctx := timeout(t, 20*time.Second)
	b1, b2 := &backend{}, &backend{}
	called := make(chan string, 2)
	results := func(b *backend, name string, err error) {
		b.open = func(context.Context) error { called <- name; return err }
	}
	results(b1, "n1", nil)
	results(b2, "n2", nil)
	n := newNetwork()
	n.point("n1:1", serve(t, b1).addr)
	n.point("n2:1", serve(t, b2).addr)
	c := dial(t, transport.DialConfig{Addrs: []string{"n1:1", "n2:1"}, Network: n})
	next := func(want ...string) leases.Session {
		t.Helper()
		s, err := c.Open(ctx, leases.NewID(), "", nil)
		if err != nil {
			t.Fatal(err)
		}
		var got []string
		for len(called) > 0 {
			got = append(got, <-called)
		}
		if !slices.Equal(got, want) {
			t.Fatalf("called %q, want %q", got, want)
		}
		return s
	}
	s := next("n1")
	s.Close() // as a client does after a timeout
	s = next("n2")
	b2.last().lose(&leases.NotLeaderError{Node: "n2", Leader: "n1:1"})
	within(t, "Done", s.Done())
	s = next("n1")
	b1.last().lose(leases.ErrNoQuorum)
	within(t, "Done", s.Done())
	results(b2, "n2", &leases.NotLeaderError{Node: "n2", Leader: "n1:1"})
	next("n2", "n1") // the failed node is still tried, but last
}

func TestSessionsShareAConnection(t *testing.T) {
	ctx := timeout(t, 20*time.Second)
	n := newNetwork()
	c := dial(t, transport.DialConfig{Addrs: []string{serve(t, &backend{}).addr}, Network: n})
	for range 3 {
		if _, err := c.Open(ctx, leases.NewID(), "", nil); err != nil {
			t.Fatal(err)
		}
	}
	if dials := strings.Fields(n.dialed()); len(dials) != 1 {
		t.Errorf("dialed %v, want one dial", dials)
	}
}

// otherClusters are the IDs that a second cluster reports. An impostor defeats the pin, which shows
// that nothing else keeps a test's calls away from that cluster.
var otherClusters = map[string]leases.ID{"honest": {9}, "impostor": cluster}

// reportingCluster makes a server's status name the given cluster.
func reportingCluster(id leases.ID) func(*server.Config) {
	return func(cfg *server.Config) {
		cfg.Status = func(context.Context, *coorddv1.StatusRequest) (*coorddv1.StatusResponse, error) {
			return &coorddv1.StatusResponse{Cluster: &coorddv1.ClusterStatus{Cluster: id.String()}}, nil
		}
	}
}

func TestClusterIsPinned(t *testing.T) {
	ctx := timeout(t, 20*time.Second)
	mine := serve(t, &backend{})
	n := newNetwork()
	for name, id := range otherClusters {
		other := serve(t, &backend{cluster: id})
		n.point("coordd:1", mine.addr)
		c := dial(t, transport.DialConfig{Addrs: []string{"coordd:1"}, Network: n})
		s, err := c.Open(ctx, leases.NewID(), "", nil)
		if err != nil {
			t.Fatal(err)
		}
		s.Close()
		n.point("coordd:1", other.addr)
		s, err = c.Open(ctx, leases.NewID(), "", nil)
		var wrong *leases.WrongClusterError
		switch {
		case name == "impostor" && err != nil:
			t.Errorf("with an impostor: %v", err)
		case name == "honest" && (!errors.As(err, &wrong) || wrong.Want != cluster || wrong.Got != (leases.ID{9})):
			t.Errorf("got %v, %v, want the wrong cluster", s, err)
		}
	}
}

func TestWrongClusterDoesNotHideTheRightOne(t *testing.T) {
	ctx := timeout(t, 20*time.Second)
	right, other := serve(t, &backend{}), serve(t, &backend{cluster: leases.ID{9}})
	c := dial(t, transport.DialConfig{Addrs: []string{right.addr, other.addr}})
	s, err := c.Open(ctx, leases.NewID(), "", nil)
	if err != nil {
		t.Fatal(err)
	}
	s.Close() // so the other one is called first
	if s, err = c.Open(ctx, leases.NewID(), "", nil); err != nil || s.Info().Cluster != cluster {
		t.Fatalf("got %v, want a session with the right cluster", err)
	}
	right.stop()
	within(t, "Done", s.Done())
	if _, err = c.Open(ctx, leases.NewID(), "", nil); !errors.Is(err, leases.ErrUnavailable) ||
		errors.Is(err, leases.ErrWrongCluster) {
		t.Errorf("with the right cluster down: got %v, want unavailable", err)
	}
}

func TestDenialOfAStrangerDoesNotEndASearch(t *testing.T) {
	ctx := timeout(t, 20*time.Second)
	var own atomic.Pointer[error]
	own.Store(new(error))
	right := serve(t, &backend{open: func(context.Context) error { return *own.Load() }})
	other := serve(t, &backend{open: func(context.Context) error { return leases.ErrDenied }})
	c := dial(t, transport.DialConfig{Addrs: []string{other.addr, right.addr}})
	for i, step := range []struct{ own, want error }{
		{leases.ErrNoQuorum, leases.ErrNoQuorum},
		{leases.ErrDenied, leases.ErrDenied},
		{nil, nil},
		{leases.ErrUnavailable, leases.ErrUnavailable},
		{leases.ErrDenied, leases.ErrDenied},
	} {
		own.Store(&step.own)
		_, err := c.Open(ctx, leases.NewID(), "", nil)
		if !errors.Is(err, step.want) || errors.Is(err, leases.ErrInvalid) != errors.Is(step.want, leases.ErrInvalid) {
			t.Errorf("step %d: got %v, want %v", i, err, step.want)
		}
	}
	right.stop()
	if _, err := c.Open(ctx, leases.NewID(), "", nil); !errors.Is(err, leases.ErrUnavailable) {
		t.Errorf("with the right cluster down: got %v, want unavailable", err)
	}
}

func TestCallsFailAfterConnClose(t *testing.T) {
	c := dial(t, transport.DialConfig{Addrs: []string{hungAddr(t)}})
	opened := make(chan error, 1)
	go func() {
		_, err := c.Open(context.Background(), leases.NewID(), "", nil)
		opened <- err
	}()
	c.Close()
	if err := within(t, "the end of Open", opened); !errors.Is(err, leases.ErrClosed) {
		t.Errorf("Open while it is closed: got %v, want closed", err)
	}
	if _, err := c.Open(t.Context(), leases.NewID(), "", nil); !errors.Is(err, leases.ErrClosed) {
		t.Errorf("Open afterwards: got %v, want closed", err)
	}
	if _, err := c.Status(t.Context(), ""); !errors.Is(err, leases.ErrClosed) {
		t.Errorf("Status afterwards: got %v, want closed", err)
	}
	if err := c.Close(); err != nil {
		t.Errorf("the second Close: %v", err)
	}
}

func statusOf(serving bool, state, leader, leaderAddr string) func(*server.Config) {
	return func(cfg *server.Config) {
		cfg.Status = func(_ context.Context, r *coorddv1.StatusRequest) (*coorddv1.StatusResponse, error) {
			resp := &coorddv1.StatusResponse{
				Cluster: &coorddv1.ClusterStatus{
					Cluster: cluster.String(), Node: state, Serving: serving, State: state, Leader: leader,
					LeaderAddress: leaderAddr,
				},
			}
			switch {
			case r.Name != "" && !serving:
				return nil, &leases.NotLeaderError{Node: state, Leader: leaderAddr}
			case r.Name != "":
				resp.Lease = &coorddv1.LeaseStatus{Name: r.Name, Held: true}
			}
			return resp, nil
		}
	}
}

func TestStatusPrefersTheServingNode(t *testing.T) {
	t.Parallel()
	ctx := timeout(t, 20*time.Second)
	leader := serve(t, &backend{}, statusOf(true, "leading", "n1", "")).addr
	leaderless := serve(t, &backend{}, statusOf(false, "lonely", "", "")).addr
	behind := serve(t, &backend{}, statusOf(false, "behind", "n1", ports.Address(t))).addr
	pointing := serve(t, &backend{}, statusOf(false, "pointing", "n1", leader)).addr
	for _, c := range []struct {
		name, of string
		addrs    []string
		state    string
		lease    bool
	}{
		{"leader", "", []string{leader}, "leading", false},
		{"leader, with lease", "a", []string{ports.Address(t), leader}, "leading", true},
		{"redirect", "", []string{pointing}, "leading", false},
		{"redirect, with lease", "a", []string{pointing}, "leading", true},
		{"no leader", "", []string{leaderless, behind}, "behind", false},
		{"no leader, with lease", "a", []string{behind, leaderless}, "behind", false},
		{"hung node", "a", []string{hungAddr(t), leaderless}, "lonely", false},
	} {
		t.Run(c.name, func(t *testing.T) {
			r, err := dial(t, transport.DialConfig{Addrs: c.addrs}).Status(ctx, c.of)
			if err != nil || r.Cluster.State != c.state || (r.Lease != nil) != c.lease {
				t.Errorf("got %v, %v, want it from the node that is %s, with a lease: %v", r, err, c.state, c.lease)
			}
		})
	}
	gone, hangs := ports.Address(t), hungAddr(t)
	_, err := dial(t, transport.DialConfig{Addrs: []string{hangs, gone}}).Status(ctx, "a")
	if !errors.Is(err, leases.ErrUnavailable) || !strings.Contains(err.Error(), gone+" (connection refused)") ||
		!strings.Contains(err.Error(), hangs+" (timed out") {
		t.Errorf("no reachable node: got %v, want unavailable with each cause", err)
	}
	if _, err := dial(t, transport.DialConfig{Addrs: []string{leader}}).Status(ctx, "@a/"); !errors.Is(err,
		leases.ErrInvalid) {
		t.Errorf("a bad name: got %v, want invalid", err)
	}
}

// proxy forwards TCP connections and can cut them.
type proxy struct {
	addr string
	cut  func()
}

func newProxy(t *testing.T, to string) *proxy {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	c := &proxy{addr: l.Addr().String()}
	var mu sync.Mutex
	var conns []net.Conn
	c.cut = func() {
		mu.Lock()
		defer mu.Unlock()
		for _, conn := range conns {
			conn.Close()
		}
	}
	var running sync.WaitGroup
	running.Go(func() {
		for {
			from, err := l.Accept()
			if err != nil {
				return
			}
			on, err := net.Dial("tcp", to)
			if err != nil {
				from.Close()
				continue
			}
			mu.Lock()
			conns = append(conns, from, on)
			mu.Unlock()
			for _, way := range [][2]net.Conn{{from, on}, {on, from}} {
				running.Go(func() {
					defer way[1].Close()
					way[1].(*net.TCPConn).ReadFrom(way[0])
				})
			}
		}
	})
	t.Cleanup(func() {
		l.Close()
		c.cut()
		running.Wait()
	})
	return c
}

func TestBrokenConnectionFailsCallsInFlight(t *testing.T) {
	ctx := timeout(t, 20*time.Second)
	b := &backend{}
	relay := newProxy(t, serve(t, b).addr)
	s := open(t, nil, relay.addr)
	called := make(chan struct{}, 1)
	b.renew = func(ctx context.Context, held []leases.Ref) ([]error, error) {
		called <- struct{}{}
		<-ctx.Done()
		return nil, leases.ErrUnavailable
	}
	results := startWaiters(t, 3, b, s)
	renewed := make(chan error, 1)
	go func() {
		_, err := s.Renew(ctx, []leases.Ref{{Name: "a", Token: 1}})
		renewed <- err
	}()
	within(t, "the renewal's arrival", called)
	relay.cut()
	within(t, "Done", s.Done())
	for range 3 {
		if err := within(t, "a response", results); !errors.Is(err, leases.ErrUnknownOutcome) ||
			!strings.Contains(err.Error(), "lost connection to node n1") {
			t.Errorf("an acquire in flight: got %v, want an unknown outcome", err)
		}
	}
	if err := within(t, "the renewal's end", renewed); !errors.Is(err, leases.ErrUnknownOutcome) {
		t.Errorf("a renewal in flight: got %v, want an unknown outcome", err)
	}
	if !errors.Is(s.Err(), leases.ErrUnavailable) {
		t.Errorf("Err: got %v, want unavailable", s.Err())
	}
	within(t, "the end of the backend's session", b.last().closed)
	if _, err := s.Acquire(ctx, acquireRequest("a")); !errors.Is(err, leases.ErrUnavailable) {
		t.Errorf("an acquire afterwards: got %v, want unavailable", err)
	}
}

// Calls that are stuck behind flow control were never sent, so their outcome is not unknown.
func TestUnsentCallsAreUnavailable(t *testing.T) {
	b := &backend{}
	s := open(t, nil, serve(t, b).addr)
	// The node stops reading at MaxRenews pending renewals. Further ones fill the window.
	const few, many = wire.MaxRenews, 300
	arrived := make(chan struct{}, few+many)
	b.renew = func(ctx context.Context, held []leases.Ref) ([]error, error) {
		arrived <- struct{}{}
		<-ctx.Done()
		return nil, leases.ErrUnavailable
	}
	errs := make(chan error, few+many)
	renew := func(times, leasesEach int) {
		held := make([]leases.Ref, leasesEach)
		for i := range held {
			held[i] = leases.Ref{Name: fmt.Sprintf("%0512d", i), Token: 1}
		}
		for range times {
			go func() {
				_, err := s.Renew(context.Background(), held)
				errs <- err
			}()
		}
	}
	renew(few, 1)
	for range few {
		within(t, "a renewal's arrival", arrived)
	}
	renew(many, 16)
	// Acquires succeed until the node has stopped reading.
	acquire := func() error {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
		defer cancel()
		_, err := s.Acquire(ctx, acquireRequest("a"))
		return err
	}
	err := acquire()
	for err == nil {
		err = acquire()
	}
	if !errors.Is(err, leases.ErrUnknownOutcome) {
		t.Errorf("an acquire that is not read: got %v, want an unknown outcome", err)
	}
	s.Close()
	var unknown, unavailable int
	for range few + many {
		switch err := within(t, "a response", errs); {
		case errors.Is(err, leases.ErrUnknownOutcome):
			unknown++
		case errors.Is(err, leases.ErrUnavailable):
			unavailable++
		default:
			t.Errorf("got %v", err)
		}
	}
	if unknown < few || unavailable == 0 {
		t.Errorf("got %d unknown outcomes and %d unavailable, want at least %d and some", unknown, unavailable, few)
	}
}
