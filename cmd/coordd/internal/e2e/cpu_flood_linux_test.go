package e2e

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/pki"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/internal/testing/elapse"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

const floodPolicy = `rules:
- {subjects: ["cert:victim"], names: [victim/*], verbs: [acquire]}
- {subjects: ["cert:tenant"], names: [tenant/*], verbs: [acquire]}`

// floods start the load of a careless client on one member: valid requests without a pause.
var floods = map[string]func(f *flooder, addr string){
	"renewals": func(f *flooder, addr string) { f.sessions(addr, f.renewals(f.held)) },
	"renewals in one shard": func(f *flooder, addr string) {
		f.sessions(addr, f.renewals(slices.Repeat(f.held[:1], len(f.held))))
	},
	"reclaims": func(f *flooder, addr string) { f.sessions(addr, f.reclaims()) },
	"unary renewals": func(f *flooder, addr string) {
		f.unary(addr, func(conn *grpc.ClientConn) { coorddv1.NewCoorddClient(conn).Renew(f.ctx, renewalOf(f.held[0])) })
	},
	"HTTP renewals": func(f *flooder, addr string) {
		f.https(addr, "/v1/renew", protojson.Format(renewalOf(f.held[0])))
	},
	"status": func(f *flooder, addr string) {
		f.unary(addr, func(conn *grpc.ClientConn) {
			coorddv1.NewCoorddClient(conn).Status(f.ctx, &coorddv1.StatusRequest{Verdict: true})
		})
	},
	"metrics": func(f *flooder, addr string) { f.https(addr, "/metrics", "") },
	"health": func(f *flooder, addr string) {
		f.https(addr, "/readyz", "")
		f.unary(addr, func(conn *grpc.ClientConn) {
			healthv1.NewHealthClient(conn).Check(f.ctx, &healthv1.HealthCheckRequest{})
		})
	},
}

func TestFloodsDoNotEndLeases(t *testing.T) {
	tier.Require(t, tier.Soak)
	if race.Enabled {
		t.Skip("the race detector multiplies the cost of a request")
	}
	for flood := range floods {
		t.Run("leader killed/"+flood, func(t *testing.T) { testFlood(t, flood, floodPolicy, false) })
	}
	for _, flood := range []string{"renewals", "renewals in one shard", "reclaims", "HTTP renewals"} {
		t.Run("site killed/"+flood, func(t *testing.T) { testFlood(t, flood, floodPolicy, true) })
	}
	// Nothing separates the holders from the flood here, as for the clients of one rule.
	for _, flood := range []string{
		"renewals", "reclaims", "unary renewals", "HTTP renewals", "status", "metrics", "health",
	} {
		t.Run("no policy/"+flood, func(t *testing.T) { testFlood(t, flood, "", false) })
	}
}

func testFlood(t *testing.T, flood, policy string, site bool) {
	at, _ := emptyTable(t)
	ca := newCertAuthority(t)
	issue := func(name string) certFiles {
		f, err := pki.Client(ca.dir, name, time.Hour)
		noError(t, err)
		return certFiles{f.Cert, f.Key, f.CA}
	}

	config := deployment(t, at)
	config.network = nil // its proxies run in this process, where the clients would delay them
	config.memberCert = ca.issue
	config.client = issue("victim")
	if policy != "" {
		config.policy = tempFile(t, policy)
	}
	victim, tenant := config.client.load(t), issue("tenant")
	d := startCluster(t, config)
	leader, _ := d.waitLeader("before the flood")

	var held []*client.Lease
	for i, count := range []int{1, 1, 1, 2000} {
		c, err := client.Dial(slices.Concat(d.addrs[i:], d.addrs[:i]), client.WithTLS(victim), client.WithLogger(nil))
		noError(t, err)
		t.Cleanup(func() { _ = c.Close(t.Context()) }) // the context has ended, so it does not wait
		all := make([]*client.Lease, count)
		inParallel(t, count, func(n int) (err error) {
			all[n], err = c.TryAcquire(t.Context(), fmt.Sprint("victim/", i, "/", n))
			return err
		})
		held = append(held, all...)
	}
	worker := startHTTPHolder(t, d, victim.Client)

	startFlood(d, leader, tenant, flood)

	least, leastHTTP := leases.DefaultTTL, leases.DefaultTTL
	watch := func(period time.Duration) {
		sampleUntil(time.Now().Add(period), 100*time.Millisecond, func() {
			for _, l := range held {
				least = min(least, l.Deadline().Sub(clock.System().Now()))
			}
			leastHTTP = min(leastHTTP, worker.validity())
		})
	}
	watch(5 * time.Second)
	if d.kill(leader); site {
		d.kill(leader ^ 1)
	}
	watch(leases.DefaultTTL)
	lost := slices.DeleteFunc(held, func(l *client.Lease) bool { return l.Err() == nil })
	t.Logf("%d leases lost; least validity %v, and %v over HTTP", len(lost), least, leastHTTP)
	if len(lost) > 0 {
		t.Errorf("the first lease was lost with: %v", lost[0].Err())
	}
	if min(least, leastHTTP) < leases.DefaultTTL/3 { // the failover alone leaves about half of the TTL
		t.Error("a lease was lost or nearly lost")
	}
}

