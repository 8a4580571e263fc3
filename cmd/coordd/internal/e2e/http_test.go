package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/protocol/proof"
	"github.com/coordd/coordd/internal/testing/gatewaytest"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/internal/testing/syncbuf"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

type response struct {
	t      *testing.T
	status int // 0 if there was no response
	body   string
}

func curlCommand(t *testing.T, args ...string) *exec.Cmd {
	t.Helper()
	gatewaytest.RequireTools(t, "curl")
	return exec.CommandContext(t.Context(), "curl", append([]string{"-sS", "--noproxy", "*"}, args...)...)
}

func curl(t *testing.T, args ...string) response {
	t.Helper()
	cmd := curlCommand(t, append(args, "--max-time", "60", "-w", "\n%{http_code}")...)
	out, err := cmd.Output()
	if _, isExit := errors.AsType[*exec.ExitError](err); err != nil && !isExit {
		t.Fatal(err)
	}
	code := strings.LastIndexByte(string(out), '\n') + 1
	status, err := strconv.Atoi(string(out[code:]))
	if err != nil {
		t.Fatalf("curl %q printed %q", args, out)
	}
	return response{t, status, strings.TrimSpace(string(out[:code]))}
}

// fields is a JSON request body.
type fields map[string]any

func (f fields) String() string {
	b, err := json.Marshal(f)
	if err != nil {
		panic(err) // it holds only strings and numbers
	}
	return string(b)
}

func postArgs(url string, body fields) []string {
	return []string{url, "-H", "Content-Type: application/json", "-d", body.String()}
}

func post(t *testing.T, url string, body fields) response {
	t.Helper()
	return curl(t, postArgs(url, body)...)
}

// get sends a GET request. args are name=value pairs.
func get(t *testing.T, url string, args ...string) response {
	t.Helper()
	line := []string{"-G", url}
	for _, arg := range args {
		line = append(line, "--data-urlencode", arg)
	}
	return curl(t, line...)
}

// into decodes a successful response.
func (a response) into(m proto.Message) {
	a.t.Helper()
	if err := protojson.Unmarshal([]byte(a.body), m); a.status != 200 || err != nil {
		a.t.Fatalf("got %d %s (%v), want 200 and a %s", a.status, a.body, err, m.ProtoReflect().Descriptor().Name())
	}
}

// ok checks for an empty successful response.
func (a response) ok() {
	a.t.Helper()
	a.succeeded("{}")
}

// renewed checks for a successful renewal in a cluster without an arbiter, which asks for no early ones.
func (a response) renewed() {
	a.t.Helper()
	a.succeeded(`{"renew_interval_ms":0}`)
}

func (a response) succeeded(body string) {
	a.t.Helper()
	if a.status != 200 || a.body != body {
		a.t.Fatalf("got %d %s, want 200 %s", a.status, a.body, body)
	}
}

type apiError struct {
	Code, Message string
	Details       map[string]any
}

func (a response) apiError() apiError {
	a.t.Helper()
	var body struct{ Error apiError }
	if err := json.Unmarshal([]byte(a.body), &body); err != nil || body.Error.Code == "" || body.Error.Message == "" ||
		body.Error.Details == nil {
		a.t.Fatalf("got %d %q (%v), want a standard error body", a.status, a.body, err)
	}
	return body.Error
}

// wantError checks the status, the error code and that the body contains all of the words.
func (a response) wantError(status int, code string, words ...string) apiError {
	a.t.Helper()
	f := a.apiError()
	if a.status != status || f.Code != code {
		a.t.Errorf("got %d %s, want %d %s", a.status, a.body, status, code)
	}
	for _, word := range words {
		if !strings.Contains(a.body, word) {
			a.t.Errorf("got %s, want it to contain %s", a.body, word)
		}
	}
	return f
}

func mustAcquire(t *testing.T, url string, body fields) *coorddv1.AcquireResponse {
	t.Helper()
	if body["ttl_ms"] == nil {
		body["ttl_ms"] = 60_000
	}
	g := new(coorddv1.AcquireResponse)
	post(t, url+"/v1/acquire", body).into(g)
	return g
}

// holderFields returns the fields that identify a holder.
func holderFields(g *coorddv1.AcquireResponse) fields {
	return fields{"name": g.Name, "session": g.Session, "token": g.Token}
}

