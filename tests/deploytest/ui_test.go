package deploytest

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/health"
	"github.com/coordd/coordd/internal/testing/emulator/fakedynamo"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

type uiMember struct {
	name, addr, http, metrics, socket string
	cmd                               *exec.Cmd
}

// pageTest is a cluster at two sites, and a browser that shows a follower's status page.
type pageTest struct {
	*browser
	members []uiMember
	member  uiMember // serves the page
	client  *client.Client
	arbiter testTable
}

// The steps share one cluster and one browser, which are slow to start. The test is not parallel,
// because the load of the others could cause an unplanned failover.
func TestStatusPage(t *testing.T) {
	require(t, "chromium")
	p := startPageTest(t)
	for _, step := range []struct {
		name string
		run  func()
	}{
		{"routes", p.routes},
		{"lease lifecycle", p.leaseLifecycle},
		{"failover", p.failover},
		{"jobs", p.jobs},
		{"waiters and layout", p.waitersAndLayout},
		{"job details", p.jobDetails},
		{"one job", p.oneJob},
		{"jobs under a policy", p.jobsUnderPolicy},
		{"no arbiter", p.noArbiter},
		{"many leases", p.manyLeases},
		{"authorization", p.authorization},
		{"failures", p.failures},
	} {
		began := time.Now()
		step.run()
		t.Logf("%s: %.1fs", step.name, time.Since(began).Seconds())
	}
}

func startPageTest(t *testing.T) *pageTest {
	p, dir := &pageTest{arbiter: startTable(t, fakedynamo.New("coordd"))}, t.TempDir()
	var addrs []string
	for _, name := range []string{"aws-1", "aws-2", "azure-1", "azure-2"} {
		port := ports.Range(t, 3)
		m := uiMember{
			name: name, addr: ports.Loopback(port), http: ports.Loopback(port + 1), metrics: ports.Loopback(port + 2),
			socket: filepath.Join(dir, name),
		}
		m.cmd = start(t, []string{"AWS_ACCESS_KEY_ID=test", "AWS_SECRET_ACCESS_KEY=test"}, coordd, "serve",
			"--name", name, "--site", name[:len(name)-2], "--listen", m.addr, "--metrics", m.metrics,
			"--admin-socket", m.socket,
			"--arbiter", p.arbiter.url, "--arbiter-id", p.arbiter.id)
		t.Cleanup(func() { _ = m.cmd.Process.Kill() }) // a graceful stop would hand over for seconds
		p.members, addrs = append(p.members, m), append(addrs, m.addr)
	}
	p.browser = startBrowser(t)
	eventually(t, func() error {
		s := p.cliStatus()
		if s.Verdict.GetHealth() != health.Healthy || len(s.Cluster.GetMembers()) != len(p.members) {
			return fmt.Errorf("the cluster is not ready: %+v", s)
		}
		p.member = p.members[slices.IndexFunc(p.members, func(m uiMember) bool { return m.name != s.Cluster.Leader })]
		return nil
	})
	var err error
	p.client, err = client.Dial(addrs)
	must(t, err)
	t.Cleanup(func() { _ = p.client.Close(t.Context()) }) // already canceled, so it releases nothing
	p.display(1280, 920, "light")
	return p
}

// cliStatus returns the output of coordd status, which is empty if the command could not run.
func (p *pageTest) cliStatus() *coorddv1.StatusResponse {
	resp, _ := readStatus(p.t, coordd, "status", "--addr", p.members[0].addr, "-o", "json")
	return resp
}

func (p *pageTest) open(url string) { p.call("Page.navigate", params{"url": url}, nil) }

func (p *pageTest) acquire(name, label, site string) *client.Lease {
	p.t.Helper()
	l, err := p.client.Acquire(p.t.Context(), name,
		client.WithLeaseOwner(leases.Owner{Label: label, Site: site, Host: label + "-1"}))
	must(p.t, err)
	return l
}

func (p *pageTest) waitNames(names ...string) {
	p.t.Helper()
	p.wait(`text("#rows td:first-child") === %q`, strings.Join(names, "\n"))
}

// signIn also checks that the page has kept no data from an earlier token.
func (p *pageTest) signIn(token string) {
	p.t.Helper()
	p.wait(
		`document.activeElement.id === "token" && !$("#sign-in").hidden && !/shard|aws-1|vault/.test(document.body.textContent)`,
	)
	p.fill(token)
	p.press("Enter")
}

