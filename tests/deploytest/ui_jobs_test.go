package deploytest

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/dynamodb"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/internal/scheduler/clienthook"
	"github.com/coordd/coordd/internal/state/runstore"
	"github.com/coordd/coordd/internal/testing/emulator/fakedynamo"
	"github.com/coordd/coordd/internal/testing/oidctest"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

var failureOutput = "connecting\n<img src=x onerror=alert(1)>\n" + strings.Repeat("w", 200)

// jobHistory writes runs to an arbiter as a member would have in the past. It is the store's clock
// and its lease service.
type jobHistory struct {
	*pageTest
	store *runstore.Store
	now   time.Time
	lease leases.State
}

func (h *jobHistory) Get(context.Context, string) (leases.State, error) { return h.lease, nil }
func (h *jobHistory) VerifyProof(leases.Ref, leases.Proof) error        { return nil }

func (p *pageTest) history(at testTable) *jobHistory {
	h := &jobHistory{pageTest: p, now: time.Now()}
	h.store = p.runStore(at, h, func() time.Time { return h.now })
	return h
}

func (p *pageTest) runStore(at testTable, h *jobHistory, now func() time.Time) *runstore.Store {
	p.t.Setenv("AWS_ACCESS_KEY_ID", "test")
	p.t.Setenv("AWS_SECRET_ACCESS_KEY", "test")
	table, err := dynamodb.Open(p.t.Context(),
		dynamodb.Config{Table: "coordd", Endpoint: at.endpoint, Region: "local", Timeout: browserTimeout})
	must(p.t, err)
	store := replicated.New(at.id, []replicated.Replica{{Name: "table", Store: table}}, nil)
	p.t.Cleanup(store.Close)
	return runstore.New(p.t.Context(), runstore.Config{
		Arbiter: func() (arbiter.Store, error) { return store, nil }, Leases: h,
		Retention: runs.DefaultRetention, Now: now,
		Recovery: func(context.Context) (runstore.Recovery, error) { return runstore.Recovery{}, nil },
	})
}

// daily returns a schedule that was last due about that many hours ago, so that no time becomes due
// or late during the test.
func (h *jobHistory) daily(hours time.Duration) *runs.Schedule {
	s, err := runs.ParseSchedule(fmt.Sprintf("0 %d * * *", time.Now().UTC().Add(-hours*time.Hour).Hour()))
	must(h.t, err)
	return s
}

func (h *jobHistory) schedule(name string, s *runs.Schedule) error {
	return h.scheduleAt("aws", name, s)
}

func (h *jobHistory) scheduleAt(site, name string, s *runs.Schedule) error {
	req := runs.ScheduleRequest{Lease: name, Schedule: s, Continuous: true, Site: site}
	_, err := h.store.SetSchedule(h.t.Context(), req)
	return err
}

// startScheduler sends the heartbeats of a scheduler until the test ends, and returns when it is listed.
func (p *pageTest) startScheduler(at testTable, site string, jobs ...string) {
	store, ctx := p.runStore(at, new(jobHistory), time.Now), p.t.Context()
	beat := runs.Heartbeat{ID: leases.NewID(), Owner: leases.Owner{Host: "cron-" + site, Site: site}, Leases: jobs}
	go func() {
		for tick := time.Tick(runs.HeartbeatInterval); ctx.Err() == nil; <-tick {
			_, _ = store.Heartbeat(ctx, beat)
		}
	}()
	eventually(p.t, func() error {
		if j, err := store.GetJob(ctx, jobs[0]); !strings.Contains(fmt.Sprint(j.Sites), beat.Owner.Host) {
			return fmt.Errorf("got the sites %v, %v", j.Sites, err)
		}
		return nil
	})
}

// add records a daily job with one outcome per day, up to its latest time: completed, failed,
// interrupted, missed, given up or pausing, each by its first letter.
func (h *jobHistory) add(name string, s *runs.Schedule, outcomes string) {
	first := s.Latest(time.Now()).UTC().AddDate(0, 0, 1-len(outcomes))
	h.now = first.Add(-time.Minute)
	must(h.t, h.schedule(name, s))
	for day, outcome := range outcomes {
		if h.now = first.AddDate(0, 0, day); outcome != 'm' {
			h.run(name, runs.ScheduledKey(h.now), []string{"aws", "azure"}[day%2], outcome)
		}
	}
}

