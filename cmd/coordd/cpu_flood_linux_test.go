package main

import (
	"bufio"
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
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/mux"
	"github.com/coordd/coordd/internal/pki"
	"github.com/coordd/coordd/internal/protocol/timing"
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

// These floods fill the memory. Their members have a limit of floodMemory MiB.
const unfinishedRequests, lateCancellations, floodMemory = "unfinished requests", "late cancellations", 256

// floods start the load on one member.
var floods = map[string]func(f *flooder, addr string){
	"handshakes":               func(f *flooder, addr string) { f.handshakes(addr, mux.ProtoGRPC) },
	"Raft handshakes":          func(f *flooder, addr string) { f.handshakes(addr, mux.ProtoRaft) },
	"HTTPS handshakes":         func(f *flooder, addr string) { f.handshakes(httpAddress(addr), "http/1.1") },
	"certificate chains":       func(f *flooder, addr string) { f.chains(addr, mux.ProtoGRPC) },
	"Raft certificate chains":  func(f *flooder, addr string) { f.chains(addr, mux.ProtoRaft) },
	"HTTPS certificate chains": func(f *flooder, addr string) { f.chains(httpAddress(addr), "http/1.1") },
	"HTTPS certificate chains from many addresses": func(f *flooder, addr string) {
		f.distributed().chains(httpAddress(addr), "http/1.1")
	},
	"retried key exchanges": (*flooder).retriedKeyExchanges,
	"anonymous HTTPS": func(f *flooder, addr string) {
		f.anonymous().https(addr, "/v1/renew", "{}")
		f.anonymous().https(addr, "/readyz", "")
		f.anonymous().https(addr, "/missing", "")
	},
	"anonymous calls": func(f *flooder, addr string) { f.anonymous().frames(addr, f.requestFrames(true, validCall...)) },
	"forged tokens": func(f *flooder, addr string) {
		token := hpack.HeaderField{Name: "authorization", Value: "Bearer " + forgedToken()}
		f.anonymous().frames(addr, f.requestFrames(true, append(slices.Clip(validCall), token)...))
	},
	"HTTP2 frames": func(f *flooder, addr string) {
		f.anonymous().frames(addr, func(w *http2.Framer, _ uint32) { w.WriteSettings() })
	},
	"tenant frames": func(f *flooder, addr string) {
		f.frames(addr, func(w *http2.Framer, _ uint32) { w.WriteSettings() })
	},
	"malformed calls": func(f *flooder, addr string) { f.frames(addr, f.requestFrames(true)) },
	"malformed calls on many connections": func(f *flooder, addr string) {
		for range 5 {
			f.frames(addr, f.requestFrames(true))
		}
	},
	lateCancellations: func(f *flooder, addr string) {
		begin := f.requestFrames(false, validCall...)
		f.frames(addr, func(w *http2.Framer, stream uint32) {
			if begin(w, stream); stream%2000 == 1999 {
				for open := stream - 1998; open <= stream; open += 2 {
					w.WriteRSTStream(open, http2.ErrCodeCancel)
				}
			}
		})
	},
	"invalid frames": func(f *flooder, addr string) {
		f.frames(addr, func(w *http2.Framer, stream uint32) {
			w.WriteRawFrame(http2.FrameWindowUpdate, 0, stream, make([]byte, 4)) // the member resets the stream
		})
	},
	"canceled calls": func(f *flooder, addr string) {
		begin := f.requestFrames(false, validCall...)
		f.frames(addr, func(w *http2.Framer, stream uint32) {
			begin(w, stream)
			w.WriteRSTStream(stream, http2.ErrCodeCancel)
		})
	},
	unfinishedRequests: func(f *flooder, addr string) {
		begin, data := f.requestFrames(false, validCall...), make([]byte, 16<<10)
		f.frames(addr, func(w *http2.Framer, stream uint32) {
			begin(w, stream)
			w.WriteData(stream, false, []byte{0, 0, 0x10, 0, 0}) // announces 1 MiB
			for range 60 {
				w.WriteData(stream, false, data)
			}
		})
	},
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
	"small requests": (*flooder).smallRequests,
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
		"tenant frames", "malformed calls", "canceled calls", unfinishedRequests, lateCancellations,
	} {
		t.Run("no policy/"+flood, func(t *testing.T) { testFlood(t, flood, "", false) })
	}
}