// getWithRetry decodes the response to a GET request. It retries while there is no leader.
func getWithRetry(t *testing.T, into proto.Message, url string, args ...string) {
	t.Helper()
	var a response
	eventually(t, 30*time.Second, url+" responds", func() bool {
		a = get(t, url, args...)
		return a.status != 503
	})
	a.into(into)
}

func leaseAt(t *testing.T, url, name string) *coorddv1.LeaseStatus {
	t.Helper()
	r := new(coorddv1.GetResponse)
	getWithRetry(t, r, url+"/v1/lease", "name="+name)
	return r.Lease
}

func queueAt(t *testing.T, url, name string) []*coorddv1.Waiter {
	t.Helper()
	r := new(coorddv1.QueueResponse)
	getWithRetry(t, r, url+"/v1/queue", "name="+name)
	return r.Waiters
}

// startDevHTTP starts coordd dev and returns its members' URLs.
func startDevHTTP(t *testing.T) (dev *process, urls []string) {
	t.Helper()
	first := freePorts(t, devSize)
	for i := range devSize {
		urls = append(urls, httpURL(ports.Loopback(first+i*portStep)))
	}
	dev = launch(t, "dev", "--listen", ports.Loopback(first))
	dev.waitOutput("curl ", 30*time.Second)
	return dev, urls
}

// urlsLeaderFirst waits for a leader and returns the members' URLs.
func urlsLeaderFirst(s *cluster) []string {
	s.t.Helper()
	leader, _ := s.waitLeader("a member leads")

	urls := []string{s.url(leader)}
	for _, i := range s.except(leader) {
		urls = append(urls, s.url(i))
	}
	return urls
}

func TestHTTPManual(t *testing.T) {
	integration(t, light)
	dev, urls := startDevHTTP(t)
	gatewaytest.CheckDocs(t, "../../../../docs/guides/http.md", urls[0])
	t.Run("dev banner", func(t *testing.T) { testBannerCurl(t, dev) })
}

func TestHTTPWorksOnEveryMember(t *testing.T) {
	tier.Require(t, tier.Integration) // not parallel: its load would starve the proxies in this process
	s := startCluster(t, stableMembers())
	urls := urlsLeaderFirst(s)
	t.Run("errors", func(t *testing.T) { testHTTPErrors(t, urls) })
	t.Run("any member", func(t *testing.T) { testHTTPAnyMember(t, urls) })
	t.Run("missed", func(t *testing.T) { testHTTPMissed(t, s.addrs) })
	t.Run("metrics", func(t *testing.T) { testHTTPMetrics(t, s) })
}

func testBannerCurl(t *testing.T, dev *process) {
	line := regexp.MustCompile(`(?m)^  (curl .*)$`).FindStringSubmatch(dev.out.String())
	if line == nil {
		t.Fatalf("got %s, want a line with curl", dev.out.String())
	}
	out, err := exec.CommandContext(t.Context(), "sh", "-c", line[1]).Output()
	if err != nil || !strings.HasPrefix(string(out), `{"lease":{"name":"nightly","held":false,`) {
		t.Errorf("%s: got %s (%v), want a free lease", line[1], out, err)
	}
}

