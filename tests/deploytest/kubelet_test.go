package deploytest

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/elapse"
	"github.com/coordd/coordd/internal/testing/emulator/fakedynamo"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// The addresses at which the pods of scripts/kube-clusters reach the test.
const (
	tableAddress = "10.99.0.1:8000"
	stsAddress   = "10.99.0.1:8001"
	workAddress  = "10.99.0.1:8002"
)

// kubeState is the directory that scripts/kube-clusters describes.
var kubeState = os.Getenv("KUBE_STATE")

func TestKubelet(t *testing.T) {
	if kubeState == "" {
		t.Skip("run make test-kubernetes")
	}
	loadImages(t)
	t.Run("Trial", testTrial)
	t.Run("Embedded", testEmbedded)
	t.Run("TwoClouds", testTwoClouds)
}

// loadImages gives both nodes their images. The image tools has BusyBox and this machine's PostgreSQL.
func loadImages(t *testing.T) {
	img, dir := image{t.TempDir()}, t.TempDir()
	run(t, []string{"OUT=" + dir, "COORDD=" + coordd}, "bash", "-euc", `
		mkdir $OUT/payments
		cp bin/payments examples/payments/Containerfile /etc/ssl/certs/ca-certificates.crt $OUT/payments

		cd $OUT
		mkdir -p coordd pause/root tools/root/{bin,etc}
		cp $COORDD /etc/ssl/certs/ca-certificates.crt coordd
		cp "$(command -v catatonit)" pause/root/pause
		printf 'FROM scratch\nCOPY root /\nENTRYPOINT ["/pause", "-P"]\n' >pause/Containerfile

		postgres=$(ls -d /usr/lib/postgresql/* | tail -n 1)
		libraries=$(ldd $postgres/bin/{postgres,initdb} /bin/busybox | grep -o '/[^ ]*\.so[^ ]*' | sort -u)
		cp -rL --parents $postgres/bin/{postgres,initdb} $postgres/lib/{plpgsql,dict_snowball}.so \
			/usr/share/postgresql/${postgres##*/} /usr/share/zoneinfo/UTC $libraries tools/root
		cp /bin/busybox tools/root/bin
		for name in sh wget cat rm mv chmod; do ln -s busybox tools/root/bin/$name; done
		echo 'postgres:x:999:999::/:/bin/sh' >tools/root/etc/passwd
		printf 'FROM scratch\nCOPY root /\nENV PATH=/bin:%s/bin\n' $postgres >tools/Containerfile`)
	run(t, nil, "cp", "deploy/image/Containerfile", dir+"/coordd")
	for _, name := range []string{"pause", "coordd", "payments", "tools"} {
		tag, archive := "localhost/"+name+":test", filepath.Join(dir, name+".tar")
		run(t, nil, img.tool("buildah", "build", "--isolation", "chroot", "-t", tag, filepath.Join(dir, name))...)
		run(t, nil, img.tool("buildah", "push", tag, "docker-archive:"+archive+":"+tag)...)
		for _, context := range []string{"eks", "aks"} {
			ctr := []string{
				"ctr", "--address", filepath.Join(kubeState, context, "containerd.sock"), "--namespace",
				"k8s.io", "images",
			}
			run(t, nil, append(ctr, "import", archive)...)
			run(t, nil, append(ctr, "tag", tag, "localhost/"+name+":next")...)
		}
	}
}

// site is a release named coordd in one of the clusters.
type site struct {
	name, context, namespace string
	values                   []string // Helm's flags
}

func (s site) kubectl(args ...string) []string {
	return append([]string{
		"kubectl", "--context", s.context, "--namespace", s.namespace, "--cache-dir", kubeState + "/cache",
	}, args...)
}

func (s site) helm(args ...string) []string {
	return append([]string{"helm", "--kube-context", s.context, "--namespace", s.namespace}, args...)
}

func (s site) member(i int) string { return fmt.Sprint("coordd-", s.name, "-", i) }

// coordd returns a command that runs in the site's first member.
func (s site) coordd(args ...string) []string {
	return s.kubectl(append([]string{"exec", s.member(0), "--", "/coordd"}, args...)...)
}

