package e2e

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/emulator/cosmoslocal"
	"github.com/coordd/coordd/internal/testing/emulator/dynamolocal"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

const (
	billingScript  = "../../../../examples/python-billing/billing.py"
	cosmosScript   = "../../../../examples/python-billing/billing_cosmos.py"
	postgresScript = "../../../../examples/python-billing/billing_postgres.py"
	billingPrice   = 10

	victimTTL   = 4 * time.Second  // the test waits for these leases to expire
	survivorTTL = 15 * time.Second // outlasts a takeover on a loaded machine
)

var billingCustomers = []string{"ann", "bob", "cid"}

// billingJob starts the workers of the billing tutorial.
type billingJob struct {
	t       *testing.T
	source  string // Python
	store   string // URL of DynamoDB or Cosmos DB
	workers []*billingWorker
}

// billingWorker is a worker process with its own proxy to the store.
type billingWorker struct {
	*process
	date     string
	requests atomic.Int64
	blocked  chan struct{} // closed when the proxy blocks the worker
	unblock  func()
}

// blockPoint is where the proxy blocks a worker's second charge.
type blockPoint int

const (
	neverBlock blockPoint = iota
	beforeWrite
	afterWrite // the store has applied it, but the worker does not know
)

func readText(t *testing.T, file string) string {
	t.Helper()
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// mutate replaces text that occurs exactly once.
func mutate(t *testing.T, source, from, to string) string {
	t.Helper()
	if n := strings.Count(source, from); n != 1 {
		t.Fatalf("got %d occurrences of %q in the worker, want 1", n, from)
	}
	return strings.Replace(source, from, to, 1)
}

// start starts a worker for a date, or for the date of its schedule if that is empty.
func (j *billingJob) start(addrs []string, date string, ttl time.Duration, at blockPoint) *billingWorker {
	j.t.Helper()
	target, err := url.Parse(j.store)
	if err != nil {
		j.t.Fatal(err)
	}
	gate := make(chan struct{})
	w := &billingWorker{date: date, blocked: make(chan struct{}), unblock: sync.OnceFunc(func() { close(gate) })}
	var charges atomic.Int64
	proxy := httptest.NewServer(http.HandlerFunc(func(out http.ResponseWriter, r *http.Request) {
		readsAccount := r.Method == http.MethodGet && r.URL.Path == "/" // as every new Cosmos DB client does
		if !readsAccount {
			w.requests.Add(1)
		}

		operation := r.Header.Get("X-Amz-Target") // empty for Cosmos DB
		isCharge := operation == "" && r.Method != http.MethodGet || strings.HasSuffix(operation, ".TransactWriteItems")
		second := isCharge && charges.Add(1) == 2
		block := func(here blockPoint) {
			if second && at == here {
				close(w.blocked)
				<-gate
			}
		}
		block(beforeWrite)
		forward := httputil.NewSingleHostReverseProxy(target)
		forward.ModifyResponse = func(*http.Response) error { block(afterWrite); return nil }
		forward.ServeHTTP(out, r)
	}))
	j.t.Cleanup(proxy.Close)
	j.t.Cleanup(w.unblock)

	j.run(w, addrs, ttl, "AWS_ENDPOINT_URL="+proxy.URL, "AWS_DEFAULT_REGION=local",
		"COSMOS_ENDPOINT="+proxy.URL, "COSMOS_KEY="+cosmoslocal.Key)
	return w
}

// run starts the process of a worker. env tells it where the store is.
func (j *billingJob) run(w *billingWorker, addrs []string, ttl time.Duration, env ...string) {
	j.t.Helper()
	cmd := exec.Command("../../../../scripts/python", append([]string{"-"}, billingCustomers...)...)
	source := j.source
	if w.date != "" {
		source = mutate(j.t, source, `schedule="0 2 * * *"`, fmt.Sprintf("key=%q", w.date))
	}
	cmd.Stdin = strings.NewReader(source)
	cmd.Env = append(environ(j.t), "COORDD_ADDR="+strings.Join(addrs, ","), "COORDD_TTL="+ttl.String(),
		"COORDD_TIMEOUT="+changeTimeout.String(), "no_proxy=*")
	cmd.Env = append(cmd.Env, env...)
	w.process = startProcess(j.t, cmd)
	j.workers = append(j.workers, w)
}

// startBlocked starts a worker and waits until it is blocked in its second charge.
func (j *billingJob) startBlocked(addrs []string, date string, ttl time.Duration, at blockPoint) *billingWorker {
	j.t.Helper()
	w := j.start(addrs, date, ttl, at)
	w.waitBlocked()
	return w
}

func (w *billingWorker) waitBlocked() {
	w.t.Helper()
	select {
	case <-w.blocked:
	case <-w.ended:
		w.t.Fatalf("the worker for %s exited before its second charge: %s", w.date, w.out.String())
	case <-time.After(2 * changeTimeout):
		w.t.Fatalf("the worker for %s did not reach its second charge", w.date)
	}
}

func (j *billingJob) startNormal(addrs []string, date string) *billingWorker {
	j.t.Helper()
	return j.start(addrs, date, survivorTTL, neverBlock)
}

// succeeds waits for exit code 0, and checks that the output contains text.
func (w *billingWorker) succeeds(text string) {
	w.t.Helper()
	if code := w.wait(2 * changeTimeout); code != 0 || !strings.Contains(w.out.String(), text) {
		w.t.Fatalf("the worker for %s exited with %d and %q, want 0 and %q", w.date, code, w.out.String(), text)
	}
}

// skips waits for a worker that must find its date completed.
func (w *billingWorker) skips() {
	w.t.Helper()
	w.succeeds(w.date + " was already billed")
	if n := w.requests.Load(); n != 0 {
		w.t.Errorf("got %d requests to the store for the completed date %s, want none", n, w.date)
	}
}

// resumeStale pauses a worker for date in its second charge, lets a successor bill the next date,
// and resumes the worker. It returns an error unless the store rejected that charge. Nobody else has
// made the charge, so idempotence cannot hide a missing fence.
func (j *billingJob) resumeStale(
	stale, successor []string, date, next string, charged func(date, customer string) bool,
) error {
	j.t.Helper()
	w := j.startBlocked(stale, date, victimTTL, beforeWrite)
	w.signal(syscall.SIGSTOP)
	j.startNormal(successor, next).succeeds("billed " + next)
	w.unblock()
	w.signal(syscall.SIGCONT)
	if code := w.wait(changeTimeout); code != 1 || !strings.Contains(w.out.String(), "LeaseLost") {
		j.t.Fatalf("the stale worker exited with %d and %q, want 1 and LeaseLost", code, w.out.String())
	}
	if charged(date, billingCustomers[1]) {
		return fmt.Errorf("the store accepted a stale charge for %s", date)
	}
	return nil
}

// call sends JSON to a store, and decodes the response into out unless that is nil.
func (j *billingJob) call(method, path, body string, out any, headers ...string) {
	j.t.Helper()
	req, err := http.NewRequestWithContext(context.Background(), method, j.store+path, strings.NewReader(body))
	if err != nil {
		j.t.Fatal(err)
	}
	for h := range slices.Chunk(headers, 2) {
		req.Header.Set(h[0], h[1])
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		j.t.Fatal(err)
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	if err != nil || resp.StatusCode >= 300 || out != nil && json.Unmarshal(text, out) != nil {
		j.t.Fatalf("%s %s: got %s, %q, %v", method, path, resp.Status, text, err)
	}
}

func (j *billingJob) dynamoDB(operation, body string, out any) {
	j.t.Helper()
	j.call(http.MethodPost, "/", body, out, "X-Amz-Target", "DynamoDB_20120810."+operation,
		"Content-Type", "application/x-amz-json-1.0",
		"Authorization",
		"AWS4-HMAC-SHA256 Credential=local/20260101/local/dynamodb/aws4_request, SignedHeaders=host, Signature=0")
}

// number returns a numeric attribute of an item in the billing table, or 0.
func (j *billingJob) number(id, attribute string) int {
	j.t.Helper()
	var got struct{ Item map[string]struct{ N string } }
	j.dynamoDB("GetItem",
		fmt.Sprintf(`{"TableName": "billing", "Key": {"id": {"S": %q}}, "ConsistentRead": true}`, id), &got)
	n, err := strconv.Atoi(cmp.Or(got.Item[attribute].N, "0"))
	if err != nil {
		j.t.Fatal(err)
	}
	return n
}

// attempts returns the attempt numbers with which workers have started to bill a date.
func (j *billingJob) attempts(date string) (all []string) {
	line := regexp.MustCompile(`billing ` + date + `, attempt (\d+)`)
	for _, w := range j.workers {
		if m := line.FindStringSubmatch(w.out.String()); m != nil {
			all = append(all, m[1])
		}
	}
	return all
}

func testPythonWorkerBillsEachDateOnce(t *testing.T) {
	at, _ := emptyTable(t, quickSettings...)
	q := newCluster(t, twoSites(t, at))
	q.start(0, 1, 2, 3)
	source := readText(t, billingScript)
	j := &billingJob{t: t, source: source, store: dynamolocal.Endpoint(t)}
	j.dynamoDB("CreateTable", `{"TableName": "billing", "BillingMode": "PAY_PER_REQUEST",
		"KeySchema": [{"AttributeName": "id", "KeyType": "HASH"}], "AttributeDefinitions": [{"AttributeName": "id", "AttributeType": "S"}]}`, nil)
	t.Cleanup(func() { j.dynamoDB("DeleteTable", `{"TableName": "billing"}`, nil) })
	charged := func(date, customer string) bool { return j.number("invoice:"+date+":"+customer, "amount") != 0 }
	east, west := q.listen, slices.Concat(q.listen[2:], q.listen[:2]) // each prefers its own site
	q.waitHealthy("bootstrap")

	t.Log("both sites start at once")
	a, b := j.startNormal(east, "2026-12-01"), j.startNormal(west, "2026-12-01")
	a.succeeds("billed")
	b.succeeds("billed")

	t.Log("a worker is killed after a charge that it never sees acknowledged")
	a = j.startBlocked(west, "2026-12-02", victimTTL, afterWrite)
	a.signal(syscall.SIGKILL)
	j.startNormal(east, "2026-12-02").succeeds("attempt 2")

	t.Log("a paused worker resumes after its successor has written")
	if err := j.resumeStale(east, west, "2026-12-03", "2026-12-04", charged); err != nil {
		t.Error(err)
	}
	j.startNormal(west, "2026-12-03").succeeds("attempt 2")

	t.Log("the same without fencing")
	j.source = mutate(t, source, "fence.transact(", "fence._writer.check()\n        "+
		"db.meta.client.transact_write_items(TransactItems=")
	if j.resumeStale(west, east, "2026-12-05", "2026-12-06", charged) == nil {
		t.Error("the stale charge was rejected without fencing, so the check proves nothing")
	}
	j.source = source
	j.startNormal(east, "2026-12-05").succeeds("attempt 2")

	t.Log("a site is lost with its worker, while the other site's worker waits")
	a = j.startBlocked(east, "2026-12-07", victimTTL, afterWrite)
	b = j.startNormal(east, "2026-12-07") // it must fail over
	eventually(t, changeTimeout, "the second worker waits", func() bool {
		return len(queueAt(t, q.url(2), "billing")) == 1
	})
	a.signal(syscall.SIGKILL)
	q.kill(0, 1)
	b.succeeds("attempt 2")
	j.startNormal(west, "2026-12-01").skips()
	q.start(0, 1)
	q.failBack(2)
	q.waitHealthy("the site is back")

	t.Log("every member restarts without its state, and the holder reclaims its lease")
	a = j.startBlocked(west, "2026-12-08", survivorTTL, beforeWrite)
	token := leaseAt(t, q.url(0), "billing").GetToken()
	q.kill(0, 1, 2, 3)
	q.start(0, 1, 2, 3)
	b = j.startNormal(east, "2026-12-08")
	q.waitFor("the members serve in a new epoch", q.nodes[:1], func(c *coorddv1.ClusterStatus) bool {
		return uint64(c.GetEpoch()) > token>>32
	})
	eventually(t, changeTimeout, "the lease is reclaimed", func() bool {
		return leaseAt(t, q.url(0), "billing").GetToken() == token
	})
	a.unblock()
	a.succeeds("billed 2026-12-08")
	b.skips()

	t.Log("no date runs again")
	wantAttempts := []int{1, 2, 2, 1, 2, 1, 2, 1}
	for i, want := range wantAttempts {
		date := fmt.Sprintf("2026-12-%02d", i+1)
		j.startNormal([][]string{east, west}[i%2], date).skips()
		if got := j.attempts(date); !slices.Equal(got, []string{"1", "2"}[:want]) {
			t.Errorf("%s: got the attempts %v, want %d", date, got, want)
		}
		for _, customer := range billingCustomers {
			if !charged(date, customer) {
				t.Errorf("%s has no invoice for %s", customer, date)
			}
		}
	}
	for _, customer := range billingCustomers {
		if got, want := j.number("account:"+customer, "balance"), billingPrice*len(wantAttempts); got != want {
			t.Errorf("%s: got a balance of %d, want %d", customer, got, want)
		}
	}

	t.Log("a date gets a second key")
	before := j.number("account:ann", "balance")
	j.startNormal(east, "2026-12-01T03:00:00Z").succeeds("attempt 1")
	if got := j.number("account:ann", "balance"); got != before {
		t.Errorf("got a balance of %d, want %d: the date was charged again", got, before)
	}

	t.Log("a new job runs the latest time of its schedule")
	j.source = mutate(t, source, `run("billing"`, `run("new"`)
	j.startNormal(east, "").succeeds("T02:00:00Z, attempt 1")
	q.checkAlive()
}

func TestPythonWorkerBillsInCosmosDB(t *testing.T) {
	integration(t, light)
	_, urls := startDevHTTP(t)
	source := readText(t, cosmosScript)
	j := &billingJob{t: t, source: source, store: cosmoslocal.Endpoint(t)}
	j.call(http.MethodPost, "/dbs", `{"id": "billing"}`, nil)
	t.Cleanup(func() { j.call(http.MethodDelete, "/dbs/billing", "", nil) })
	j.call(http.MethodPost,
		"/dbs/billing/colls", `{"id": "accounts", "partitionKey": {"paths": ["/id"], "kind": "Hash"}}`, nil)
	type account struct {
		Balance int
		Billed  []string
	}
	read := func(id string) (a account) {
		j.call(http.MethodGet, "/dbs/billing/colls/accounts/docs/"+id, "", &a,
			"x-ms-documentdb-partitionkey", `["`+id+`"]`)
		return a
	}
	charged := func(date, customer string) bool { return slices.Contains(read(customer).Billed, date) }

	// The first stale write creates a document, and the second replaces one.
	for _, dates := range [][2]string{{"2026-12-01", "2026-12-02"}, {"2026-12-03", "2026-12-04"}} {
		if err := j.resumeStale(urls, urls, dates[0], dates[1], charged); err != nil {
			t.Error(err)
		}
		j.startNormal(urls, dates[0]).succeeds("attempt 2")
	}
	j.startNormal(urls, "2026-12-01").skips()
	j.startNormal(urls, "2026-12-01T03:00:00Z").succeeds("attempt 1") // as after a change of the schedule
	for _, customer := range billingCustomers {
		if got := read(customer); got.Balance != 4*billingPrice || len(got.Billed) != 4 {
			t.Errorf("%s: got %+v, want four dates, charged once each", customer, got)
		}
	}

	j.source = mutate(t, source, "def charge(",
		"container.replace_item = lambda id, body, **_: container.upsert_item(body)\n\ndef charge(")
	if j.resumeStale(urls, urls, "2026-12-05", "2026-12-06", charged) == nil {
		t.Error("the stale charge was rejected without If-Match, so the check proves nothing")
	}
}

func TestBillingGuideShowsTheTestedCode(t *testing.T) {
	guide := readText(t, "../../../../docs/guides/billing.md")
	sources := readText(t, billingScript) + readText(t, cosmosScript) + readText(t, postgresScript)
	blocks := regexp.MustCompile("(?s)```python\n(.*?)```").FindAllStringSubmatch(guide, -1)
	if len(blocks) == 0 {
		t.Error("the guide has no Python code")
	}
	for _, block := range blocks {
		if !strings.Contains(sources, block[1]) {
			t.Errorf("this code is not in examples/python-billing:\n%s", block[1])
		}
	}
}