func testFlood(t *testing.T, flood, policy string, site bool) {
	at, _ := emptyTable(t)
	d, ca := newDeployment(t, at), newCertAuthority(t)
	d.addrs, d.arbiter = d.listen, slices.Repeat([]string{at.endpoint}, len(d.nodes))
	var policyFlags []string
	if policy != "" {
		policyFlags = []string{"--policy", filepath.Join(t.TempDir(), "policy.yaml")}
		noError(t, os.WriteFile(policyFlags[1], []byte(policy), 0o600))
	}
	d.settings = func(i int) []string { return append(ca.issue(d.nodes[i]).flags(), policyFlags...) }
	issue := func(name string) certFiles {
		f, err := pki.Client(ca.dir, name, time.Hour)
		noError(t, err)
		return certFiles{f.Cert, f.Key, f.CA}
	}
	victim, tenant := issue("victim").load(t), issue("tenant")
	d.http.Transport = &http.Transport{DisableKeepAlives: true, TLSClientConfig: victim.Client}
	fillsMemory := flood == unfinishedRequests || flood == lateCancellations
	if fillsMemory {
		setenv(t, "GOMEMLIMIT", fmt.Sprint(floodMemory*9/10, "MiB"))
	}
	d.startAll()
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

	startFlood(d, leader, tenant, "127.0.0.9", flood)

	least, leastHTTP := leases.DefaultTTL, leases.DefaultTTL
	watch := func(period time.Duration) {
		for end := time.Now().Add(period); time.Now().Before(end); <-time.After(100 * time.Millisecond) {
			for _, l := range held {
				least = min(least, l.Deadline().Sub(clock.System().Now()))
			}
			leastHTTP = min(leastHTTP, worker.validity())
			if fillsMemory {
				checkMemory(t, d.members[leader^1], floodMemory)
			}
		}
	}
	watch(5 * time.Second)
	if d.kill(leader); site {
		d.kill(leader ^ 1)
	}
	watch(leases.DefaultTTL)
	if fillsMemory {
		t.Logf("a member used %d MiB", checkMemory(t, d.members[leader^1], floodMemory))
	}
	lost := slices.DeleteFunc(held, func(l *client.Lease) bool { return l.Err() == nil })
	t.Logf("%d leases lost; least validity %v, and %v over HTTP", len(lost), least, leastHTTP)
	if len(lost) > 0 {
		t.Errorf("the first lease was lost with: %v", lost[0].Err())
	}
	if min(least, leastHTTP) < leases.DefaultTTL/3 { // the failover alone leaves about half of the TTL
		t.Error("a lease was lost or nearly lost")
	}
}

// startFlood floods every member from the source address, until the test ends.
func startFlood(d *deployment, leader int, tenant certFiles, source string, floods ...string) {
	// A real attacker has its own CPUs.
	attack := commandOf(d.t, "nice", "-n", "10", selfCommand(d.t).Path, "-test.run=^TestFloodProcess$")
	attack.Env = append(attack.Env, "TEST_FLOOD="+strings.Join(append([]string{
		strings.Join(floods, "+"), tenant.cert, tenant.key, tenant.ca, source, d.addrs[leader],
	}, d.addrs...), ","))
	startProcess(d.t, attack).waitOutput("flooding", changeTimeout)
}

// checkMemory stops the test if p has ever had more than limit MiB of resident memory, besides its code.
// It returns the peak.
func checkMemory(t *testing.T, p *process, limit int) int {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", p.cmd.Process.Pid))
	noError(t, err)
	kib := func(field string) (n int) {
		_, rest, _ := strings.Cut(string(status), field)
		_, err := fmt.Sscan(rest, &n)
		noError(t, err)
		return n
	}
	peak := (kib("VmHWM:") - kib("RssFile:")) >> 10
	if peak > limit {
		t.Fatalf("a member used %d MiB, want at most %d", peak, limit)
	}
	return peak
}

func noError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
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

func startHTTPHolder(t *testing.T, d *deployment, config *tls.Config) *httpHolder {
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

// TestFloodProcess is the attacker of TestFloodsDoNotEndLeases.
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
		for name := range strings.SplitSeq(args[0], "+") {
			floods[name](f, addr)
		}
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
					<-time.After(time.Second)
				}
			}
		}()
	}
}

// handshakes replays one ClientHello, which costs the attacker nothing.
func (f *flooder) handshakes(addr, protocol string) {
	near, far := net.Pipe()
	go tls.Client(near, &tls.Config{ServerName: "127.0.0.1", NextProtos: []string{protocol}}).Handshake()
	hello := make([]byte, 16<<10)
	n, err := far.Read(hello)
	noError(f.t, err)
	f.repeat(4500, func() bool {
		conn, err := f.dialer.DialContext(f.ctx, "tcp", addr)
		if err != nil {
			return false
		}
		defer conn.Close()
		conn.(*net.TCPConn).SetLinger(0) // TIME_WAIT would use up the ports
		conn.Write(hello[:n])
		conn.Read(make([]byte, 1))
		return true
	})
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
// for the attacker than for the member.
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
		conn, err := dialer.DialContext(f.ctx, "tcp", httpAddress(addr))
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

// smallRequests waits for each response, so the member reads no more at once than it does from a holder.
func (f *flooder) smallRequests(addr string) {
	f.connections(3000, addr, mux.ProtoGRPC, func(conn *tls.Conn) {
		buffer := bufio.NewWriter(conn)
		buffer.WriteString(http2.ClientPreface)
		frames := http2.NewFramer(buffer, nil)
		const count, size = 200, 9
		for acks, err := make([]byte, count*size), error(nil); err == nil; _, err = io.ReadFull(conn, acks) {
			for range count {
				frames.WriteSettings()
			}
			buffer.Flush()
		}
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