func (p *pageTest) routes() {
	for url, want := range map[string]int{
		p.member.http + "/ui": 200, p.member.metrics + "/ui/": 404, p.member.metrics + "/": 404,
	} {
		resp, err := http.Get("http://" + url)
		must(p.t, err)
		resp.Body.Close()
		if policy := resp.Header.Get("Content-Security-Policy"); resp.StatusCode != want ||
			want == 200 && !strings.Contains(policy, "frame-ancestors 'none'") {
			p.t.Errorf("%s: got status %d and policy %q, want status %d", url, resp.StatusCode, policy, want)
		}
	}
	p.open("http://" + p.member.http)
	p.waitText("#health", "Healthy")
	p.wait(`/^aws\n2 of 2.*aws-1.*aws-2.*azure\n2 of 2.*azure-1.*azure-2/s.test(text("#sites"))`)
	p.wait(`/Survives:.*loss of azure.*Does not survive:\s+loss of aws$/s.test(text("#survival"))`)
	p.wait(`/Arbiter stores\n1 of 1 reachable\s+DynamoDB table coordd.*aws/s.test(text("#sites"))`)
	p.waitText("#empty", "No leases are held")
}

func (p *pageTest) leaseLifecycle() {
	const markup = "<img src=x onerror=alert(1)>"
	l := p.acquire(markup, "<b>holder</b>", "aws")
	p.waitNames(markup)
	p.waitText("#rows", "<b>holder</b> aws")
	p.waitText("#rows", fmt.Sprint(uint64(l.Token())))
	p.wait(`all("#rows img, #rows b").length === 0`)
	must(p.t, l.Release(p.t.Context()))
	p.waitNames()
	p.checkConsole()
}

func (p *pageTest) failover() {
	p.acquire("billing/nightly", "billing", "aws")
	run(p.t, nil, coordd, "authority", "failover", "--to", "fallback", "--admin-socket", p.member.socket)
	p.acquire("reports/daily", "reporter", "azure")
	p.waitText("#summary > :first-child", "Arbiter")
	p.waitText("#health", "pinned the cluster in fallback mode")
	p.waitText("#timeline > :first-child", "Planned switch to the arbiter")
	p.waitNames("billing/nightly", "reports/daily")
	p.screenshot("fallback")

	run(p.t, nil, coordd, "authority", "failover", "--to", "raft", "--admin-socket", p.member.socket)
	p.waitText("#summary > :first-child", "Raft")
	p.waitText("#health", "Healthy")
	p.waitText("#timeline > :first-child", "Raft is serving")
	p.checkConsole("status of 503") // a list may coincide with the pause in service
}

func (p *pageTest) waitersAndLayout() {
	for _, l := range [][3]string{
		{"@jobs/42", "runner", "aws"},
		{"backup/postgres", "pg-backup", "azure"},
		{"billing/invoices", "billing", "aws"},
		{"leader/scheduler", "scheduler", "azure"},
		{"migrations/orders", "deploy", "aws"},
		{"search/reindex", "indexer", "azure"},
	} {
		p.acquire(l[0], l[1], l[2])
	}
	for range 2 {
		go p.client.Acquire(p.t.Context(), "leader/scheduler", client.WithLabel("standby"))
	}
	p.waitText("#rows button", "2")
	p.waitText("#summary", "2 waiting")
	p.waitText("#domains", "@jobs")
	p.display(1280, 1700, "light")
	p.screenshot("wide")
	p.display(1280, 920, "dark")
	p.screenshot("dark")

	p.tabTo("#rows button")
	long := p.acquire("a"+strings.Repeat("w", 200), strings.Repeat("w", 50), "aws")
	p.waitText("#rows", "awww") // an update above the focused row must not move the focus
	p.press("Enter")
	p.wait(`all("#waiters li").length === 2 && text("#waiters").includes("standby")`)
	p.screenshot("waiters")
	p.press("Escape")

	p.display(380, 1700, "light")
	p.wait(`innerWidth === 380 && !$("#queue").open && document.documentElement.scrollWidth <= 380`)
	p.screenshot("narrow")
	p.display(1280, 920, "light")
	must(p.t, long.Release(p.t.Context()))

	p.press("/")
	p.tabTo("#domains button")
	p.press("Enter")
	p.waitNames("@jobs/42")
	p.checkConsole()
}

func (p *pageTest) manyLeases() {
	var g errgroup.Group
	g.SetLimit(256)
	for i := range 20000 {
		g.Go(func() error {
			_, err := p.client.Acquire(p.t.Context(), fmt.Sprintf("shard/%05d", i),
				client.WithLabel(fmt.Sprintf("owner-%d.", i)), client.WithTTL(30*time.Second))
			return err
		})
	}
	must(p.t, g.Wait())
	p.open("http://" + p.member.http + "/ui/")
	p.waitText("#summary", "20,0")
	p.wait(`all("#rows tr").length === 50`)

	p.press("/")
	p.fill("shard/")
	p.waitText("#rows tr:first-child", "shard/00000")
	p.tabTo("#next")
	p.press("Enter")
	p.waitText("#rows tr:first-child", "shard/00050")
	p.press("/")
	for _, c := range [][2]string{
		{"19999", "shard/19999"}, {"OWNER-12345.", "shard/12345"}, {"shard/17000", "shard/17000"},
	} {
		p.fill(c[0])
		p.waitNames(c[1])
	}
	p.screenshot("search")
	p.checkConsole()
}

