package deploytest

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/coordd/coordd/internal/testing/fakedynamo"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/leases"
)

const chartRole = "arn:aws:iam::123456789012:role/coordd"

// helmTemplate returns the command that renders the chart for "eks" or "aks".
func helmTemplate(cloud string, args ...string) []string {
	return append([]string{
		"helm", "template", "coordd", "deploy/helm/coordd", "--namespace", "coordd", "-f", "deploy/helm/coordd/values-" + cloud + ".yaml",
		"--set", "image=" + imageName + ",domain=" + cloud + ".test,networkPolicy.cidrs={10.0.0.0/8},job.enabled=true",
		"--set", "arbiter.table=coordd,arbiter.region=eu-central-1,arbiter.roleArn=" + chartRole,
	}, args...)
}

// manifest holds the fields that the tests use, of all kinds of Kubernetes objects.
type manifest struct {
	raw      []byte // JSON
	Kind     string
	Metadata struct{ Name string }
	Spec     struct {
		Replicas                        int
		PodManagementPolicy, SecretName string
		PublishNotReadyAddresses        bool
		DNSNames, Usages                []string
		Template                        map[string]any
		JobTemplate                     struct {
			Spec struct{ Template map[string]any }
		}
	}
}

func renderChart(t *testing.T, cloud string, args ...string) (all []manifest) {
	t.Helper()
	documents := yaml.NewDecoder(strings.NewReader(run(t, nil, helmTemplate(cloud, args...)...)))
	for {
		var document any
		if err := documents.Decode(&document); errors.Is(err, io.EOF) {
			return all
		} else if err != nil {
			t.Fatal(err)
		}
		var m manifest
		m.raw = recode(t, document, &m)
		all = append(all, m)
	}
}

// recode converts from into to through JSON, which it returns.
func recode(t *testing.T, from, to any) []byte {
	t.Helper()
	data, err := json.Marshal(from)
	if err := errors.Join(err, json.Unmarshal(data, to)); err != nil {
		t.Fatal(err)
	}
	return data
}

func writeReadable(t *testing.T, dir, name string, data []byte) string {
	t.Helper()
	path := filepath.Join(dir, name)
	if err := os.WriteFile(path, data, 0o644); err != nil {
		t.Fatal(err)
	}
	return path
}

func TestChartRejectsBadValues(t *testing.T) {
	t.Parallel()
	require(t, "helm")
	for set, want := range map[string]string{
		"site=":                     "site is required",
		"site=AWS_1":                "/site",
		"domain=":                   "domain is required",
		"arbiter.table=":            "arbiter.table is required",
		"arbiter.roleArn=coordd":    "/arbiter/roleArn",
		"replicaCount=3":            "replicaCount",
		"ports.metrics=7420":        "must differ",
		"networkPolicy.cidrs=null":  "networkPolicy.cidrs is required",
		"job.serviceAccount=coordd": "must differ",
	} {
		out, err := command(t.Context(), nil, helmTemplate("eks", "--set", set)...).CombinedOutput()
		if err == nil || !strings.Contains(string(out), want) {
			t.Errorf("--set %s: got %v, %.300s; want an error with %q", set, err, out, want)
		}
	}
}