// createNamespace creates a strict namespace, and describes its contents if the test fails.
func (s site) createNamespace(t *testing.T) {
	run(t, nil, s.kubectl("create", "namespace", s.namespace)...)
	run(t, nil, s.kubectl("label", "namespace", s.namespace, "pod-security.kubernetes.io/enforce=restricted")...)
	run(t, nil, s.kubectl("create", "quota", "all", "--hard", "requests.cpu=8,requests.memory=8Gi")...)
	t.Cleanup(func() {
		if t.Failed() {
			for _, args := range [][]string{
				s.kubectl("get", "pods,jobs"), s.kubectl("events", "--types", "Warning"), s.coordd("status"),
				s.kubectl("logs", "-l", "app.kubernetes.io/name=coordd", "--prefix", "--ignore-errors", "--tail", "15"),
			} {
				out, _ := command(context.Background(), nil,
					append([]string{"timeout", "30"}, args...)...).CombinedOutput()
				t.Logf("%s:\n%s", s.context, out)
			}
		}
	})
}

// install installs or upgrades the release, and returns its notes.
func (s site) install(t *testing.T, args ...string) string {
	return run(t, nil,
		s.helm(slices.Concat([]string{"upgrade", "--install", "coordd", "deploy/helm/coordd"}, s.values, args)...)...)
}

func (s site) waitHealthy(t *testing.T, members int) (status *coorddv1.ClusterStatus) {
	t.Helper()
	eventually(t, func() error {
		resp, err := readStatus(t, s.coordd("status", "-o", "json")...)
		if status = resp.Cluster; err != nil || len(status.GetMembers()) != members {
			return fmt.Errorf("want a healthy cluster of %d members: %v\n%v", members, err, resp)
		}
		return nil
	})
	return status
}

func (s site) waitRollout(t *testing.T) {
	t.Helper()
	run(t, nil, s.kubectl("rollout", "status", "statefulset/coordd-"+s.name, "--timeout", "5m")...)
}

func (s site) evict(t *testing.T, pod string) error {
	eviction := writeTemp(t,
		"eviction.json", `{"apiVersion":"policy/v1","kind":"Eviction","metadata":{"name":"`+pod+`"}}`)
	return succeeds(t, s.kubectl("create", "--raw", "/api/v1/namespaces/"+s.namespace+"/pods/"+pod+"/eviction",
		"-f", eviction)...)()
}

// startJob creates a Job by hand, named after the chart's job.
func (s site) startJob(t *testing.T, job string) {
	run(t, nil, s.kubectl("delete", "job", job, "--ignore-not-found", "--cascade=foreground")...)
	run(t, nil, s.kubectl("create", "job", job, "--from", "cronjob/coordd-"+job)...)
}

func (s site) waitJob(t *testing.T, job, condition string) {
	t.Helper()
	run(t, nil, s.kubectl("wait", "job/"+job, "--for", "condition="+condition, "--timeout", "3m")...)
}

// outcomes returns the outcome of each of a job's keys.
func (s site) outcomes(t *testing.T, job string) (map[string]string, error) {
	out, err := command(t.Context(), nil, s.coordd("job", "runs", job, "-o", "json")...).Output()
	var list struct {
		Runs []struct{ Key, Outcome string }
	}
	err = errors.Join(err, json.Unmarshal(out, &list))
	outcomes := map[string]string{}
	for _, r := range list.Runs {
		outcomes[r.Key] = r.Outcome
	}
	return outcomes, err
}

// waitCompleted waits for a minute's run.
func (s site) waitCompleted(t *testing.T, job string, minute time.Time) {
	t.Helper()
	elapse.For(time.Until(minute), "the run is not due before its minute")
	eventually(t, func() error {
		if outcomes, err := s.outcomes(t, job); outcomes[runs.ScheduledKey(minute)] != "completed" {
			return fmt.Errorf("%s did not complete %v: %v, %v", job, minute, outcomes, err)
		}
		return nil
	})
}

// portForward returns the local address of the Service's HTTP port.
func (s site) portForward(t *testing.T) string {
	start(t, nil, s.kubectl("port-forward", "service/coordd", "7421")...)
	return "localhost:7421"
}

func nextMinute() time.Time { return time.Now().Truncate(time.Minute).Add(time.Minute) }