func (h *jobHistory) run(name, key, site string, outcome rune) {
	h.lease = leases.State{
		Held: true, Token: h.lease.Token + 1, Owner: leases.Owner{Label: "job", Host: "worker-1", Site: site},
	}
	holder := runs.Holder{Ref: leases.Ref{Name: name, Token: h.lease.Token}, Key: key}
	r, _, err := h.store.Start(h.t.Context(), holder, map[rune]runs.StartOptions{'g': {MaxAttempts: 1}}[outcome])
	must(h.t, err)
	h.now = h.now.Add(4 * time.Minute)
	results := map[rune]runs.Result{'c': {}, 'f': {Failed: true, ExitCode: 3}, 'p': {Pause: "<i>disk full</i>"}}
	results['g'] = runs.Result{Failed: true, ExitCode: 1, Reason: "<i>exit status 1</i>", Output: failureOutput}
	if result, ends := results[outcome]; ends {
		_, err = h.store.Finish(h.t.Context(), holder, r.Attempt, result)
		must(h.t, err)
	}
}

func (p *pageTest) startRun(name string, scheduled time.Time) {
	_, _, err := clienthook.Of(p.client).StartRun(p.t.Context(), p.acquire(name, "exporter", "azure"),
		runs.ScheduledKey(scheduled), runs.StartOptions{})
	must(p.t, err)
}

// waitJobs refreshes the jobs and waits until the page shows these, each as its name and state.
func (p *pageTest) waitJobs(want string) {
	p.t.Helper()
	p.eval(`$("#job-refresh").click()`)
	p.wait(
		`all("#job-rows tr:not(.warning)").map(r => r.cells[0].firstChild.text + " " + r.cells[1].innerText).join(", ") === %q`,
		want,
	)
}

func (p *pageTest) jobs() {
	p.waitText("#job-empty", "No jobs yet")
	p.wait(`text("#attention") === ""`)
	p.screenshot("no-jobs")

	h := p.history(p.arbiter)
	h.add("backup/postgres", h.daily(9), "cccccccccicccc")
	h.add("reports/revenue", h.daily(5), "cccccccccccfcf")
	h.add("billing/nightly", h.daily(7), "cccfcccccccccm")
	sitemap := h.daily(2)
	h.add("search/sitemap", sitemap, "ccccmcccc")
	schedule := h.daily(3)
	h.add("export/crm", schedule, "ccccccccccccm")
	p.startRun("export/crm", schedule.Latest(time.Now()))
	must(p.t, h.scheduleAt("azure", "search/sitemap", sitemap))
	names := []string{"backup/postgres", "reports/revenue", "billing/nightly", "export/crm", "search/sitemap"}
	p.startScheduler(p.arbiter, "aws", names...)
	p.startScheduler(p.arbiter, "azure", names[:4]...)
	p.waitJobs("billing/nightly Overdue, reports/revenue Overdue, search/sitemap Site lost, export/crm Running, " +
		"backup/postgres OK")
	p.waitText("#attention", "1 lost a site: search/sitemap")
	p.waitText("#job-rows tr:nth-child(3)", "aws\nazure lost")
	p.waitText("#health", "Healthy")
	p.wait(
		`/3 jobs need attention\s+2 overdue: billing.nightly, reports.revenue/.test(text("#attention")) && document.title.startsWith("Check jobs")`,
	)
	p.wait(
		`/0 \d+ \* \* \*.*Failed, exit 3\s+azure · \d h ago\s+1 d ago.*in 1\d h/s.test(text("#job-rows tr:nth-child(2)"))`,
	)
	p.wait(`all("#job-rows .runs").map(s => [...s.children].map(r => r.firstChild.data).join("")).join(" ") ===
		"✓✓✓✕✓✓✓✓✓✓✓✓✓– ✓✓✓✓✓✓✓✓✓✓✓✕✓✕ ✓✓✓✓–✓✓✓✓ ✓✓✓✓✓✓✓✓✓✓✓✓▸ ✓✓✓✓✓✓✓✓✓!✓✓✓✓"`)
	p.checkConsole()
}