// Every member of a healthy cluster returns the same errors.
func testHTTPErrors(t *testing.T, urls []string) {
	for i, url := range urls {
		name := fmt.Sprint("errors/", i)
		acquire := url + "/v1/acquire"
		session, attempt := leases.NewID().String(), leases.NewID().String()
		req := fields{
			"name": name, "session": session, "attempt": attempt, "ttl_ms": 60_000,
			"owner": fields{"label": "errors", "host": "host7", "pid": 7},
		}
		g := mustAcquire(t, url, req)

		for _, wait := range []int{0, 50} {
			f := post(t, acquire, fields{"name": name, "ttl_ms": 5000, "wait_ms": wait}).wantError(409,
				"HELD", `is held by errors on host7 (pid 7)`, "expires within ")
			if ms, ok := f.Details["max_remaining_ms"].(float64); !ok || ms <= 0 || ms > 60_600 ||
				f.Details["name"] != name || f.Details["waiters"] != 0.0 || f.Details["since_unix_ms"] == "0" {
				t.Errorf("got %v, want the holder and the remaining time", f.Details)
			}
		}
		other := holderFields(g)
		other["token"] = g.Token - 1
		for _, call := range []string{"/v1/renew", "/v1/release"} {
			post(t, url+call, other).wantError(404, "NOT_HELD", fmt.Sprintf("is not held under token %d", g.Token-1),
				`"next_token":`)
		}
		foreign := holderFields(g)
		foreign["session"] = leases.NewID().String()
		post(t, url+"/v1/renew", foreign).wantError(404, "NOT_HELD", fmt.Sprintf(`"token":"%d"`, g.Token))

		req["ttl_ms"] = 30_000 // a different request with the same attempt
		post(t, acquire, req).wantError(400, "INVALID", "ttl", "the attempt")

		post(t, url+"/v1/release", holderFields(g)).ok()
		post(t, url+"/v1/release", holderFields(g)).wantError(404,
			"NOT_HELD", "it was released", `"reason":"END_REASON_RELEASED"`)
		post(t, url+"/v1/renew", holderFields(g)).wantError(404, "NOT_HELD", "it was released")
		transfer := holderFields(g)
		transfer["to"] = attempt
		post(t, url+"/v1/transfer", transfer).wantError(404, "NOT_HELD", "it was released")

		post(t, url+"/v1/withdraw", fields{"name": name, "session": session, "attempt": attempt}).ok()
		req["ttl_ms"] = 60_000
		post(t, acquire, req).wantError(404, "NOT_HELD", "it was withdrawn", `"reason":"END_REASON_WITHDRAWN"`)

		expiring := mustAcquire(t, url, fields{"name": name, "ttl_ms": 1000})
		eventually(t, 20*time.Second, "it has expired", func() bool { return !leaseAt(t, url, name).Held })
		post(t, url+"/v1/renew", holderFields(expiring)).wantError(404,
			"NOT_HELD", "it has expired", `"reason":"END_REASON_EXPIRED"`)

		get(t, url+"/v1/watch", "epoch=7", "revision=1").wantError(410,
			"MISSED", `"from":{"epoch":7,"revision":"1"}`, `"newest":`, "list the leases again")
	}
}

// Followers forward every request.
func testHTTPAnyMember(t *testing.T, urls []string) {
	const name = "any: member/é 1"
	leader, one, other := urls[0], urls[1], urls[2]
	g := mustAcquire(t, one, fields{"name": name, "owner": fields{"label": "any"}, "attributes": "djE="})
	for _, url := range urls {
		l := leaseAt(t, url, name)
		status, list := new(coorddv1.StatusResponse), new(coorddv1.ListResponse)
		get(t, url+"/v1/status", "name="+name).into(status)
		get(t, url+"/v1/leases", "prefix=any", "limit=5").into(list)
		for what, l := range map[string]*coorddv1.LeaseStatus{
			"lease": l, "status": status.Lease, "leases": list.Leases[0],
		} {
			if !l.Held || l.Token != g.Token || l.Owner.GetLabel() != "any" || string(l.Attributes) != "v1" {
				t.Errorf("%s at %s: got %v, want token %d", what, url, l, g.Token)
			}
		}
		post(t, url+"/v1/renew", holderFields(g)).renewed()
	}
	attempt := leases.NewID()
	waiter := proof.WaiterID(attempt, attempt).String()
	waiting := make(chan response, 1)
	go func() {
		waiting <- post(t, other+"/v1/acquire",
			fields{"name": name, "session": attempt, "attempt": attempt, "ttl_ms": 60_000, "wait_ms": waitForever})
	}()
	for _, url := range urls {
		eventually(t, 20*time.Second, "it waits", func() bool {
			queue := queueAt(t, url, name)
			return len(queue) == 1 && queue[0].Id == waiter && queue[0].Position == 1
		})
	}
	transfer, r := holderFields(g), new(coorddv1.TransferResponse)
	transfer["to"] = waiter
	if post(t, one+"/v1/transfer", transfer).into(r); !r.Transferred {
		t.Error("the lease was released, want a transfer")
	}
	successor := new(coorddv1.AcquireResponse)
	if (<-waiting).into(successor); !successor.Waited || successor.Token <= g.Token {
		t.Errorf("got %v, want a later token than %d", successor, g.Token)
	}
	post(t, leader+"/v1/release", holderFields(successor)).ok()
}

// churn acquires and releases many leases, which makes two changes each.
func churn(t *testing.T, addrs []string, leasesInAll int, name func(int) string) {
	t.Helper()
	conn, err := transport.Dial(transport.DialConfig{Addrs: addrs})
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	s, err := conn.Open(t.Context(), leases.NewID(), "", func(leases.Event) {})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	const atOnce = 256
	var all sync.WaitGroup
	for worker := range atOnce {
		all.Go(func() {
			for i := worker; i < leasesInAll; i += atOnce {
				g, err := s.Acquire(t.Context(),
					leases.AcquireRequest{Name: name(i), Attempt: leases.NewID(), TTL: time.Minute})
				if err == nil {
					err = s.Release(t.Context(), leases.Ref{Name: name(i), Token: g.Token})
				}
				if err != nil {
					t.Errorf("lease %d: %v", i, err)
					return
				}
			}
		})
	}
	all.Wait()
}