// testTrial follows the chart's README.
func testTrial(t *testing.T) {
	s := site{"trial", "aks", "trial", []string{
		"-f", "deploy/helm/coordd/values-trial.yaml", "--set",
		"image=localhost/coordd:test,trial.postgresImage=localhost/tools:test",
	}}
	s.createNamespace(t)
	t.Log(s.install(t, "--wait"))
	s.waitHealthy(t, 3)
	run(t, nil, s.helm("test", "coordd")...)
	s.waitCompleted(t, "hello", nextMinute())
	address := s.portForward(t)
	eventually(t, succeeds(t, "curl", "-fsS", "--noproxy", "*", "http://"+address+"/v1/jobs"))

	run(t, nil, s.kubectl("delete", "pod", "coordd-postgres-0")...)
	s.install(t, "--wait", "--wait-for-jobs")
	s.waitHealthy(t, 3)
	s.waitCompleted(t, "hello", nextMinute())

	run(t, nil, s.helm("uninstall", "coordd")...)
	run(t, nil, s.kubectl("wait", "pvc", "--all", "--for", "delete", "--timeout", "2m")...)
}

// attempt is one start of a job's command.
type attempt struct {
	job, key, site, pod string
	finish              chan struct{} // closing it lets the command succeed
	running, succeeded  bool          // guarded by workLog.mu
}

// workLog is the server at which the jobs do their work: one request for each attempt.
type workLog struct {
	t        *testing.T
	mu       sync.Mutex // guards the fields below
	attempts []*attempt
	holds    map[string]chan *attempt // by job
}

func (l *workLog) ServeHTTP(_ http.ResponseWriter, r *http.Request) {
	a := &attempt{
		job: r.FormValue("job"), key: r.FormValue("time"), site: r.FormValue("site"), pod: r.FormValue("pod"),
		finish: make(chan struct{}), running: true,
	}
	l.mu.Lock()
	for _, other := range l.attempts {
		if other.job == a.job && (other.running || other.succeeded && other.key == a.key) {
			l.t.Errorf("%+v overlaps or repeats %+v", a, other)
		}
	}
	l.attempts = append(l.attempts, a)
	if held := l.holds[a.job]; held != nil {
		delete(l.holds, a.job)
		held <- a
	} else {
		time.AfterFunc(2*time.Second, func() { close(a.finish) })
	}
	l.mu.Unlock()

	select {
	case <-a.finish:
		l.end(a, true)
	case <-r.Context().Done():
		l.end(a, false)
	}
}

func (l *workLog) end(a *attempt, succeeded bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	a.running, a.succeeded = false, succeeded
}

// hold calls begin, and returns the job's next attempt. That runs until the test finishes it.
func (l *workLog) hold(t *testing.T, job string, begin func()) *attempt {
	t.Helper()
	held := make(chan *attempt, 1)
	l.mu.Lock()
	l.holds[job] = held
	l.mu.Unlock()
	begin()
	select {
	case a := <-held:
		return a
	case <-time.After(3 * time.Minute):
		t.Fatalf("%s did not start", job)
		return nil
	}
}

// want checks how often a key has started, and that the last attempt succeeded.
func (l *workLog) want(t *testing.T, job, key string, attempts int) {
	t.Helper()
	l.mu.Lock()
	defer l.mu.Unlock()
	var got []bool
	for _, a := range l.attempts {
		if a.job == job && a.key == key {
			got = append(got, a.succeeded)
		}
	}
	if want := append(make([]bool, attempts-1), true); !slices.Equal(got, want) {
		t.Errorf("the attempts of %s for %s succeeded: %v, want %v", job, key, got, want)
	}
}

func serveAt(t *testing.T, address string, handler http.Handler) {
	listener, err := net.Listen("tcp", address)
	must(t, err)
	server := &httptest.Server{Listener: listener, Config: &http.Server{Handler: handler}}
	server.Start()
	t.Cleanup(func() { server.CloseClientConnections(); server.Close() })
}