// jobDetails adds the jobs that the documentation's screenshot does not have.
func (p *pageTest) jobDetails() {
	const markup = "<img src=x onerror=alert(1)>"
	h := p.history(p.arbiter)
	schedule := h.daily(3)
	h.add("hung", schedule, "cmm")
	p.startRun("hung", schedule.Latest(time.Now()).Add(-24*time.Hour))
	h.run(markup, "<i>key</i>", "<i>site</i>", 'f')
	h.add("cleanup", h.daily(20), "c")
	h.now = time.Now()
	must(p.t, h.schedule("cleanup", h.daily(4)))
	_, err := h.store.SetSchedule(
		p.t.Context(),
		runs.ScheduleRequest{Lease: "cleanup", Schedule: h.daily(4), Site: "azure"},
	)
	must(p.t, err)
	p.startScheduler(p.arbiter, "aws", "cleanup")
	p.startScheduler(p.arbiter, "azure", "hung")
	p.waitJobs("billing/nightly Overdue, hung Overdue, reports/revenue Overdue, " + markup +
		" Failing, search/sitemap Site lost, cleanup Warning, export/crm Running, backup/postgres OK")
	p.waitText("#job-rows .warning", "give all of its schedulers the same one")
	p.waitText("#survival", "loss of azure, except for 1 job")
	p.waitText("#job-rows", "Dropped, schedule changed")
	p.waitText("#attention", "1 failing: "+markup)

	p.eval(`$("#job-refresh").focus()`)
	p.tabTo("#job-rows .run")
	p.wait(`/^Missed\nKey 20/.test(text(".details"))`)
	p.press("ArrowLeft")
	p.wait(`/^Completed\n.*took 4 min.*aws$/s.test(text(".details"))`)
	p.tabTo("#job-rows tr:nth-child(4) .run")
	p.wait(`/<i>key<.i>.*<i>site<.i>/s.test(text(".details")) && all("main img, main i").length === 0`)
	p.press("Escape")
	at := p.eval(`$("#job-rows .run").getBoundingClientRect().toJSON()`).(params)
	p.call("Input.dispatchMouseEvent",
		params{"type": "mouseMoved", "x": at["x"].(float64) + 5, "y": at["y"].(float64) + 5}, nil)
	p.wait(`/^Completed\nKey 20/.test(text(".details"))`)

	h.add("ledger", schedule, "cp")
	_, err = h.store.Clear(p.t.Context(), "ledger", runs.ScheduledKey(schedule.Latest(time.Now()).Add(-24*time.Hour)))
	must(p.t, err)
	p.eval(`$("#job-refresh").click()`)
	p.waitText("#attention", "1 paused: ledger")
	p.waitText("#job-rows .warning", "<i>disk full</i>")
	p.wait(`/^Cleared(?!.*took)/.test($("#job-rows .run").ariaLabel)`)

	// A real recovery or warning would disturb the later steps.
	p.eval(`window.realFetch = fetch, window.fetch = async (url, options) => {
		const response = await realFetch(url, options), pause = {reason: "a recovery", since_unix_ms: Date.now()};
		const body = await response.json();
		body.verdict?.problems.push({cause: "a warning", next_step: "wait"});
		return Response.json({...body, pause}, response);
	}, $("#job-refresh").click()`)
	p.wait(`/^All jobs are paused.*a recovery/.test(text("#job-pause")) && text("#attention").includes("9 paused")`)
	p.wait(`text("#warnings").includes("a warning") && all("#health.good p").length === 1`)
	p.screenshot("jobs-paused")
	p.eval(`window.fetch = realFetch, $("#job-refresh").click()`)
	p.wait(`$("#job-pause").hidden`)

	for _, width := range []int{400, 700, 1000, 1280} {
		for _, scheme := range []string{"dark", "light"} {
			p.display(width, 1700, scheme)
			p.wait(`innerWidth === %d && document.documentElement.scrollWidth <= innerWidth`, width)
			p.screenshot(fmt.Sprintf("jobs-%d-%s", width, scheme))
		}
	}
	p.display(1280, 920, "light")
	p.checkConsole()
}