// Every member reports MISSED to a watch that starts too far back or reads too slowly.
func testHTTPMissed(t *testing.T, addrs []string) {
	const remembered = 10_000
	from := new(coorddv1.ListResponse)
	url := httpURL(addrs[0])
	get(t, url+"/v1/leases").into(from)
	position := []string{fmt.Sprint("epoch=", from.Epoch), fmt.Sprint("revision=", from.Revision)}
	churn(t, addrs, remembered/2+1, func(i int) string { return fmt.Sprint("missed/", i) })
	for _, addr := range addrs {
		eventually(t, 20*time.Second, addr+" has caught up", func() bool {
			r := new(coorddv1.StatusResponse)
			curl(t, httpURL(addr)+"/v1/status").into(r)
			return r.Cluster.Revision >= from.Revision+remembered+2
		})
		f := get(t, httpURL(addr)+"/v1/watch", position...).wantError(410, "MISSED", "are not available")
		if got := fmt.Sprint(f.Details["from"]); got != fmt.Sprintf("map[epoch:%d revision:%d]",
			from.Epoch, from.Revision) {
			t.Errorf("got details %v, want the requested position", f.Details)
		}
	}
	testHTTPSlowWatcher(t, addrs)
	get(t, url+"/v1/leases").into(from) // the documented way to recover
	out, err := curlCommand(t, "-N", "--max-time", "1", "-G", url+"/v1/watch", "-d", fmt.Sprint("epoch=", from.Epoch),
		"-d", fmt.Sprint("revision=", from.Revision)).Output()
	if err == nil || !strings.HasPrefix(string(out),
		fmt.Sprintf(`{"result":{"epoch":%d,"revision":"%d","changes":[]}}`, from.Epoch, from.Revision)) {
		t.Errorf("got %s (%v), want an open watch from that position", out, err)
	}
}