// The jobs get the work's address from envFrom and a volume. Only tick runs by itself.
const twoCloudsValues = `
registry: localhost
image: coordd:test
storage: {className: ""}
resources: {requests: {cpu: 100m}}
sourceRanges: [10.0.0.0/8]
tls: {issuerRef: {name: ""}}
arbiter:
  roleArn: "` + chartRole + `"
  stores:
    - dynamodb://coordd?region=aws&site=aws
    - dynamodb://coordd?region=azure&site=azure
    - dynamodb://coordd?region=third&site=third
extraArgs: [--enable-drills]
policy: {clusters: {aws: {url: "https://10.99.0.11:6443"}, azure: {url: "https://10.99.0.12:6443"}}}
extraEnv:
  - {name: AWS_ENDPOINT_URL_STS, value: "http://` + stsAddress + `"}
  - {name: AWS_ENDPOINT_URL_DYNAMODB, value: "http://` + tableAddress + `"}
jobDefaults:
  image: tools:test
  command:
    - sh
    - -ec
    - |
      cat "$AWS_WEB_IDENTITY_TOKEN_FILE" "$AZURE_FEDERATED_TOKEN_FILE" >/dev/null
      exec wget -qO- "$SCHEME://$(cat /work/address)/?job=$COORDD_LEASE&time=$COORDD_RUN_KEY&site=$COORDD_SITE&pod=$HOSTNAME"
  envFrom: [{configMapRef: {name: work}}]
  volumes: [{name: work, configMap: {name: work}}]
  volumeMounts: [{name: work, mountPath: /work}]
  suspend: true
jobs:
  tick: {schedule: "* * * * *", suspend: false}
  evicted: {timeZone: Asia/Tokyo, backoffLimit: 0, terminationGracePeriodSeconds: 35}
  hung: {timeoutSeconds: 10, deadlineSeconds: 300}
  long: {}
`

// twoClouds is the installation that docs/guides/kubernetes.md describes, but each store is a table.
type twoClouds struct {
	aws, azure site
	ca         string // the directory of coordd cert
	work       *workLog
	tables     sync.Map // a *fakedynamo.Table for each region
	containers string   // the members' containers before addJob
	firstTick  time.Time
	due        time.Time // the latest time of the daily jobs in UTC; the next one is after the test
}

func testTwoClouds(t *testing.T) {
	c := &twoClouds{ca: t.TempDir(), work: &workLog{t: t, holds: map[string]chan *attempt{}}}
	c.due = time.Now().UTC().Truncate(time.Hour)
	serveAt(t, tableAddress, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		region := strings.Split(r.Header.Get("Authorization"), "/")[2] // Credential=KEY/DATE/REGION/...
		table, _ := c.tables.LoadOrStore(region, fakedynamo.New("coordd"))
		table.(*fakedynamo.Table).ServeHTTP(w, r)
	}))
	serveAt(t, stsAddress, fakeSTS(t))
	serveAt(t, workAddress, c.work)
	run(t, nil, coordd, "cert", "ca", "--dir", c.ca)
	c.aws, c.azure = c.newSite(t, "aws", "eks"), c.newSite(t, "azure", "aks")
	for _, step := range []struct {
		name string
		test func(*testing.T)
	}{
		{"Install", c.install},
		{"CloudLostDrill", c.cloudLostDrill},
		{"AddJob", c.addJob},
		{"EvictedAndManualJobs", c.evictedAndManualJobs},
		{"HungJob", c.hungJob},
		{"ArbiterOutage", c.arbiterOutage},
		{"AddedJobRanWithoutARestart", c.addedJobRan},
		{"EvictionAndUpgrade", c.evictionAndUpgrade},
		{"Scaling", c.scaling},
		{"SiteLoss", c.siteLoss},
		{"EveryMinuteRanOnce", c.everyMinuteRanOnce},
		{"Recovery", c.recovery},
	} {
		if !t.Run(step.name, step.test) {
			c.aws.waitHealthy(t, 4) // go on only with a working cluster
		}
	}
}

