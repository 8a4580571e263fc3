package e2e

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os/exec"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/testing/syncbuf"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// waitForever is the wait_ms value for no limit.
const waitForever = uint32(1<<32 - 1)

// longTTLMS outlasts every test, so a free lease cannot have expired.
const longTTLMS = 300_000

// Clients are killed in every phase of an acquire, at the leader and at followers.
func TestHTTPDisconnectLeavesNoOrphans(t *testing.T) {
	integration(t, heavy)
	s := startCluster(t, stableMembers())
	h := &disconnects{
		t: t, addrs: s.addrs, urls: urlsLeaderFirst(s), random: rand.New(rand.NewPCG(randomSeed(t), 1)),
	}
	conn, err := transport.Dial(transport.DialConfig{Addrs: s.addrs})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	h.backend = conn
	t.Run("while queued", h.whileQueued)
	t.Run("many queued", h.manyQueued)
	t.Run("during a grant", h.whileGranted)
	t.Run("during a grant from the queue", h.whileGrantedFromQueue)
	t.Run("after the response", h.afterResponse)

	list := new(coorddv1.ListResponse)
	get(t, h.urls[0]+"/v1/leases").into(list)
	if len(list.Leases) > 0 {
		t.Errorf("got %v, want nothing left", list.Leases)
	}
	counted := metrics(t, s.addrs)
	if grants, ended := counted["coordd_grants_total"], counted.total("coordd_leases_ended_total"); grants != ended ||
		grants == 0 {
		t.Errorf("got %v grants and %v ends, want the same", grants, ended)
	}
	if counted["coordd_waiters"] != 0 || counted["coordd_watchers"] != 0 {
		t.Errorf("got %v waiters and %v watches, want none", counted["coordd_waiters"], counted["coordd_watchers"])
	}
}

func randomSeed(t *testing.T) uint64 {
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	return seed
}

// disconnects is a cluster whose HTTP clients get killed.
type disconnects struct {
	t           *testing.T
	addrs, urls []string // of the members; the leader's URL is the first
	random      *rand.Rand
	backend     leases.Backend
	names       int
}

func (h *disconnects) name() string {
	h.names++
	return fmt.Sprint("hangup/", h.names)
}

// hold acquires a lease and returns a function that releases it.
func (h *disconnects) hold(t *testing.T, name string) (release func()) {
	t.Helper()
	s, err := h.backend.Open(t.Context(), leases.NewID(), "", func(leases.Event) {})
	if err != nil {
		t.Fatal(err)
	}
	g, err := s.Acquire(t.Context(), leases.AcquireRequest{Name: name, Attempt: leases.NewID(), TTL: time.Minute})
	if err != nil {
		t.Fatal(err)
	}
	return func() {
		if err := s.Release(t.Context(), leases.Ref{Name: name, Token: g.Token}); err != nil {
			t.Errorf("release: %v", err)
		}
		s.Close()
	}
}

// acquireBodies returns two requests: one lets the node generate the attempt, and one supplies it.
func acquireBodies(name string, wait uint32) map[string]fields {
	return map[string]fields{
		"node's attempt": {"name": name, "ttl_ms": longTTLMS, "wait_ms": wait},
		"client's attempt": {
			"name": name, "ttl_ms": longTTLMS, "wait_ms": wait, "session": leases.NewID().String(),
			"attempt": leases.NewID().String(),
		},
	}
}

func kill(t *testing.T, cmd *exec.Cmd) {
	t.Helper()
	if err := cmd.Process.Kill(); err != nil && cmd.ProcessState == nil {
		t.Logf("kill %d: %v", cmd.Process.Pid, err) // it has already exited
	}
	_ = cmd.Wait() // it was killed
}

// A killed waiter leaves the queue and is not granted the lease.
func (h *disconnects) whileQueued(t *testing.T) {
	for i, url := range h.urls[:2] {
		for source, req := range acquireBodies(h.name(), waitForever) {
			name := req["name"].(string)
			release := h.hold(t, name)
			cmd := curlCommand(t, postArgs(url+"/v1/acquire", req)...)
			if err := cmd.Start(); err != nil {
				t.Fatal(err)
			}
			eventually(t, 20*time.Second, "it waits", func() bool { return len(queueAt(t, h.urls[0], name)) == 1 })
			kill(t, cmd)
			eventually(t, 20*time.Second, "the queue is empty", func() bool {
				return len(queueAt(t, h.urls[0], name)) == 0
			})
			release()
			if l := leaseAt(t, h.urls[0], name); l.Held || l.Last.GetNextToken() != 0 ||
				l.Last.Reason != coorddv1.EndReason_END_REASON_RELEASED {
				t.Errorf("%s, at member %d: got %v, want no successor", source, i, l)
			}
		}
	}
}