// startFlood floods every member from an address of its own, until the test ends.
func startFlood(d *cluster, leader int, tenant certFiles, flood string) {
	// A real client has its own CPUs.
	cmd := commandOf(d.t, "nice", "-n", "10", selfCommand(d.t).Path, "-test.run=^TestFloodProcess$")
	cmd.Env = append(cmd.Env, "TEST_FLOOD="+strings.Join(append([]string{
		flood, tenant.cert, tenant.key, tenant.ca, "127.0.0.9", d.addrs[leader],
	}, d.addrs...), ","))
	startProcess(d.t, cmd).waitOutput("flooding", changeTimeout)
}

// inParallel calls f for each number below n, and stops the test after an error.
func inParallel(t *testing.T, n int, f func(int) error) {
	t.Helper()
	var running errgroup.Group
	running.SetLimit(1024) // within a rule's acquires in flight at floodMemory
	for i := range n {
		running.Go(func() error { return f(i) })
	}
	noError(t, running.Wait())
}

func renewalOf(g *coorddv1.AcquireResponse) *coorddv1.RenewRequest {
	return &coorddv1.RenewRequest{Name: g.Name, Session: g.Session, Token: g.Token}
}

// httpHolder holds a lease as a script does, with a new connection for each request.
type httpHolder struct {
	mu       sync.Mutex // guards deadline
	deadline time.Time
}

func (h *httpHolder) validity() time.Duration {
	h.mu.Lock()
	defer h.mu.Unlock()
	return time.Until(h.deadline)
}

func startHTTPHolder(t *testing.T, d *cluster, config *tls.Config) *httpHolder {
	web := &http.Client{
		Timeout: 3 * time.Second, Transport: &http.Transport{DisableKeepAlives: true, TLSClientConfig: config},
	}
	member := 0
	post := func(path, body string) (response []byte, ok bool) {
		resp, err := web.Post(d.url(member%len(d.nodes))+path, "application/json", strings.NewReader(body))
		if err != nil {
			t.Logf("%s: %v", time.Now().Format(time.StampMilli), err)
			return nil, false
		}
		defer resp.Body.Close()
		response, err = io.ReadAll(resp.Body)
		return response, err == nil && resp.StatusCode == http.StatusOK
	}
	h, g := &httpHolder{deadline: time.Now().Add(leases.DefaultTTL)}, new(coorddv1.AcquireResponse)
	response, _ := post("/v1/acquire", `{"name": "victim/http"}`)
	noError(t, protojson.Unmarshal(response, g))
	renew := func() bool {
		response, ok := post("/v1/renew", protojson.Format(renewalOf(g)))
		var failure struct {
			Error struct{ Details struct{ Epoch uint32 } }
		}
		if json.Unmarshal(response, &failure) == nil && failure.Error.Details.Epoch > 0 {
			_, ok = post("/v1/reclaim", protojson.Format(&coorddv1.ReclaimRequest{
				Name: g.Name, Session: g.Session, Token: g.Token, Proof: g.Proof, TtlMs: g.TtlMs,
				Epoch: failure.Error.Details.Epoch,
			}))
		}
		return ok
	}
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	running.Go(func() {
		for t.Context().Err() == nil {
			sent, pause := time.Now(), 250*time.Millisecond
			if renew() {
				h.mu.Lock()
				h.deadline, pause = sent.Add(leases.DefaultTTL), timing.RenewInterval(leases.DefaultTTL)
				h.mu.Unlock()
			} else {
				member++
			}
			select {
			case <-t.Context().Done():
			case <-time.After(pause):
			}
		}
	})
	return h
}

// flooder sends requests and ignores their errors.
type flooder struct {
	t      *testing.T
	ctx    context.Context
	dialer net.Dialer
	tls    *tls.Config
	held   []*coorddv1.AcquireResponse // of one session
	// started is closed when all goroutines exist. Early ones would starve the one that starts the rest.
	started chan struct{}
}

// sharePorts lets other addresses use a socket's local port. A flood would otherwise use up the ports of the holders
// on this machine.
func sharePorts(_, _ string, c syscall.RawConn) (err error) {
	closed := c.Control(func(fd uintptr) {
		err = unix.SetsockoptInt(int(fd), unix.IPPROTO_IP, unix.IP_BIND_ADDRESS_NO_PORT, 1)
	})
	return errors.Join(closed, err)
}