func (c *twoClouds) newSite(t *testing.T, name, context string) site {
	s := site{name, context, "coordd", []string{
		"-f", "deploy/helm/coordd/values-" + context + ".yaml", "-f", writeTemp(t, "values.yaml", twoCloudsValues),
		"--set", fmt.Sprintf("jobDefaults.schedule=0 %d * * *", c.due.Hour()), "--set", jobIdentity,
		"--set", "domain=" + name + ".test", "--set-file", "tls.ca=" + c.ca + "/ca.pem",
		"--set-file", "policy.clusters.aws.ca=" + kubeState + "/eks/api.crt,policy.clusters.azure.ca=" + kubeState +
			"/aks/api.crt",
	}}
	s.createNamespace(t)
	// The certificate has the names that cert-manager would get for the default number of members.
	for _, m := range renderChart(t, context, "--set", "domain="+name+".test") {
		if m.Kind == "Certificate" {
			run(t, nil, coordd, "cert", "member", name, "--dir", c.ca, "--host", strings.Join(m.Spec.DNSNames, ","))
			files := fmt.Sprintf("tls.crt=%[1]s/%[2]s.pem,tls.key=%[1]s/%[2]s.key,ca.crt=%[1]s/ca.pem", c.ca, name)
			run(t, nil, s.kubectl("create", "secret", "generic", m.Spec.SecretName, "--from-file", files)...)
		}
	}
	run(t, nil, s.kubectl("create",
		"configmap", "work", "--from-literal", "SCHEME=http", "--from-literal", "address="+workAddress)...)
	return s
}

// The nodes have no zone label, and the members' names do not resolve at first. Flux installs as --wait does.
func (c *twoClouds) install(t *testing.T) {
	t.Log(c.aws.install(t, "--wait", "--set", chartInit))
	id := arbiterID(t, run(t, nil, c.aws.kubectl("logs", "job/coordd-maintenance")...))
	for _, s := range []*site{&c.aws, &c.azure} {
		s.values = append(s.values, "--set-string", "arbiter.id="+id)
	}
	t.Log(c.aws.install(t))
	eventually(t, func() error {
		out, _ := command(t.Context(), nil, c.aws.coordd("status", "--timeout", "3s")...).CombinedOutput()
		if strings.Contains(string(out), "coordd authority takeover") {
			t.Fatalf("status advises a forced takeover:\n%s", out)
		} else if !strings.Contains(string(out), "can be resolved") {
			return fmt.Errorf("status does not point to DNS:\n%s", out)
		}
		t.Logf("%s", out)
		return nil
	})
	writeReadable(t, kubeState, "external-dns", nil)
	c.aws.waitRollout(t) // the first cloud must become ready without the second
	c.azure.install(t, "--wait")
	bySite := map[string]int{}
	for _, m := range c.aws.waitHealthy(t, 4).Members {
		bySite[m.GetSite()]++
	}
	if bySite["aws"] != 2 || bySite["azure"] != 2 {
		t.Errorf("the members by site are %v, want 2 + 2", bySite)
	}
	c.firstTick = nextMinute()
	for _, s := range []site{c.aws, c.azure} {
		run(t, nil, s.helm("test", "coordd")...)
	}

	token := strings.TrimSpace(
		run(t, nil, c.azure.kubectl("create", "token", "coordd-viewer", "--audience", "coordd")...),
	)
	eventually(t, succeeds(t, "curl", "-fsS", "--noproxy", "*", "--cacert", c.ca+"/ca.pem",
		"-H", "Authorization: Bearer "+token, "https://coordd."+c.aws.portForward(t)+"/v1/status"))

	c.aws.waitCompleted(t, "tick", c.firstTick)
	for _, s := range []site{c.aws, c.azure} { // the cloud that skips the run succeeds too
		s.waitJob(t, fmt.Sprint("coordd-tick-", c.firstTick.Unix()/60), "Complete")
	}
}

// cloudLostDrill runs the guide's command, which fails unless every guarantee held.
func (c *twoClouds) cloudLostDrill(t *testing.T) {
	t.Log(run(t, nil, c.aws.coordd("drill", "run", "cloud-lost", "--cluster", "coordd.coordd.svc:7420")...))
	c.azure.waitHealthy(t, 4)
}

const memberSelector = "--selector=app.kubernetes.io/component=member"

func (c *twoClouds) memberContainers(t *testing.T) string {
	get := []string{"get", "pods", memberSelector, "-o", "jsonpath={.items[*].status.containerStatuses[*].containerID}"}
	return run(t, nil, c.aws.kubectl(get...)...) + " " + run(t, nil, c.azure.kubectl(get...)...)
}

