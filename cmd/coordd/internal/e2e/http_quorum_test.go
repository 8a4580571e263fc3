package e2e

import (
	"bytes"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/syncbuf"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

func TestHTTPErrorsDuringOutages(t *testing.T) {
	integration(t, light)
	config := threeMembers()
	config.electionTimeout = time.Second
	config.flags = []string{"--max-waiters-per-name", "1"}
	s := newCluster(t, config)
	s.start(0)
	s.members[0].waitOutput("waiting to bootstrap a cluster", 20*time.Second)
	testWithoutCluster(t, s.url(0))
	s.start(1, 2)
	s.waitHealthy("bootstrap")
	s.waitReady()
	t.Run("exhausted", func(t *testing.T) { testHTTPExhausted(t, s) })
	t.Run("election", func(t *testing.T) { testHTTPElection(t, s) })
	t.Run("leader stopped", func(t *testing.T) { testHTTPLeaderStopped(t, s) })
	t.Run("no majority", func(t *testing.T) { testHTTPNoMajority(t, s) })
	t.Run("closing", func(t *testing.T) { testHTTPClosing(t, s) })
}

// wantPagesOK checks the endpoints that work without a leader.
func wantPagesOK(t *testing.T, url string) {
	t.Helper()
	for _, path := range []string{"/healthz", "/metrics", "/v1/status", "/v1/openapi.json"} {
		if a := curl(t, url+path); a.status != 200 {
			t.Errorf("%s: got %d %s, want 200 at all times", path, a.status, a.body)
		}
	}
}

// wantAllUnavailable checks that every other endpoint fails with one of the codes.
func wantAllUnavailable(t *testing.T, url string, codes ...string) {
	t.Helper()
	id := leases.NewID().String()
	held := fields{"name": "a", "session": id, "token": 1}
	transfer := fields{"name": "a", "session": id, "token": 1, "to": id}
	for _, a := range []response{
		curl(t, url+"/readyz"),
		post(t, url+"/v1/acquire", fields{"name": "a", "ttl_ms": 5000}),
		post(t, url+"/v1/acquire", fields{"name": "a", "ttl_ms": 5000, "wait_ms": 60_000}),
		post(t, url+"/v1/renew", held),
		post(t, url+"/v1/release", held),
		post(t, url+"/v1/transfer", transfer),
		post(t, url+"/v1/withdraw", fields{"name": "a", "session": id, "attempt": id}),
		get(t, url+"/v1/lease", "name=a"),
		get(t, url+"/v1/leases"),
		get(t, url+"/v1/queue", "name=a"),
		get(t, url+"/v1/check", "name=a", "token=1"),
		get(t, url+"/v1/status", "name=a"),
		get(t, url+"/v1/watch"),
	} {
		if f := a.apiError(); a.status != 503 || !slices.Contains(codes, f.Code) {
			t.Errorf("got %d %s, want 503 and one of %v", a.status, a.body, codes)
		}
	}
}

func testWithoutCluster(t *testing.T, url string) {
	wantPagesOK(t, url)
	wantAllUnavailable(t, url, "UNAVAILABLE")
	curl(t, url+"/readyz").wantError(503, "UNAVAILABLE", "waiting to bootstrap a cluster")
	post(t, url+"/v1/acquire", fields{"name": ""}).wantError(400, "INVALID") // validation comes first
}

func testHTTPExhausted(t *testing.T, s *cluster) {
	g := mustAcquire(t, s.url(0), fields{"name": "exhausted"})
	waiting := make(chan response, 1)
	go func() {
		waiting <- post(t, s.url(1)+"/v1/acquire", fields{"name": "exhausted", "ttl_ms": 60_000, "wait_ms": 60_000})
	}()
	eventually(t, 20*time.Second, "one waits", func() bool { return len(queueAt(t, s.url(0), "exhausted")) == 1 })
	for i := range s.members {
		post(t, s.url(i)+"/v1/acquire", fields{"name": "exhausted", "ttl_ms": 5000, "wait_ms": 1000}).
			wantError(429, "EXHAUSTED", "waiters for one name", `"limit":"1"`, `"flag":"--max-waiters-per-name"`)
	}
	post(t, s.url(2)+"/v1/release", holderFields(g)).ok()
	successor := new(coorddv1.AcquireResponse)
	(<-waiting).into(successor)
	post(t, s.url(0)+"/v1/release", holderFields(successor)).ok()
}

// During an election /healthz passes, and /readyz reports why it fails.
func testHTTPElection(t *testing.T, s *cluster) {
	leader, _ := s.waitLeader("a member leads")
	g := mustAcquire(t, s.url(leader), fields{"name": "election"})
	s.kill(leader)
	counts := map[string]int{}
	for i := range s.members {
		if i == leader {
			continue
		}
		eventually(t, 30*time.Second, "the member renews the old leader's lease", func() bool {
			if a := curl(t, s.url(i)+"/healthz"); a.status != 200 {
				t.Errorf("/healthz: got %d %s, want 200", a.status, a.body)
			}
			ready := curl(t, s.url(i)+"/readyz")
			code := "ready"
			if ready.status != 200 {
				code = ready.apiError().Code
			}
			counts[code]++
			if ready.status != 200 &&
				(ready.status != 503 || !slices.Contains([]string{"NO_QUORUM", "UNAVAILABLE", "NOT_LEADER"}, code)) {
				t.Errorf("/readyz: got %d %s, want 200, or 503 and the cause", ready.status, ready.body)
			}
			renewed := post(t, s.url(i)+"/v1/renew", holderFields(g))
			if renewed.status != 200 && renewed.status != 503 && renewed.status != 504 {
				t.Errorf("renew: got %d %s, want 200, 503 or 504", renewed.status, renewed.body)
			}
			return ready.status == 200 && renewed.status == 200
		})
	}
	t.Logf("/readyz during the election: %v", counts)
	s.start(leader)
	s.waitHealthy("all members are back")
	s.waitReady()
	post(t, s.url(leader)+"/v1/release", holderFields(g)).ok()
}

// The leader is suspended while a client waits at a follower. The outcome is unknown, and a retry
// gets the lease.
func testHTTPLeaderStopped(t *testing.T, s *cluster) {
	leader, _ := s.waitLeader("a member leads")
	follower := (leader + 1) % 3
	g := mustAcquire(t, s.url(leader), fields{"name": "stopped"})
	req := fields{
		"name": "stopped", "session": leases.NewID().String(), "attempt": leases.NewID().String(), "ttl_ms": 60_000,
		"wait_ms": 120_000,
	}
	waiting := make(chan response, 1)
	go func() { waiting <- post(t, s.url(follower)+"/v1/acquire", req) }()
	eventually(t, 20*time.Second, "it waits", func() bool { return len(queueAt(t, s.url(leader), "stopped")) == 1 })
	s.pause(leader)
	(<-waiting).wantError(504, "UNKNOWN_OUTCOME")
	s.waitLeader("another member leads", leader)
	eventually(t, 20*time.Second, "the lease is released at the next leader", func() bool {
		a := post(t, s.url(follower)+"/v1/release", holderFields(g))
		return a.status == 200 || a.status == 404
	})
	successor := new(coorddv1.AcquireResponse)
	post(t, s.url(follower)+"/v1/acquire", req).into(successor)
	if successor.Token <= g.Token || successor.Attempt != req["attempt"] {
		t.Errorf("got %v, want a later token than %d under the same attempt", successor, g.Token)
	}
	s.resume(leader)
	s.waitHealthy("all members are back")
	s.waitReady()
	post(t, s.url(follower)+"/v1/release", holderFields(successor)).ok()
}

// Without a quorum, the first proposal has an unknown outcome, those queued behind it have no
// effect, and later requests are rejected. After recovery, no node-generated attempt holds a lease.
func testHTTPNoMajority(t *testing.T, s *cluster) {
	leader, _ := s.waitLeader("a member leads")
	url := s.url(leader)
	g := mustAcquire(t, url, fields{"name": "majority"})
	generated := fields{"name": "majority/generated", "ttl_ms": 5000} // short, in case the node gives up withdrawing it
	own := fields{
		"name": "majority/mine", "session": leases.NewID().String(), "attempt": leases.NewID().String(),
		"ttl_ms": 300_000,
	}
	s.pause(s.except(leader)...)
	responses := make([]response, 3)
	var all sync.WaitGroup
	all.Go(func() { responses[0] = post(t, url+"/v1/acquire", generated) })
	all.Go(func() { responses[1] = post(t, url+"/v1/acquire", own) })
	all.Go(func() { responses[2] = post(t, url+"/v1/release", holderFields(g)) })
	all.Wait()
	var unknown, unchanged []int
	for i, a := range responses {
		if a.status == 504 {
			a.wantError(504, "UNKNOWN_OUTCOME")
			unknown = append(unknown, i)
			continue
		}
		a.wantError(503, "UNAVAILABLE")
		unchanged = append(unchanged, i)
	}
	if len(unknown) == 0 {
		t.Error("got no unknown outcome, want at least that of the first proposal")
	}
	eventually(t, 20*time.Second, "the member reports no quorum", func() bool {
		a := curl(t, url+"/readyz")
		return a.status == 503 && a.apiError().Code == "NO_QUORUM"
	})
	wantPagesOK(t, url)
	eventually(t, 20*time.Second, "watches fail", func() bool {
		a := curl(t, "-N", url+"/v1/watch", "--max-time", "1")
		return a.status == 503 && a.apiError().Code == "NO_QUORUM"
	})
	wantAllUnavailable(t, url, "NO_QUORUM")

	s.resume(s.except(leader)...)
	s.waitHealthy("all members are back")
	s.waitReady()
	eventually(t, 20*time.Second, "the node-generated attempt holds no lease", func() bool {
		return !leaseAt(t, url, "majority/generated").Held
	})
	if slices.Contains(unchanged, 1) && leaseAt(t, url, "majority/mine").Held {
		t.Error("a rejected acquire was granted")
	}
	successor := new(coorddv1.AcquireResponse)
	post(t, url+"/v1/acquire", own).into(successor)
	post(t, url+"/v1/release", holderFields(successor)).ok()
	if a := post(t, url+"/v1/release", holderFields(g)); a.status != 200 && !slices.Contains(unchanged, 2) {
		a.wantError(404, "NOT_HELD", "it was released")
	} else {
		a.ok()
	}
}

// A member that shuts down fails its waiters and watches, so that they can move to another.
func testHTTPClosing(t *testing.T, s *cluster) {
	leader, _ := s.waitLeader("a member leads")
	ending := (leader + 1) % 3
	g := mustAcquire(t, s.url(leader), fields{"name": "closing"})
	waiting := make(chan response, 1)
	go func() {
		waiting <- post(t, s.url(ending)+"/v1/acquire", fields{"name": "closing", "ttl_ms": 60_000, "wait_ms": 60_000})
	}()
	eventually(t, 20*time.Second, "one waits", func() bool { return len(queueAt(t, s.url(leader), "closing")) == 1 })
	watch := curlCommand(t, "-N", s.url(ending)+"/v1/watch")
	watched := new(syncbuf.Buffer)
	watch.Stdout, watch.Stderr = watched, new(bytes.Buffer)
	if err := watch.Start(); err != nil {
		t.Fatal(err)
	}
	eventually(t, 20*time.Second, "the watch has begun", func() bool { return watched.String() != "" })

	s.members[ending].signal(syscall.SIGTERM)
	if err := watch.Wait(); err != nil {
		t.Errorf("curl: %v, want a clean end of the watch", err)
	}
	if got := watched.String(); !strings.Contains(got, `{"error":{"code":"UNAVAILABLE"`) {
		t.Errorf("got %s, want a final UNAVAILABLE line", got)
	}
	if a := <-waiting; a.status != 503 && a.status != 504 {
		t.Errorf("got %d %s, want 503 or 504", a.status, a.body)
	}
	if code := s.members[ending].wait(20 * time.Second); code != 0 {
		t.Errorf("got code %d, want 0", code)
	}
	for line := range strings.Lines(s.members[ending].out.String()) {
		// The member may have given up on another name earlier, while it had no majority.
		if strings.Contains(line, "cannot withdraw") && strings.Contains(line, "name=closing") {
			t.Errorf("got %s, want no failed withdrawal", line)
		}
	}
	eventually(t, 20*time.Second, "the queue is empty", func() bool {
		return len(queueAt(t, s.url(leader), "closing")) == 0
	})
	post(t, s.url(leader)+"/v1/release", holderFields(g)).ok()
	if l := leaseAt(t, s.url(leader), "closing"); l.Held {
		t.Errorf("got %v, want a free lease", l)
	}
}