// The only surviving waiter gets the lease.
func (h *disconnects) manyQueued(t *testing.T) {
	const many = 24
	name := h.name()
	release := h.hold(t, name)
	all, left := make([]*exec.Cmd, many), new(bytes.Buffer)
	for i := range all {
		all[i] = curlCommand(t, postArgs(h.urls[i%len(h.urls)]+"/v1/acquire",
			fields{"name": name, "ttl_ms": longTTLMS, "wait_ms": waitForever})...)
		if i == many/2 {
			all[i].Stdout = left
		}
		if err := all[i].Start(); err != nil {
			t.Fatal(err)
		}
	}
	eventually(t, 30*time.Second, "all wait", func() bool { return len(queueAt(t, h.urls[0], name)) == many })
	for i, cmd := range all {
		if i != many/2 {
			kill(t, cmd)
		}
	}
	eventually(t, 20*time.Second, "one waits", func() bool { return len(queueAt(t, h.urls[0], name)) == 1 })
	release()
	if err := all[many/2].Wait(); err != nil {
		t.Fatalf("curl: %v", err)
	}
	g := new(coorddv1.AcquireResponse)
	response{t, 200, left.String()}.into(g)
	post(t, h.urls[0]+"/v1/release", holderFields(g)).ok()
}

// killed describes an acquire whose client was killed.
type killed struct {
	name    string
	attempt fields                    // nil if the node generated it
	grant   *coorddv1.AcquireResponse // the grant that the node sent, or nil
}

// killDuring sends a request through a proxy, calls meanwhile and kills curl. It returns the grant
// that the node sent, if any.
func (h *disconnects) killDuring(
	t *testing.T, url string, req fields, meanwhile func(),
) (grant *coorddv1.AcquireResponse) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	logs := make(chan []byte, 1)
	go func() { logs <- relay(l, strings.TrimPrefix(url, "http://")) }()
	cmd := curlCommand(t, postArgs("http://"+l.Addr().String()+"/v1/acquire", req)...)
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	meanwhile()
	kill(t, cmd)
	// Unblock the proxy's Accept in case curl was killed before it connected.
	if c, err := net.Dial("tcp", l.Addr().String()); err == nil {
		c.Close()
	}
	var received []byte
	select {
	case received = <-logs:
	case <-time.After(20 * time.Second):
		t.Fatal("the node did not finish a request whose client disconnected")
	}
	if len(received) == 0 {
		return nil
	}
	resp, err := http.ReadResponse(bufio.NewReader(bytes.NewReader(received)), nil)
	if err != nil {
		t.Fatalf("invalid response %q: %v", received, err)
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	switch a := (response{t, resp.StatusCode, string(body)}); a.status {
	case 200:
	case 503:
		a.wantError(503, "UNAVAILABLE")
		return nil
	default:
		a.wantError(504, "UNKNOWN_OUTCOME")
		return nil
	}
	grant = new(coorddv1.AcquireResponse)
	if err := protojson.Unmarshal(body, grant); err != nil {
		t.Fatal(err)
	}
	return grant
}

// relay proxies one connection and returns what the node sent. It forwards the client's disconnect
// as a half-close, so that it still receives a response in flight.
func relay(l net.Listener, to string) (received []byte) {
	client, err := l.Accept()
	if err != nil {
		return nil
	}
	defer client.Close()
	node, err := net.Dial("tcp", to)
	if err != nil {
		return nil
	}
	defer node.Close()
	go func() {
		_, _ = io.Copy(node, client) // until the client disconnects
		_ = node.(*net.TCPConn).CloseWrite()
	}()
	var all bytes.Buffer
	for buf := make([]byte, 4096); ; {
		n, err := node.Read(buf)
		all.Write(buf[:n])
		_, _ = client.Write(buf[:n]) // it may be gone
		if err != nil {
			return all.Bytes()
		}
	}
}

// outcomes counts the results of the killed clients' acquires.
type outcomes struct {
	ungranted, withdrawn, kept, responded int
}