// The job starts at once, although the kubelets take up to 90 s to update the policy. Other steps use that time.
func (c *twoClouds) addJob(t *testing.T) {
	c.containers = c.memberContainers(t)
	for _, s := range []*site{&c.aws, &c.azure} {
		s.values = append(s.values, "--set", "jobs.added.noRetry=true")
	}
	c.aws.install(t)
	c.aws.startJob(t, "added")
	c.azure.install(t)
}

func (c *twoClouds) addedJobRan(t *testing.T) {
	c.aws.waitJob(t, "added", "Complete")
	t.Log(run(t, nil, c.aws.kubectl("logs", "--selector=job-name=added", "-c", "job", "--timestamps")...))
	c.work.want(t, "added", runs.ScheduledKey(c.due), 1)
	if got := c.memberContainers(t); got != c.containers || len(strings.Fields(got)) != 4 {
		t.Errorf("the members' containers are %s, want the same four as before: %s", got, c.containers)
	}
}

func (c *twoClouds) evictedAndManualJobs(t *testing.T) {
	first := c.work.hold(t, "evicted", func() { c.aws.startJob(t, "evicted") })
	if want := runs.ScheduledKey(c.due.Add(-9 * time.Hour)); first.key != want {
		t.Errorf("the scheduled time is %s, want %s for a job in Tokyo", first.key, want)
	}
	must(t, c.aws.evict(t, first.pod))
	c.aws.waitJob(t, "evicted", "Complete")
	c.work.want(t, "evicted", first.key, 2)

	c.aws.startJob(t, "evicted")
	c.aws.waitJob(t, "evicted", "Failed")
	if out := run(t, nil, c.aws.kubectl("logs", "job/evicted", "-c", "job")...); !strings.Contains(out,
		"coordd job clear") {
		t.Errorf("a manual Job for a completed time: got %q, want the command that repeats it", out)
	}
}

func (c *twoClouds) hungJob(t *testing.T) {
	first := c.work.hold(t, "hung", func() { c.azure.startJob(t, "hung") })
	c.azure.waitJob(t, "hung", "Complete")
	c.work.want(t, "hung", first.key, 2)
}

// The outage lasts from 15 s before a scheduled time until 35 s after it.
func (c *twoClouds) arbiterOutage(t *testing.T) {
	minute := time.Now().Add(15 * time.Second).Truncate(time.Minute).Add(time.Minute)
	c.aws.waitCompleted(t, "tick", minute.Add(-time.Minute))
	elapse.For(time.Until(minute.Add(-15*time.Second)), "the outage must begin just before the scheduled time")
	_, port, _ := net.SplitHostPort(tableAddress)
	run(t, nil,
		"nft", "table inet outage { chain input { type filter hook input priority 0; tcp dport "+port+" drop; }; }")
	elapse.For(time.Until(minute.Add(35*time.Second)), "the outage must last beyond the scheduled time")
	err := c.aws.evict(t, c.aws.member(1))
	run(t, nil, "nft", "delete table inet outage")
	if !strings.Contains(fmt.Sprint(err), "disruption budget") {
		t.Errorf("evicting a member: got %v, want a refusal", err)
	}
	c.aws.waitCompleted(t, "tick", minute)
	c.aws.waitHealthy(t, 4)
}

// A job keeps its lease while the leader is evicted, and while all members get a new image.
func (c *twoClouds) evictionAndUpgrade(t *testing.T) {
	long := c.work.hold(t, "long", func() { c.aws.startJob(t, "long") })
	expiry := time.Now().Add(leases.DefaultTTL)
	leader := c.aws.waitHealthy(t, 4).Leader
	home, _ := c.sites(strings.Split(leader, "-")[1])
	uid := home.kubectl("get", "pod", leader, "--ignore-not-found", "-o", "jsonpath={.metadata.uid}")
	evicted := run(t, nil, uid...)
	eventually(t, func() error { return home.evict(t, leader) })
	eventually(t, func() error {
		if run(t, nil, uid...) == evicted {
			return errors.New("the evicted leader is still running")
		}
		return nil
	})
	home.waitRollout(t)

	for _, s := range []*site{&c.aws, &c.azure} {
		s.waitHealthy(t, 4)
		s.values = append(s.values, "--set", "image=coordd:next")
		s.install(t)
		s.waitRollout(t)
	}
	c.aws.waitHealthy(t, 4)
	elapse.For(time.Until(expiry), "a shorter job could pass without a single renewal")
	close(long.finish)
	c.aws.waitJob(t, "long", "Complete")
	c.work.want(t, "long", long.key, 1)
}