// authorization serves the page under a path prefix, through a proxy that demands a token.
func (p *pageTest) authorization() {
	var expired atomic.Bool
	var listed atomic.Int64
	member := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: p.member.http})
	member.ErrorHandler = func(http.ResponseWriter, *http.Request, error) {} // the page cancels requests
	proxy := httptest.NewServer(http.StripPrefix("/prefix",
		http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			switch auth := r.Header.Get("Authorization"); {
			case !strings.HasPrefix(r.URL.Path, "/v1/"):
				member.ServeHTTP(w, r)
			case auth == "Bearer guest":
				http.Error(w, `{"error":{"message":"guest may not read this"}}`, http.StatusForbidden)
			case auth != "Bearer secret" || expired.Load():
				http.Error(w, `{"error":{"message":"no valid token"}}`, http.StatusUnauthorized)
			case r.URL.Path == "/v1/leases" && r.FormValue("after") == "":
				listed.Add(1)
				io.WriteString(w, `{"leases":[],"next":"shard/19998"}`) // the caller may read only the last name
			default:
				member.ServeHTTP(w, r)
			}
		})))
	defer proxy.Close()

	p.open(proxy.URL + "/prefix/ui")
	p.waitText("#sign-in", "requires a token")
	p.screenshot("sign-in")
	p.signIn("guest")
	p.waitText("#stale", "guest may not read this")
	p.screenshot("denied")
	p.tabTo("#sign-out")
	p.press("Enter")
	p.wait(`sessionStorage.length === 0`)
	p.signIn("secret")
	p.waitNames("shard/19999")
	p.wait(`location.href === %q && localStorage.length === 0`, proxy.URL+"/prefix/ui/")

	// Headless tabs are always visible, so the test overrides the property. After one poll interval
	// for requests in flight, no more may arrive.
	const setHidden = `Object.defineProperty(document, "hidden", {value: %t, configurable: true});
		document.dispatchEvent(new Event("visibilitychange")); new Promise(done => setTimeout(done, %d))`
	p.eval(fmt.Sprintf(setHidden, true, 500))
	before := listed.Load()
	p.eval(fmt.Sprintf(setHidden, true, 2200))
	if n := listed.Load() - before; n > 0 {
		p.t.Errorf("the hidden page listed the leases %d times", n)
	}
	expired.Store(true)
	p.eval(fmt.Sprintf(setHidden, false, 0))
	p.waitText("#sign-in", "No valid token")
	p.wait(`sessionStorage.length === 0 && !/shard|aws-1/.test(document.body.textContent)`)
	p.checkConsole("status of 401", "status of 403")
}

func (p *pageTest) failures() {
	p.open("http://" + p.member.http + "/ui/")
	p.waitText("#freshness", "Live")
	p.waitText("#rows", "billing/nightly")

	must(p.t, p.member.cmd.Process.Signal(syscall.SIGSTOP))
	p.waitText("#stale", "This data is stale")
	p.waitText("#rows", "billing/nightly")
	p.screenshot("stale")
	must(p.t, p.member.cmd.Process.Signal(syscall.SIGCONT))
	p.wait(`text("#freshness") === "Live" && $("#stale").hidden`)

	leader := p.cliStatus().Cluster.GetLeader()
	lost := p.members[1+slices.IndexFunc(p.members[1:], func(m uiMember) bool {
		return m.name != leader && m.name != p.member.name
	})]
	must(p.t, lost.cmd.Process.Kill())
	p.waitText("#health", "cannot reach "+lost.name)
	p.waitText("#sites", "unreachable")
	eventually(p.t, func() error {
		s, got := p.cliStatus().Verdict, fmt.Sprint(p.eval(`text("#health")`))
		if len(s.GetProblems()) == 0 || !strings.HasPrefix(strings.ToUpper(got), s.Health) ||
			!strings.Contains(got, s.Problems[0].NextStep) {
			return fmt.Errorf("the page shows %q, but coordd status prints %+v", got, s)
		}
		return nil
	})
	p.screenshot("degraded")

	must(p.t, p.member.cmd.Process.Kill())
	p.waitText("#stale", "does not respond")
	p.checkConsole("net::ERR_", "status of 503")
}