func TestChartIsAcceptedByKubernetes(t *testing.T) {
	t.Parallel()
	require(t, "helm", "etcd", "kube-apiserver", "kubectl", "openssl")
	dir, etcd, port := t.TempDir(), "http://"+ports.Address(t), ports.Range(t, 1)
	key := filepath.Join(dir, "sa.key")
	run(t, nil, "openssl", "genrsa", "-out", key, "2048")
	start(t, nil, "etcd", "--data-dir", dir+"/etcd", "--listen-client-urls", etcd, "--advertise-client-urls", etcd, "--listen-peer-urls", "http://"+ports.Address(t))
	server := start(t, nil, "kube-apiserver", "--etcd-servers", etcd, "--cert-dir", dir, "--secure-port", fmt.Sprint(port),
		"--bind-address", "127.0.0.1", "--advertise-address", "127.0.0.1", "--endpoint-reconciler-type", "none",
		"--service-account-issuer", "https://issuer.test", "--service-account-key-file", key, "--service-account-signing-key-file", key,
		"--token-auth-file", writeReadable(t, dir, "tokens", []byte("admin,admin,1,system:masters\n")), "--authorization-mode", "RBAC")
	defer server.Process.Kill() // a graceful stop would wait for etcd, which stops at the same time
	kubectl := func(args ...string) []string {
		return append([]string{
			"kubectl", "--kubeconfig", os.DevNull, "--cache-dir", dir + "/cache", "--server", "https://" + ports.Loopback(port),
			"--insecure-skip-tls-verify", "--token", "admin", "--namespace", "coordd", "--warnings-as-errors",
		}, args...)
	}
	eventually(t, succeeds(t, kubectl("get", "--raw", "/readyz")...))
	run(t, nil, kubectl("create", "namespace", "coordd")...)
	run(t, nil, kubectl("label", "namespace", "coordd", "pod-security.kubernetes.io/enforce=restricted")...)

	for cloud, set := range map[string]string{"eks": "serviceMonitor.enabled=true", "aks": "job.azureClientId=client-id"} {
		var objects, pods []byte
		for _, m := range renderChart(t, cloud, "--set", set) {
			pod := m.Spec.Template
			switch m.Kind {
			case "Certificate", "ServiceMonitor":
				continue // their CRDs are not installed
			case "Service":
				if !m.Spec.PublishNotReadyAddresses {
					t.Errorf("Service %s would drop the survivors during a takeover", m.Metadata.Name)
				}
			case "StatefulSet":
				if m.Spec.PodManagementPolicy != "Parallel" {
					t.Error("an unready member would keep the next from starting")
				}
				spec := pod["spec"].(map[string]any) // add the volume as the StatefulSet controller does
				spec["volumes"] = append(spec["volumes"].([]any), map[string]any{"name": "data", "persistentVolumeClaim": map[string]any{"claimName": "data"}})
			case "CronJob":
				pod = m.Spec.JobTemplate.Spec.Template
			}
			objects = append(objects, m.raw...)
			// Pod Security is enforced only on Pods, not on their templates.
			if pod != nil {
				pod["apiVersion"], pod["kind"], pod["metadata"].(map[string]any)["name"] = "v1", "Pod", m.Metadata.Name
				pods = append(pods, recode(t, pod, new(any))...)
			}
		}
		file := writeReadable(t, dir, "objects.json", objects)
		run(t, nil, kubectl("create", "-f", file)...)
		if out := run(t, nil, kubectl("create", "--dry-run=server", "-f", writeReadable(t, dir, "pods.json", pods))...); strings.Count(out, "created") != 2 {
			t.Errorf("got %q, want a member and a job", out)
		}
		root := bytes.ReplaceAll(pods, []byte(`"runAsNonRoot":true`), []byte(`"runAsNonRoot":false`))
		if err := succeeds(t, kubectl("create", "--dry-run=server", "-f", writeReadable(t, dir, "root.json", root))...)(); !strings.Contains(fmt.Sprint(err), "violates PodSecurity") {
			t.Errorf("a pod that may run as root: got %v, want a Pod Security violation", err)
		}
		run(t, nil, kubectl("delete", "--wait=false", "-f", file)...)
	}
}

type httpProbe struct{ HTTPGet struct{ Path, Port string } }

type containerSpec struct {
	Command, Args []string
	Env           []struct {
		Name, Value string
		ValueFrom   struct{ FieldRef struct{ FieldPath string } }
	}
	Ports []struct {
		Name          string
		ContainerPort int
	}
	VolumeMounts []struct {
		Name, MountPath string
		ReadOnly        bool
	}
	StartupProbe, LivenessProbe, ReadinessProbe httpProbe
}

// chartPod does the kubelet's work for one rendered pod.
type chartPod struct {
	name, ip string
	dirs     map[string]string // by volume name
	Spec     struct {
		InitContainers, Containers []containerSpec
		Volumes                    []struct {
			Name      string
			Secret    struct{ SecretName string }
			Projected struct {
				Sources []struct {
					ServiceAccountToken struct{ Path, Audience string }
				}
			}
		}
	}
}

// newChartPod creates a pod's volumes. A projected token contains only its audience.
func newChartPod(t *testing.T, template any, name, ip string, secrets map[string]string) *chartPod {
	p := &chartPod{name: name, ip: ip, dirs: map[string]string{"data": t.TempDir()}}
	recode(t, template, p)
	for _, v := range p.Spec.Volumes {
		p.dirs[v.Name] = t.TempDir()
		if v.Secret.SecretName != "" {
			p.dirs[v.Name] = secrets[v.Secret.SecretName]
		}
		for _, s := range v.Projected.Sources {
			writeReadable(t, p.dirs[v.Name], s.ServiceAccountToken.Path, []byte(s.ServiceAccountToken.Audience))
		}
	}
	for _, dir := range p.dirs {
		run(t, nil, "chown", "-R", "65532:65532", dir)
	}
	return p
}