// oneJob follows a job's detail view through a failure and the controls.
func (p *pageTest) oneJob() {
	const name = "import/a&b+c #1%"
	h, ctx := p.history(p.arbiter), p.t.Context()
	schedule := h.daily(3)
	h.add(name, schedule, "ccg")
	must(p.t, h.scheduleAt("azure", name, schedule))
	p.eval(`$("#job-refresh").click()`)
	p.waitText("#attention", "1 without a scheduler: "+name)
	p.eval(`$("#attention a[href*=import]").click()`)
	p.waitText("#job", "This job has no scheduler")

	p.startScheduler(p.arbiter, "aws", name)
	h.now = time.Now()
	_, err := h.store.Trigger(ctx, runs.TriggerRequest{Lease: name, ID: "<i>extra</i>"})
	must(p.t, err)
	p.call("Page.reload", params{}, nil)
	for section, want := range map[string]string{
		"sites": "cron-aws", "next": runs.ScheduledKey(schedule.Next(h.now)), "triggers": "manual-<i>extra</i>",
		"failure": failureOutput, "runs": "Attempt 1 · gave up",
	} {
		p.waitText("#job [data-key="+section+"]", want)
	}
	p.waitText("#job", "has lost its scheduler at azure")
	p.wait(`all("#job :is(img, i)").length === 0 && text("#job button") === "Close"`)
	p.wait(`!/\d:\d\d/.test(document.body.textContent.replace(/\d{4}-\d\d-\d\dT[\d:]{8}Z|127.0.0.1:/g, ""))`)
	for _, width := range []int{400, 1280} {
		p.display(width, 1200, "light")
		p.wait(`innerWidth === %d && $("#job").scrollWidth <= $("#job").clientWidth`, width)
		p.screenshot(fmt.Sprint("job-", width))
	}
	_, err = h.store.Cancel(ctx, name)
	must(p.t, err)
	p.wait(`text("#job [data-key=runs]").includes("Canceled") && !$("#job [data-key=triggers]")`)
	p.press("Escape")
	p.wait(`!$("#job").open && !location.hash`)
	p.eval(`history.back()`)
	p.waitText("#job-title", name)

	h.add("archive", schedule, "cm")
	h.now = h.now.Add(-time.Hour)
	_, err = h.store.Pause(ctx, "archive", 48*time.Hour, "migration")
	must(p.t, err)
	p.startScheduler(p.arbiter, "aws", "archive")
	p.startScheduler(p.arbiter, "azure", "archive")
	p.eval(`$("#job-refresh").click(), location.hash = "job=archive"`)
	p.wait(`/Paused since \S+ until \S+: migration\..*Skipped/s.test(text("#job"))`)
	p.wait(`text("#job-rows").includes("archive") && !text("#attention").includes("archive")`)

	p.eval(`location.hash = "job=unknown"`)
	p.wait(`text("#job-details-error").includes("unknown") && !text("#job-details")`)
	p.open("about:blank")
	p.checkConsole("status of 400")
}