// TestFloodProcess is the client of TestFloodsDoNotEndLeases.
func TestFloodProcess(t *testing.T) {
	args := strings.Split(os.Getenv("TEST_FLOOD"), ",")
	if len(args) == 1 {
		t.Skip("another test starts it")
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	f := &flooder{
		t: t, ctx: ctx, dialer: net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(args[4])}, Control: sharePorts},
		tls: certFiles{args[1], args[2], args[3]}.load(t).Client, held: make([]*coorddv1.AcquireResponse, 1024),
		started: make(chan struct{}),
	}
	leader, session := coorddv1.NewCoorddClient(f.dial(args[5])), leases.NewID().String()
	inParallel(t, len(f.held), func(i int) (err error) {
		f.held[i], err = leader.Acquire(ctx, &coorddv1.AcquireRequest{Name: fmt.Sprint("tenant/", i), Session: session})
		return err
	})
	for _, addr := range args[6:] {
		floods[args[0]](f, addr)
	}
	fmt.Println("flooding")
	close(f.started)
	<-ctx.Done()
}

// repeat calls send in n goroutines. Each pauses while its member is down.
func (f *flooder) repeat(n int, send func() (up bool)) {
	for range n {
		go func() {
			for <-f.started; f.ctx.Err() == nil; {
				if !send() {
					elapse.For(time.Second, "a client backs off while its member is down")
				}
			}
		}()
	}
}

func (f *flooder) dial(addr string) *grpc.ClientConn {
	conn, err := grpc.NewClient("passthrough:///"+addr, grpc.WithTransportCredentials(credentials.NewTLS(f.tls)),
		grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			return f.dialer.DialContext(ctx, "tcp", addr)
		}), grpc.WithDefaultCallOptions(grpc.WaitForReady(true)))
	noError(f.t, err)
	return conn
}

func (f *flooder) unary(addr string, send func(*grpc.ClientConn)) {
	for range 4 {
		conn := f.dial(addr)
		f.repeat(1000, func() bool { send(conn); return true })
	}
}

// https sends a POST request, or a GET request if body is empty. It pipelines them, which is cheaper
// for the client than for the member.
func (f *flooder) https(addr, path, body string) {
	method := "POST"
	if body == "" {
		method = "GET"
	}
	requests := bytes.Repeat(fmt.Appendf(nil,
		"%s %s HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%s",
		method, path, len(body), body), 100)
	dialer := tls.Dialer{NetDialer: &f.dialer, Config: f.tls}
	f.repeat(500, func() bool {
		conn, err := dialer.DialContext(f.ctx, "tcp", strings.TrimPrefix(httpURL(addr), "http://"))
		if err != nil {
			return false
		}
		defer conn.Close()
		conn.(*tls.Conn).NetConn().(*net.TCPConn).SetWriteBuffer(32 << 10)
		go io.Copy(io.Discard, conn)
		for err == nil {
			_, err = conn.Write(requests)
		}
		return true
	})
}

func (f *flooder) renewals(held []*coorddv1.AcquireResponse) *coorddv1.Call {
	batch := new(coorddv1.Renew)
	for _, g := range held {
		batch.Leases = append(batch.Leases, &coorddv1.LeaseRef{Name: g.Name, Token: g.Token})
	}
	return &coorddv1.Call{Call: &coorddv1.Call_Renew{Renew: batch}}
}

// reclaims returns valid reclaims for the epoch of the first takeover.
func (f *flooder) reclaims() *coorddv1.Call {
	batch := &coorddv1.Reclaim{Epoch: tokens.Token(f.held[0].Token).Epoch() + 1}
	for _, g := range f.held[:256] {
		proof, _ := hex.DecodeString(g.Proof)
		ref := &coorddv1.LeaseRef{Name: g.Name, Token: g.Token}
		batch.Leases = append(batch.Leases, &coorddv1.ReclaimLease{Lease: ref, TtlMs: g.TtlMs, Proof: proof})
	}
	return &coorddv1.Call{Call: &coorddv1.Call_Reclaim{Reclaim: batch}}
}

// sessions repeats a call as fast as the member reads it. Each session reclaims first.
func (f *flooder) sessions(addr string, call *coorddv1.Call) {
	session, _ := hex.DecodeString(f.held[0].Session)
	for range 4 {
		api := coorddv1.NewCoorddClient(f.dial(addr))
		f.repeat(8, func() bool {
			ctx, cancel := context.WithCancel(f.ctx)
			defer cancel()
			stream, err := api.Session(ctx)
			if err != nil {
				return false
			}
			stream.Send(&coorddv1.SessionRequest{Open: &coorddv1.Open{Session: session}})
			if first, _ := stream.Recv(); first.GetOpened() == nil {
				return false
			}
			go func() {
				for stream.RecvMsg(new(emptypb.Empty)) == nil { // it skips decoding
				}
			}()
			for id, next := uint64(1), f.reclaims(); err == nil; id, next = id+1, call {
				err = stream.Send(&coorddv1.SessionRequest{Calls: []*coorddv1.Call{{Id: id, Call: next.Call}}})
			}
			return true
		})
	}
}