// A stalled watcher does not block writes, and gets MISSED when it resumes.
func testHTTPSlowWatcher(t *testing.T, addrs []string) {
	watch, stream := curlCommand(t, "-N", httpURL(addrs[1])+"/v1/watch"), new(syncbuf.Buffer)
	watch.Stdout = stream
	if err := watch.Start(); err != nil {
		t.Fatal(err)
	}
	eventually(t, 20*time.Second, "the watch has begun", func() bool { return stream.String() != "" })
	if err := watch.Process.Signal(syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	churn(t, addrs, 12_000, func(i int) string { return strings.Repeat("n", 500) + fmt.Sprint(i) })
	if err := watch.Process.Signal(syscall.SIGCONT); err != nil {
		t.Fatal(err)
	}
	if err := watch.Wait(); err != nil {
		t.Errorf("curl: %v, want a clean end of the watch", err)
	}
	all := strings.TrimSpace(stream.String())
	last := all[strings.LastIndexByte(all, '\n')+1:]
	if !strings.HasPrefix(last, `{"error":{"code":"MISSED","message":"changes since `) ||
		!strings.HasPrefix(all, `{"result":`) {
		t.Errorf("got %d bytes ending in %.300s, want results followed by MISSED", len(all), last)
	}
}

// sums holds each metric summed over all members.
type sums map[string]float64

// labels matches the allowed labels. None has a cardinality that grows with the leases.
var labels = regexp.MustCompile(`^[a-z_]+(\{(call|outcome|reason|le|version|quantile)="[^"{},]*"\})?$`)

// metrics reads the metrics of all members.
func metrics(t *testing.T, addrs []string) sums {
	t.Helper()
	s := sums{}
	for _, addr := range addrs {
		a := curl(t, httpURL(addr)+"/metrics")
		if a.status != 200 {
			t.Fatalf("/metrics: got %d %s", a.status, a.body)
		}
		s.add(t, a.body)
	}
	return s
}

// add adds the metrics of one member.
func (s sums) add(t *testing.T, page string) {
	t.Helper()
	for line := range strings.Lines(page) {
		if line = strings.TrimSpace(line); strings.HasPrefix(line, "#") {
			continue
		}
		name, text, _ := strings.Cut(line, " ")
		value, err := strconv.ParseFloat(text, 64)
		if err != nil || !labels.MatchString(name) {
			t.Errorf("/metrics has %q (%v), want a name, at most one allowed label and a number", line, err)
		}
		s[name] += value
	}
}

// since returns the non-zero differences from before.
func (s sums) since(before sums, prefixes ...string) map[string]float64 {
	grown := map[string]float64{}
	for name, value := range s {
		if slices.ContainsFunc(prefixes, func(p string) bool { return strings.HasPrefix(name, p) }) &&
			value != before[name] {
			grown[name] = value - before[name]
		}
	}
	return grown
}

// total is the sum over the labels of a counter.
func (s sums) total(name string) (sum float64) {
	for counter, value := range s {
		if strings.HasPrefix(counter, name+"{") {
			sum += value
		}
	}
	return sum
}

func testHTTPMetrics(t *testing.T, s *cluster) {
	addrs := s.addrs
	loaded := make(chan struct{})
	go func() {
		defer close(loaded)
		churn(t, addrs, 5000, func(i int) string { return fmt.Sprint("load/", i) })
	}()
	last := sums{}
	for looking := true; looking; {
		select {
		case <-loaded:
			looking = false
		default:
		}
		now := metrics(t, addrs)
		if now["coordd_grants_total"] < last["coordd_grants_total"] || now["coordd_leases"] < 0 ||
			now["coordd_waiters"] != 0 {
			t.Errorf("got %v grants after %v, %v leases and %v waiters",
				now["coordd_grants_total"], last["coordd_grants_total"], now["coordd_leases"], now["coordd_waiters"])
		}
		last = now
	}

	urls := urlsLeaderFirst(s)
	settled := func() (s sums) { // wait until all members have caught up
		eventually(t, 20*time.Second, "no member has a lease", func() bool {
			s = metrics(t, addrs)
			return s["coordd_leases"] == 0 && s["coordd_waiters"] == 0
		})
		return s
	}
	before := settled()
	done := countedWork(t, urls)
	after := settled()
	if before["coordd_term"] != after["coordd_term"] {
		t.Skip("the leader changed, so the counts may be inexact")
	}
	got := after.since(before, "coordd_grants_total", "coordd_leases_ended_total", "coordd_acquire_failures_total",
		"coordd_renewals_total", "coordd_watchers", "coordd_breaks_total")
	if !maps.Equal(got, done) {
		t.Errorf("got %v\nwant %v", got, done)
	}
	if grants, ended := after["coordd_grants_total"], after.total("coordd_leases_ended_total"); grants != ended ||
		grants < 5000 {
		t.Errorf("got %v grants and %v ends, want the same, since all are released", grants, ended)
	}
	if after["coordd_serving"] != 1 || after["coordd_voters"] != devSize*devSize ||
		after["coordd_quorum_checks_total{outcome=\"confirmed\"}"] == 0 ||
		after["coordd_commit_duration_seconds_count"] == 0 || after["go_goroutines"] == 0 {
		t.Errorf("got %v, want one serving node, three voters and non-zero measurements", after)
	}
}

// countedWork sends one of each kind of request and returns the expected counter increases.
func countedWork(t *testing.T, urls []string) map[string]float64 {
	url := func(i int) string { return urls[i%len(urls)] }
	for i := range 9 { // released
		g := mustAcquire(t, url(i), fields{"name": fmt.Sprint("counted/", i)})
		post(t, url(i+1)+"/v1/renew", holderFields(g)).renewed()
		post(t, url(i+2)+"/v1/release", holderFields(g)).ok()
		post(t, url(i)+"/v1/renew", holderFields(g)).wantError(404, "NOT_HELD")
	}
	g := mustAcquire(t, url(0), fields{"name": "counted"})
	for i := range 6 { // rejected
		post(t, url(i)+"/v1/acquire", fields{"name": "counted", "ttl_ms": 5000, "wait_ms": i % 2}).wantError(409,
			"HELD")
	}
	// never reaches the leader
	post(t, url(1)+"/v1/acquire", fields{"name": "counted", "ttl_ms": 1}).wantError(400, "INVALID")
	undone := fields{"name": "counted", "session": g.Session, "attempt": g.Attempt}
	post(t, url(1)+"/v1/withdraw", undone).ok()
	post(t, url(1)+"/v1/acquire", fields{
		"name": "counted", "session": g.Session, "attempt": g.Attempt, "ttl_ms": 60_000,
	}).wantError(404, "NOT_HELD")
	mustAcquire(t, url(2), fields{"name": "counted", "ttl_ms": 1000}) // expires
	get(t, url(1)+"/v1/watch", "epoch=9", "revision=1").wantError(410, "MISSED")
	return map[string]float64{
		"coordd_grants_total":                               9 + 1 + 1,
		`coordd_leases_ended_total{reason="released"}`:      9,
		`coordd_leases_ended_total{reason="withdrawn"}`:     1,
		`coordd_leases_ended_total{reason="expired"}`:       1,
		`coordd_renewals_total{outcome="renewed"}`:          9,
		`coordd_renewals_total{outcome="rejected"}`:         9,
		`coordd_acquire_failures_total{reason="held"}`:      6,
		`coordd_acquire_failures_total{reason="withdrawn"}`: 1,
		"coordd_watchers_dropped_total":                     1,
	}
}

func TestServeHTTPFlag(t *testing.T) {
	integration(t, light)
	port := freePorts(t, 1)
	line := func(http string, more ...string) []string {
		return append([]string{
			"serve", "--name", "n1", "--data-dir", t.TempDir(), "--listen", ports.Loopback(port), "--bootstrap",
			"--http", http,
		}, more...)
	}
	got := command(t, line("0.0.0.0:80")...)
	if got.code != cli.ExitUsage || !strings.Contains(got.stderr, `--http "0.0.0.0:80": want a loopback address`) ||
		!strings.Contains(got.stderr, "--insecure") {
		t.Errorf("got %+v, want an error that names --insecure", got)
	}
	for _, bad := range []string{"", "nonsense", "80", "127.0.0.1", "127.0.0.1:x", "127.0.0.1:70000"} {
		if got := command(t, line(bad)...); got.code != cli.ExitUsage ||
			!strings.Contains(got.stderr, fmt.Sprintf("invalid --http %q", bad)) {
			t.Errorf("--http %q: got %+v, want an error that names it", bad, got)
		}
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	got = command(t, line(l.Addr().String())...)
	if want := l.Addr().String() +
		" is in use; stop the other process or change --listen, --http or --metrics"; got.code != cli.ExitInternal ||
		!strings.Contains(got.stderr, want) {
		t.Errorf("got %+v, want %q", got, want)
	}

	off := launch(t, line("off")...)
	off.waitOutput(" http=off ", 20*time.Second)
	off.waitOutput("serving", 20*time.Second)
	if a := curl(t, httpURL(ports.Loopback(port))+"/healthz"); a.status != 0 {
		t.Errorf("--http off: got %d %s, want nothing there", a.status, a.body)
	}
	off.signal(15)
	off.wait(20 * time.Second)

	if got := command(t, line("0.0.0.0:80", "--insecure", "--check")...); got.code != 0 {
		t.Errorf("with --insecure: got %+v, want success", got)
	}
}

func TestMetricsListenerServesNothingElse(t *testing.T) {
	integration(t, light)
	port := freePorts(t, 3)
	args := []string{
		"serve", "--name", "n1", "--data-dir", t.TempDir(), "--listen", ports.Loopback(port), "--bootstrap",
	}
	if got := command(t, append(args, "--metrics", "0.0.0.0:7423", "--check")...); got.code != 0 {
		t.Errorf("beyond loopback without --insecure: got %+v, want success", got)
	}
	launch(t, append(args, "--metrics", ports.Loopback(port+2))...)
	url := "http://" + ports.Loopback(port+2)
	for _, path := range []string{
		"/healthz", "/healthz/renew", "/healthz/grant", "/healthz/ready", "/readyz", "/metrics",
	} {
		eventually(t, 20*time.Second, path, func() bool { return curl(t, url+path).status == 200 })
	}
	var api struct{ Paths map[string]any }
	if err := json.Unmarshal([]byte(curl(t, httpURL(ports.Loopback(port))+"/v1/openapi.json").body),
		&api); err != nil || len(api.Paths) == 0 {
		t.Fatalf("the HTTP port lists no paths: %v", err)
	}
	for _, path := range append(slices.Collect(maps.Keys(api.Paths)), "/", "/v1/openapi.json", "/debug/pprof/") {
		if a := curl(t, url+path); a.status != 404 {
			t.Errorf("%s: got %d %s, want 404", path, a.status, a.body)
		}
	}
}