// command returns the podman command line for one of the pod's containers.
func (p *chartPod) command(img image, c containerSpec, options ...string) []string {
	var variables []string
	expand := func(s string) string { return strings.NewReplacer(variables...).Replace(s) }
	options = slices.Clone(options)
	for _, e := range c.Env {
		value := expand(e.Value) + map[string]string{"metadata.name": p.name, "status.podIP": p.ip}[e.ValueFrom.FieldRef.FieldPath]
		variables = append(variables, "$("+e.Name+")", value)
		options = append(options, "--env", e.Name+"="+value)
	}
	for _, m := range c.VolumeMounts {
		options = append(options, "--volume", p.dirs[m.Name]+":"+m.MountPath+map[bool]string{true: ":ro"}[m.ReadOnly])
	}
	var args []string
	for _, arg := range slices.Concat(c.Command, c.Args) {
		args = append(args, expand(arg))
	}
	if len(c.Command) > 0 {
		options, args = append(options, "--entrypoint", args[0]), args[1:]
	}
	return img.container(options, args...)
}

func (p *chartPod) passProbes(t *testing.T) {
	t.Helper()
	c := p.Spec.Containers[0]
	if c.StartupProbe.HTTPGet.Path != "/healthz" || c.LivenessProbe.HTTPGet.Path != "/healthz" {
		t.Fatal("the probes would restart members during a takeover")
	}
	named := map[string]int{}
	for _, port := range c.Ports {
		named[port.Name] = port.ContainerPort
	}
	client := http.Client{Timeout: 5 * time.Second}
	for _, probe := range []httpProbe{c.StartupProbe, c.LivenessProbe, c.ReadinessProbe} {
		eventually(t, func() error {
			resp, err := client.Get(fmt.Sprintf("http://%s:%d%s", p.ip, named[probe.HTTPGet.Port], probe.HTTPGet.Path))
			if err != nil {
				return err
			}
			defer resp.Body.Close()
			if body, _ := io.ReadAll(resp.Body); resp.StatusCode != http.StatusOK {
				return fmt.Errorf("%s on %s: %s", probe.HTTPGet.Path, p.name, body)
			}
			return nil
		})
	}
}

// issueCertificates does cert-manager's work. It returns a directory for each Secret name.
func issueCertificates(t *testing.T, ca string, all []manifest) map[string]string {
	secrets := map[string]string{}
	for _, m := range all {
		if m.Kind != "Certificate" {
			continue
		}
		dir := t.TempDir()
		usages := strings.NewReplacer("digital signature,", "", " auth", "Auth").Replace(strings.Join(m.Spec.Usages, ","))
		args := []string{"-CA", ca + "/tls.crt", "-CAkey", ca + "/tls.key", "-addext", "basicConstraints=CA:FALSE", "-addext", "extendedKeyUsage=" + usages}
		if len(m.Spec.DNSNames) > 0 {
			args = append(args, "-addext", "subjectAltName=DNS:"+strings.Join(m.Spec.DNSNames, ",DNS:"))
		}
		writeKeyPair(t, dir, m.Metadata.Name, args...)
		run(t, nil, "cp", ca+"/tls.crt", dir+"/ca.crt")
		secrets[m.Spec.SecretName] = dir
	}
	return secrets
}

func writeKeyPair(t *testing.T, dir, name string, args ...string) {
	run(t, nil, append([]string{
		"openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes",
		"-subj", "/CN=" + name, "-keyout", dir + "/tls.key", "-out", dir + "/tls.crt",
	}, args...)...)
}