// The second time, the new member finds the volume of the removed one.
func (c *twoClouds) scaling(t *testing.T) {
	for range 2 {
		c.aws.install(t, "--set", "replicas=3")
		c.aws.waitHealthy(t, 5)
		c.aws.install(t)
		eventually(t, succeeds(t, c.aws.coordd("member", "remove", c.aws.member(2))...))
		c.aws.waitHealthy(t, 4)
	}
}

// sites returns the named site and the other one.
func (c *twoClouds) sites(name string) (named, other site) {
	if name == c.aws.name {
		return c.aws, c.azure
	}
	return c.azure, c.aws
}

// The lost site has the leader and a running job.
func (c *twoClouds) siteLoss(t *testing.T) {
	cut := c.work.hold(t, "tick", func() {})
	lost, survivor := c.sites(cut.site)
	eventually(t, succeeds(t, lost.coordd("member", "transfer-leadership", lost.member(0))...))
	run(t, nil, "ip", "link", "set", lost.context, "down")
	c.work.end(cut, false) // its connection cannot close
	began := time.Now()
	survivor.waitCompleted(t, "tick", runs.ScheduledTime(cut.key))
	t.Logf("the other site completed the run after %v", time.Since(began).Round(time.Second))
	survivor.waitCompleted(t, "tick", nextMinute())

	run(t, nil, "ip", "link", "set", lost.context, "up")
	lost.waitHealthy(t, 4)
	c.work.want(t, "tick", cut.key, 2)
}

func (c *twoClouds) everyMinuteRanOnce(t *testing.T) {
	if c.firstTick.IsZero() {
		t.Skip("the installation failed")
	}
	last := nextMinute()
	c.aws.waitCompleted(t, "tick", last)
	outcomes, err := c.aws.outcomes(t, "tick")
	must(t, err)
	c.work.mu.Lock()
	defer c.work.mu.Unlock()
	for minute := c.firstTick; !minute.After(last); minute = minute.Add(time.Minute) {
		key := runs.ScheduledKey(minute)
		// The server has already reported any repeated success.
		done := slices.ContainsFunc(c.work.attempts, func(a *attempt) bool {
			return a.job == "tick" && a.key == key && a.succeeded
		})
		if !done || outcomes[key] != "completed" {
			t.Errorf("%s: the work was done: %t, and the record is %q", key, done, outcomes[key])
		}
	}
	t.Log(run(t, nil, c.aws.coordd("job", "runs", "tick")...))
}

// recovery wipes the tables, and follows the guide.
func (c *twoClouds) recovery(t *testing.T) {
	before, sites := c.aws.waitHealthy(t, 4), []site{c.aws, c.azure}
	c.tables.Clear()
	for _, s := range sites {
		s.install(t, "--set", "maintenance.enabled=true")
	}
	eventually(t, func() error {
		if left := strings.TrimSpace(c.memberContainers(t)); left != "" {
			return fmt.Errorf("members are still running: %s", left)
		}
		return nil
	})
	c.aws.install(t, "--set", chartRecover)
	t.Log(run(t, nil, c.aws.kubectl("logs", "job/coordd-maintenance")...))
	for _, s := range sites {
		s.install(t)
	}
	eventually(t, succeeds(t, c.aws.coordd("job", "resume")...))
	if after := c.azure.waitHealthy(t, 4); after.Epoch <= before.Epoch {
		t.Errorf("the epoch went from %d to %d, want it to rise", before.Epoch, after.Epoch)
	}
	minute := nextMinute()
	c.azure.startJob(t, "hung") // its time was completed, but the record is lost
	c.azure.waitJob(t, "hung", "Failed")
	c.aws.waitCompleted(t, "tick", minute)
	c.work.want(t, "tick", runs.ScheduledKey(minute), 1)
}