// jobsUnderPolicy uses a member with a real policy and 1,000 jobs, behind a proxy that trusts its CA.
func (p *pageTest) jobsUnderPolicy() {
	var down atomic.Bool
	table := fakedynamo.New("coordd")
	store := startTable(p.t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if down.Load() {
			http.Error(w, "down", http.StatusServiceUnavailable)
			return
		}
		table.ServeHTTP(w, r)
	}))
	dir, issuer, port := p.t.TempDir(), oidctest.Start(p.t), ports.Range(p.t, 2)
	run(p.t, nil, coordd, "cert", "ca", "--dir", dir)
	run(p.t, nil, coordd, "cert", "member", "n1", "--host", "127.0.0.1", "--dir", dir)
	policy := writeTemp(p.t, "policy.yaml", "issuers: ["+issuer.Config("k8s")+`]
rules:
  - {subjects: ["k8s:billing"], names: [billing/*], verbs: [read]}
  - {subjects: ["k8s:ops"], names: ["*"], verbs: [read]}`)
	cmd := start(p.t, nil, coordd, "serve", "--name", "n1", "--listen", ports.Loopback(port),
		"--data-dir", filepath.Join(dir, "data"),
		"--cert", dir+"/n1.pem", "--key", dir+"/n1.key", "--ca", dir+"/ca.pem", "--policy", policy,
		"--arbiter", store.url, "--arbiter-id", store.id)
	defer cmd.Process.Kill()

	ca, err := os.ReadFile(dir + "/ca.pem")
	must(p.t, err)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)
	member := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "https", Host: ports.Loopback(port + 1)})
	member.Transport = &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}
	member.ErrorHandler = func(w http.ResponseWriter, _ *http.Request, _ error) { w.WriteHeader(http.StatusBadGateway) }
	var listed atomic.Int64
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/v1/jobs" {
			listed.Add(1)
		}
		member.ServeHTTP(w, r)
	}))
	defer proxy.Close()
	p.waitReady(proxy.URL)

	h := p.history(store)
	var g errgroup.Group
	g.SetLimit(100)
	schedule := h.daily(2)
	names := []string{"billing/nightly", "vault/rotate"}
	for i := range 998 {
		names = append(names, fmt.Sprintf("tenant/%03d", i))
		g.Go(func() error { return h.schedule(fmt.Sprintf("tenant/%03d", i), schedule) })
	}
	must(p.t, g.Wait())
	h.add("billing/nightly", schedule, "cc")
	h.add("vault/rotate", schedule, "gm")
	p.startScheduler(store, "aws", names...)

	p.open(proxy.URL + "/ui/")
	p.signIn(issuer.Token("ops", time.Hour))
	p.waitText("#job-note", "Page 1 of 100 · 1,000 jobs")
	p.waitText("#job-rows tr:first-child", "vault/rotate")
	before := listed.Load()
	p.tabTo("#job-next")
	p.press("Enter")
	p.waitText("#job-rows tr:first-child", "tenant/008")
	p.screenshot("many-jobs")
	p.eval(`$("#job-search").focus()`)
	p.fill("997")
	p.wait(`all("#job-rows tr").length === 1 && text("#job-rows").includes("tenant/997")`)
	p.fill("gave up")
	p.wait(`all("#job-rows tr").length === 1 && text("#job-rows").includes("vault/rotate")`)
	p.eval(`new Promise(done => setTimeout(done, 2200))`) // two polls of the status
	if n := listed.Load() - before; n > 1 {               // a slow test may see one regular poll
		p.t.Errorf("the page listed the jobs %d more times", n)
	}

	p.eval(`$("#job-rows a").click()`)
	p.waitText("#job pre", "connecting")
	p.eval(`$("#sign-out").click()`)
	p.signIn(issuer.Token("billing", time.Hour))
	p.wait(`text("#job-details-error").includes("Cannot read the job") && !$("#job pre")`)
	p.eval(`$("#job-close").click()`)
	p.waitJobs("billing/nightly OK")
	p.wait(
		`text("#job-note").includes("only names that you may read") && !/vault|tenant|Check jobs/.test(document.documentElement.textContent)`,
	)

	down.Store(true)
	p.waitJobs("billing/nightly OK")
	p.wait(`/This list is stale.*Cannot list jobs: .*arbiter/.test(text("#job-error"))`)
	p.screenshot("jobs-stale")
	p.open("about:blank")
	p.checkConsole("status of 401", "status of 403", "status of 503")
}

func (p *pageTest) noArbiter() {
	port := ports.Range(p.t, 2)
	cmd := start(p.t, nil, coordd, "serve", "--name", "n1", "--bootstrap", "--listen", ports.Loopback(port),
		"--data-dir", p.t.TempDir())
	defer cmd.Process.Kill()
	p.waitReady("http://" + ports.Loopback(port+1))
	p.open("http://" + ports.Loopback(port+1))
	p.waitText("#job-empty", "Jobs need an arbiter")
	p.open("about:blank")
	p.checkConsole()
}

func (p *pageTest) waitReady(url string) {
	eventually(p.t, func() error {
		resp, err := http.Get(url + "/readyz")
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		if resp.StatusCode != http.StatusOK {
			return fmt.Errorf("%s is not ready: %s", url, resp.Status)
		}
		return nil
	})
}