// serveRoundRobin forwards each connection to the next backend. Like a Kubernetes Service, it does
// not try another backend if that one is down.
func serveRoundRobin(t *testing.T, address string, backends []string) {
	listener, err := net.Listen("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	var running sync.WaitGroup
	t.Cleanup(func() { listener.Close(); running.Wait() })
	running.Go(func() {
		for i := 0; ; i++ {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			running.Go(func() {
				defer client.Close()
				if member, err := net.Dial("tcp", backends[i%len(backends)]); err == nil {
					running.Go(func() { io.Copy(member, client); member.Close() })
					io.Copy(client, member)
				}
			})
		}
	})
}

func TestChartJobSurvivesRollingRestart(t *testing.T) {
	t.Parallel()
	require(t, "helm", "openssl")
	img, ca, port := buildImage(t), t.TempDir(), ports.Range(t, 2)
	writeKeyPair(t, ca, "CA")
	table := httptest.NewServer(fakedynamo.New("coordd"))
	t.Cleanup(table.Close)
	sts := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.FormValue("RoleArn") != chartRole || r.FormValue("WebIdentityToken") != "sts.amazonaws.com" {
			t.Errorf("unexpected STS request: %v", r.Form)
		}
		io.WriteString(w, `<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>
			<AccessKeyId>a</AccessKeyId><SecretAccessKey>b</SecretAccessKey><SessionToken>c</SessionToken><Expiration>2100-01-01T00:00:00Z</Expiration>
			</Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>`)
	}))
	t.Cleanup(sts.Close)

	var members, jobs []*chartPod
	var backends []string
	// For jobs, the members' names resolve to an unused address, so only the balancer works.
	jobHosts := []string{"--add-host", "coordd.coordd.svc:127.0.0.1"}
	hosts := slices.Clone(jobHosts)
	for _, cloud := range []string{"eks", "aks"} {
		all := renderChart(t, cloud, "--set", fmt.Sprintf("ports.grpc=%d,ports.metrics=%d", port, port+1),
			"--set", "extraEnv[0].name=AWS_ENDPOINT_URL_STS,extraEnv[0].value="+sts.URL+",extraArgs={--arbiter-endpoint="+table.URL+"}",
			// This command waits for its input, and then succeeds only with a current token.
			"--set", "job.atLeast=1s,job.command={/coordd,checkpoint,put,example}")
		secrets := issueCertificates(t, ca, all)
		for _, m := range all {
			if m.Kind == "CronJob" {
				jobs = append(jobs, newChartPod(t, m.Spec.JobTemplate.Spec.Template, m.Metadata.Name, "", secrets))
			}
			for i := range m.Spec.Replicas {
				p := newChartPod(t, m.Spec.Template, fmt.Sprint(m.Metadata.Name, "-", i), fmt.Sprint("127.0.0.", 11+len(members)), secrets)
				members, backends = append(members, p), append(backends, fmt.Sprint(p.ip, ":", port))
				hosts = append(hosts, "--add-host", p.name+"."+cloud+".test:"+p.ip)
				jobHosts = append(jobHosts, "--add-host", p.name+"."+cloud+".test:127.0.0.10")
			}
		}
	}
	serveRoundRobin(t, ports.Loopback(port), backends)

	stop := map[*chartPod]func() error{}
	startMembers := func(pods ...*chartPod) {
		for _, p := range pods {
			cmd := start(t, nil, p.command(img, p.Spec.Containers[0], append(hosts, "--name", p.name, "--replace")...)...)
			stop[p] = func() error { return errors.Join(cmd.Process.Signal(syscall.SIGTERM), cmd.Wait()) }
		}
		for _, p := range pods {
			p.passProbes(t)
		}
	}
	inMember := func(args ...string) []string {
		return img.podman(append([]string{"exec", members[0].name, "/coordd"}, args...)...)
	}
	startMembers(members[:2]...) // the first cloud must become ready without the second
	startMembers(members[2:]...)
	eventually(t, succeeds(t, inMember("status")...))
	var status struct{ Members []struct{ Site string } }
	recode(t, json.RawMessage(run(t, nil, inMember("status", "-o", "json")...)), &status)
	if got := fmt.Sprint(status.Members); strings.Count(got, "{aws}") != 2 || strings.Count(got, "{azure}") != 2 {
		t.Fatalf("the members' sites are %s, want 2 + 2", got)
	}

	for _, p := range jobs {
		run(t, nil, p.command(img, p.Spec.InitContainers[0])...)
	}
	var output bytes.Buffer
	job := command(t.Context(), nil, jobs[0].command(img, jobs[0].Spec.Containers[0], append(jobHosts, "--interactive")...)...)
	job.Stdout, job.Stderr = &output, &output
	input, err := job.StdinPipe()
	if err := errors.Join(err, job.Start()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if _ = job.Wait(); t.Failed() {
			t.Logf("output of the job:\n%s", &output)
		}
	})
	eventually(t, func() error {
		if out := run(t, nil, inMember("lease", "list")...); !strings.Contains(out, "example") {
			return fmt.Errorf("the job does not hold its lease: %s", out)
		}
		return nil
	})

	// The job must outlive its TTL, or it could pass without a single renewal.
	expiry := time.After(leases.DefaultTTL)
	for _, p := range slices.Backward(members) {
		if err := stop[p](); err != nil {
			t.Fatalf("%s did not stop cleanly: %v", p.name, err)
		}
		startMembers(p)
	}
	if out := run(t, nil, jobs[1].command(img, jobs[1].Spec.Containers[0], jobHosts...)...); out != "" {
		t.Errorf("the second cloud also ran the command: %s", out)
	}
	<-expiry
	io.WriteString(input, "done")
	if err := errors.Join(input.Close(), job.Wait()); err != nil {
		t.Fatalf("the job failed: %v", err)
	}
	if got := run(t, nil, inMember("checkpoint", "get", "example")...); got != "done" {
		t.Errorf("the job saved %q, want done", got)
	}
}