// settle checks the lease's state after a kill, and frees the lease.
func (h *disconnects) settle(t *testing.T, k killed, f *outcomes) {
	t.Helper()
	url := h.urls[0]
	switch {
	case k.grant != nil: // the node cannot know that the response was lost
		f.responded++
		if l := leaseAt(t, url, k.name); !l.Held || l.Token != k.grant.Token {
			t.Errorf("got %v, want it held with token %d", l, k.grant.Token)
		}
		post(t, url+"/v1/release", holderFields(k.grant)).ok()
	case k.attempt == nil:
		var l *coorddv1.LeaseStatus
		eventually(t, 20*time.Second, "the orphan is withdrawn", func() bool {
			l = leaseAt(t, url, k.name)
			return !l.Held
		})
		if l.Last.GetReason() == coorddv1.EndReason_END_REASON_WITHDRAWN {
			f.withdrawn++
		} else {
			f.ungranted++
		}
	default: // the client may still retry its own attempt (S54)
		before, g := leaseAt(t, url, k.name), new(coorddv1.AcquireResponse)
		post(t, url+"/v1/acquire", k.attempt).into(g)
		switch {
		case before.Held && before.Token != g.Token:
			t.Errorf("retry got token %d, want %d", g.Token, before.Token)
		case before.Held:
			f.kept++
		default:
			f.ungranted++
		}
		undone := fields{"name": k.name, "session": k.attempt["session"], "attempt": k.attempt["attempt"]}
		post(t, url+"/v1/withdraw", undone).ok()
	}
	if l := leaseAt(t, url, k.name); l.Held {
		t.Errorf("got %v, want it free", l)
	}
}

// enough reports whether the kills have hit every relevant phase.
func (f outcomes) enough() bool { return f.withdrawn >= 2 && f.kept >= 2 && f.ungranted >= 2 }

const maxKills = 600

// rounds calls try until the kills have hit every phase. try calls pass before it kills, which
// sleeps for a random time around aim.
func (h *disconnects) rounds(
	t *testing.T, aim time.Duration, try func(i int, req fields, pass func()) (grant *coorddv1.AcquireResponse),
) {
	var f outcomes
	for i := 0; i < maxKills && !f.enough() && !t.Failed(); i++ {
		for _, req := range acquireBodies(h.name(), 0) {
			k, before := killed{name: req["name"].(string)}, f
			if req["attempt"] != nil {
				k.attempt = req
			}
			k.grant = try(i, req, func() {
				cli.Sleep(t.Context(), time.Duration((0.5+h.random.Float64())*float64(aim)))
			})
			h.settle(t, k, &f)
			switch { // steer towards the interval between request and response
			case f.responded > before.responded:
				aim -= aim / 8
			case f.ungranted > before.ungranted:
				aim += aim/8 + 1
			}
		}
	}
	t.Logf("%+v, last after about %v", f, aim)
	if !t.Failed() && !f.enough() {
		t.Errorf("got %+v, want two of each: a lease withdrawn, one kept for its client, and none granted", f)
	}
}

func (h *disconnects) whileGranted(t *testing.T) {
	h.rounds(t, 10*time.Millisecond, func(i int, req fields, pass func()) *coorddv1.AcquireResponse {
		return h.killDuring(t, h.urls[i%len(h.urls)], req, pass)
	})
}

func (h *disconnects) whileGrantedFromQueue(t *testing.T) {
	h.rounds(t, time.Millisecond, func(i int, req fields, pass func()) *coorddv1.AcquireResponse {
		name, released := req["name"].(string), make(chan struct{})
		release := h.hold(t, name)
		req["wait_ms"] = waitForever
		grant := h.killDuring(t, h.urls[i%len(h.urls)], req, func() {
			eventually(t, 20*time.Second, "it waits", func() bool { return len(queueAt(t, h.urls[0], name)) == 1 })
			go func() { defer close(released); release() }()
			pass()
		})
		<-released
		return grant
	})
}

// A client that received its grant keeps the lease after it disconnects.
func (h *disconnects) afterResponse(t *testing.T) {
	for i, url := range h.urls {
		for source, req := range acquireBodies(h.name(), 0) {
			name := req["name"].(string)
			line := append(postArgs(url+"/v1/acquire", req), "--next", "-sS", "--noproxy", "*", "-N", url+"/v1/watch")
			cmd, logs := curlCommand(t, line...), new(syncbuf.Buffer)
			cmd.Stdout = logs
			if err := cmd.Start(); err != nil {
				t.Fatal(err)
			}
			eventually(t, 20*time.Second, "it has the lease, and watches over the same connection", func() bool {
				return strings.Contains(logs.String(), `{"result":`)
			})
			kill(t, cmd)
			text, _, _ := strings.Cut(logs.String(), "\n")
			g := new(coorddv1.AcquireResponse)
			response{t, 200, text}.into(g)
			eventually(t, 20*time.Second, "the watch ends", func() bool {
				return metrics(t, h.addrs)["coordd_watchers"] == 0
			})
			if l := leaseAt(t, h.urls[0], name); !l.Held || l.Token != g.Token {
				t.Errorf("%s, at member %d: got %v, want it held under %d", source, i, l, g.Token)
			}
			post(t, h.urls[0]+"/v1/renew", holderFields(g)).renewed()
			post(t, h.urls[0]+"/v1/release", holderFields(g)).ok()
		}
	}
}
