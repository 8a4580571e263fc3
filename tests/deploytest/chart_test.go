package deploytest

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/coordd/coordd/internal/testing/ports"
)

const (
	chartRole   = "arn:aws:iam::123456789012:role/coordd"
	chartTable  = "dynamodb://coordd?region=eu-central-1&site=aws"
	jobIdentity = "jobDefaults.roleArn=" + chartRole + "-job,jobDefaults.azure.clientId=c,jobDefaults.azure.tenantId=t"

	// The settings with which the guide runs these commands.
	chartInit    = "maintenance.enabled=true,maintenance.args={arbiter,init}"
	chartRecover = "maintenance.enabled=true,maintenance.member=coordd-aws-0," +
		"maintenance.args={arbiter,recover,--max-ttl=30s,--yes}"
)

// helmTemplate returns the command that renders the chart for "eks", "aks" or "trial".
func helmTemplate(cloud string, args ...string) []string {
	return append([]string{
		"helm", "template", "coordd", "deploy/helm/coordd", "--namespace", "coordd", "-f",
		"deploy/helm/coordd/values-" + cloud + ".yaml",
		"--set", "image=" + imageName + ",domain=" + cloud + ".test,sourceRanges={10.0.0.0/8}",
		"--set", "jobs.example.schedule=0 2 * * *,jobs.example.command={/coordd,version}",
		"--set", "arbiter.id=" + strings.Repeat("a", 32) + ",arbiter.stores={" + chartTable + "}",
		"--set", "arbiter.roleArn=" + chartRole,
		"--set",
		"policy.clusters.aws.url=https://eks.test,policy.clusters.azure.url=https://aks.test/,tls.ca=-----BEGIN " +
			"CERTIFICATE-----",
	}, args...)
}

// manifest holds the fields that the tests use, of all kinds of Kubernetes objects.
type manifest struct {
	raw      []byte // JSON
	Kind     string
	Metadata struct {
		Name        string
		Annotations map[string]string
	}
	Data map[string]string
	Spec struct {
		Replicas                        int
		PodManagementPolicy, SecretName string
		PublishNotReadyAddresses        bool
		LoadBalancerSourceRanges        []string
		DNSNames, URIs, Usages          []string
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
	const rule = "policy.rules[0].subjects={cert:a},policy.rules[0].names={a/*},policy.rules[0].verbs={read},policy.rules[0]."
	const second = "jobs.b.schedule=@daily,jobs.b.command={b},jobs.b."
	const store = "arbiter.stores[0]="
	for set, want := range map[string]string{
		"site=":                              "site is required",
		"site=AWS_1":                         "/site",
		"domain=":                            "domain is required",
		"arbiter.stores=null":                "arbiter.stores is required",
		"arbiter.id=":                        chartInit,
		"arbiter.id=any":                     "/arbiter/id",
		"maintenance.args={arbiter,init}":    "needs maintenance.enabled",
		"arbiter.roleArn=coordd":             "/arbiter/roleArn",
		"replicaCount=3":                     "replicaCount",
		"ports.metrics=7420":                 "must differ",
		"sourceRanges=null":                  "sourceRanges is required",
		"jobs.example.serviceAccount=coordd": "must differ",
		"ports.https=7423":                   "must differ",

		store + "s3://bucket?site=s": "must be one dynamodb://",
		store + "azblob://a/c":       "needs the parameter site=",
		store +
			"azblob://a/c?site=s": "arbiter.azure.clientId is required",
		store + "dynamodb://t?site=s":               "needs the parameter region=",
		store + "postgres://u:hunter2@h/d":          "contains a password",
		store + "postgres://u@h/d?password=hunter2": "contains a password",
		store +
			"postgres://u@h:5432/d?site=s": "needs the parameter password_file=",
		store +
			"postgres://u@h/d?site=s&password_file=/etc/coordd/postgres/password": "arbiter.postgresSecret is required",

		"jobs.example.lease=@jobs":                "/jobs/example/lease",
		"jobDefaults.serviceAccount=coordd-admin": "is for operators",
		"jobs.example.schedule=@every 1h":         "/jobs/example/schedule",
		"jobs.example.schedule=0 0 2 * * *":       "/jobs/example/schedule",
		"jobs.example.deadlineSeconds=60":         "below its timeoutSeconds",
		"jobs.b.schedule=@daily":                  "jobs.b.command is required",
		second + "lease=example":                  "its own lease",
		second + "azure.clientId=other":           "tenantId",
		second + "roleArn=" + chartRole:           "its own serviceAccount",
		"trial.enabled=true":                      "separate release",

		"registry=a.test,image=b.test/coordd":           "names its own registry",
		"memberService.memberAnnotations[0].a=b":        "no entry for coordd-aws-1",
		"sourceRanges=null,networkPolicy.enabled=false": "sourceRanges is required",

		"site=gcp":                   "policy.clusters.gcp.url is required",
		"policy.clusters.azure.url=": "policy.clusters.azure.url is required",
		"policy.clusters.azure.url=https://eks.test":     "must differ",
		"policy.clusters.aws.url=http://eks.test":        "/policy/clusters/aws/url",
		"policy.clusters.aws.audience=other":             "audience",
		"policy.clusters.aws.ca=ca.pem":                  "policy.clusters.aws.ca must contain PEM certificates",
		"policy.issuers.aws.url=https://a.test":          "reserved or in use",
		rule + "subjects={eks:a}":                        "unknown issuer",
		rule + "names={a/}":                              "/policy/rules/0/names/0",
		rule + "max-ttl=6m":                              "/policy/rules/0/max-ttl",
		rule + "max-ttl=1m":                              "limits only acquires",
		rule + "prefixes={a/}":                           "prefixes",
		"jobs.example.lease=a*":                          "/jobs/example/lease",
		rule + "verbs={write}":                           "/policy/rules/0/verbs/0",
		"tls.ca=":                                        "--set-file tls.ca=ca.pem",
		"tls.ca=-----BEGIN CERTIFICATE----- PRIVATE KEY": "and no key",
	} {
		out, err := command(t.Context(), nil, helmTemplate("eks", "--set", set)...).CombinedOutput()
		if err == nil || !strings.Contains(string(out), want) || strings.Contains(string(out), "hunter2") {
			t.Errorf("--set %s: got %v, %.300s; want an error with %q", set, err, out, want)
		}
	}
}

func TestChartChangesThePolicyWithoutARestart(t *testing.T) {
	t.Parallel()
	require(t, "helm")
	const ca = "policy.clusters.aws.ca=-----BEGIN CERTIFICATE-----"
	render := func(set string) (members, policy string) {
		for _, m := range renderChart(t, "eks", "--set", ca, "--set", set) {
			if policy += m.Data["policy.yaml"]; m.Kind == "StatefulSet" {
				members = string(m.raw)
			}
		}
		return members, policy
	}
	members, policy := render(ca)
	for _, set := range []string{"jobs.b.schedule=@daily,jobs.b.command={b}", "policy.revoked={cert:old}", ca + "new"} {
		if m, p := render(set); m != members || p == policy {
			t.Errorf("--set %s changes the members: %t, and the watched file: %t", set, m != members, p != policy)
		}
	}
}

func TestChartGivesJobsBothCloudsTokens(t *testing.T) {
	t.Parallel()
	require(t, "helm")
	for _, cloud := range []string{"eks", "aks"} {
		job := renderChart(t, cloud, "--show-only", "templates/jobs.yaml", "--set", jobIdentity,
			"--set", "image=coordd:1,jobs.example.image=team/bill:1.4,registry="+cloud+".test")[1]
		var pod chartPod
		recode(t, job.Spec.JobTemplate.Spec.Template, &pod)
		c, audiences, env := pod.Spec.Containers[0], map[string]string{}, map[string]string{}
		for _, m := range c.VolumeMounts {
			for _, v := range pod.Spec.Volumes {
				if v.Name == m.Name && v.Projected.Sources != nil {
					token := v.Projected.Sources[0].ServiceAccountToken
					audiences[m.MountPath+"/"+token.Path] = token.Audience
				}
			}
		}
		for _, e := range c.Env {
			env[e.Name] = e.Value
		}
		got := []string{
			c.Image, env["AWS_ROLE_ARN"], audiences[env["AWS_WEB_IDENTITY_TOKEN_FILE"]],
			env["AZURE_CLIENT_ID"], env["AZURE_TENANT_ID"], audiences[env["AZURE_FEDERATED_TOKEN_FILE"]],
		}
		want := []string{
			cloud + ".test/team/bill:1.4", chartRole + "-job", "sts.amazonaws.com",
			"c", "t", "api://AzureADTokenExchange",
		}
		if !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestChartRendersTheNetworkRecipes(t *testing.T) {
	t.Parallel()
	require(t, "helm")
	guide := run(t, nil, "cat", "docs/guides/kubernetes-network.md")
	var internal []bool
	for _, file := range regexp.MustCompile("# (eks|aks)-site.yaml\n[^`]+").FindAllStringSubmatch(guide, -1) {
		seen := map[string]bool{}
		for _, m := range renderChart(t, file[1], "-f", writeTemp(t, "site.yaml", file[0])) {
			if m.Spec.LoadBalancerSourceRanges == nil {
				continue
			}
			delete(m.Metadata.Annotations, "external-dns.alpha.kubernetes.io/hostname")
			text := fmt.Sprint(m.Metadata.Annotations)
			seen[text] = true
			internal = append(internal, regexp.MustCompile("scheme:internal|internal:true").MatchString(text))
		}
		if len(seen) != 2 {
			t.Errorf("want two balancers with source ranges and their own addresses, got %v from\n%s", seen, file[0])
		}
	}
	if want := []bool{true, true, true, true, 7: false}; !slices.Equal(internal, want) {
		t.Errorf("the balancers are internal: %v, want %v", internal, want)
	}
}

func TestChartLabelsMetricsWithTheArbiterID(t *testing.T) {
	t.Parallel()
	require(t, "helm")
	got := run(t, nil, helmTemplate("eks", "-s", "templates/network.yaml", "--set", "serviceMonitor.enabled=true")...)
	if want := `coordd_cluster, replacement: "aaaa`; !strings.Contains(got, want) {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestChartDrainsJobsWithinTheirGracePeriod(t *testing.T) {
	t.Parallel()
	require(t, "helm")
	for set, want := range map[string]string{
		"jobs.example.timeoutSeconds=600":               `(?s)GracePeriodSeconds: 660\n.*--drain=630s`,
		"jobs.example.terminationGracePeriodSeconds=10": `(?s)GracePeriodSeconds: 10\n.*--drain=0s`,
	} {
		got := run(t, nil, helmTemplate("eks", "--show-only", "templates/jobs.yaml", "--set", set)...)
		if !regexp.MustCompile(want).MatchString(got) {
			t.Errorf("--set %s: got %s, want %s", set, got, want)
		}
	}
}

func TestChartLimitsClientsByTheCPURequest(t *testing.T) {
	t.Parallel()
	require(t, "helm")
	setting := regexp.MustCompile(`COORDD_MAX_CLIENTS\D+(\d+)`)
	for set, want := range map[string]string{
		"resources.requests.memory=1Gi":                           "500",
		"resources.requests.cpu=100m":                             "80",
		"resources.requests.cpu=1.5":                              "3000",
		"resources.requests.cpu=2":                                "4000",
		"resources=null":                                          "",
		"extraEnv[0].name=COORDD_MAX_CLIENTS,extraEnv[0].value=9": "9",
	} {
		got := ""
		for _, match := range setting.FindAllStringSubmatch(run(t, nil, helmTemplate("eks", "--set", set)...), -1) {
			got += match[1]
		}
		if got != want {
			t.Errorf("--set %s: got the limit %q, want %q", set, got, want)
		}
	}
}

// The subtests share an API server, because it takes seconds of CPU time to start.
func TestKubernetes(t *testing.T) {
	t.Parallel()
	require(t, "helm", "openssl")
	api := startAPIServer(t)
	t.Run("ChartIsAccepted", func(t *testing.T) { testChartIsAccepted(t, api) })
	for _, m := range renderChart(t, "eks") {
		if m.Kind == "ServiceAccount" {
			run(t, nil, api.kubectl("create", "-f", writeTemp(t, "account.json", string(m.raw)))...)
		}
	}
	t.Run("Tokens", func(t *testing.T) { t.Parallel(); testTokens(t, api) })
	t.Run("ThreeStores", func(t *testing.T) { t.Parallel(); testChartReachesThreeStores(t, api) })
	t.Run("Policy", func(t *testing.T) { t.Parallel(); testChartPolicy(t, api) })
}

func testChartIsAccepted(t *testing.T, api *apiServer) {
	run(t, nil, api.kubectl("create", "serviceaccount", "default")...)
	dir, kubectl := t.TempDir(), api.kubectl
	run(t, nil, kubectl("label", "namespace", "coordd", "pod-security.kubernetes.io/enforce=restricted")...)

	run(t, nil, kubectl("create", "quota", "all", "--hard", "requests.cpu=8,requests.memory=8Gi")...)
	// No controller runs, so the test reports the quota's use.
	run(t, nil, kubectl(
		"patch",
		"quota",
		"all",
		"--subresource=status",
		"--type=merge",
		"-p",
		`{"status": {"hard": {"requests.cpu": 8, "requests.memory": "8Gi"}, "used": {"requests.cpu": 0, "requests.memory": 0}}}`,
	)...)
	run(t, nil, kubectl("create", "priorityclass", "high", "--value", "1")...)
	const placement = `"priorityClassName": "high", "podAnnotations": {"a": "b"}, "affinity": {"podAntiAffinity": {}}`

	for _, c := range []struct {
		cloud string
		args  []string
		pods  int
	}{
		{"eks", []string{"--set", "serviceMonitor.enabled=true", "-f", writeTemp(t,
			"values.json", `{`+placement+`, "jobs": {"b": {`+placement+`,
			"schedule": "@daily", "timeZone": "Europe/Berlin", "command": ["b"], "timeoutSeconds": 1000000, "envFrom": [{"secretRef": {"name": "b"}}],
			"volumes": [{"name": "b", "emptyDir": {}}], "volumeMounts": [{"name": "b", "mountPath": "/tmp"}]}}}`)}, 4},
		{"aks", []string{"--set", jobIdentity + "," + threeStores("chart", "h/d?")}, 3},
		{"trial", []string{"--set", "arbiter.id=,arbiter.stores=null"}, 6},
		{"eks", []string{"--set", chartRecover}, 4},
	} {
		var objects, pods []byte
		for _, m := range renderChart(t, c.cloud, c.args...) {
			pod := m.Spec.Template
			switch m.Kind {
			case "Certificate", "ServiceMonitor":
				continue // their CRDs are not installed
			case "Service":
				if !m.Spec.PublishNotReadyAddresses && m.Metadata.Name != "coordd-postgres" {
					t.Errorf("Service %s would drop the survivors during a takeover", m.Metadata.Name)
				}
			case "Pod":
				pods = append(pods, m.raw...)
				continue
			case "StatefulSet":
				if m.Spec.PodManagementPolicy != "Parallel" && m.Spec.Replicas > 1 {
					t.Error("an unready member would keep the next from starting")
				}
				spec := pod["spec"].(map[string]any) // add the volume as the StatefulSet controller does
				volumes, _ := spec["volumes"].([]any)
				spec["volumes"] = append(volumes,
					map[string]any{"name": "data", "persistentVolumeClaim": map[string]any{"claimName": "data"}})
			case "CronJob":
				pod = m.Spec.JobTemplate.Spec.Template
				if bytes.Contains(m.raw, []byte("member-tls")) {
					t.Error("a job mounts the members' Secret")
				}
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
		if out := run(
			t, nil, kubectl("create", "--dry-run=server", "-f", writeReadable(t, dir, "pods.json", pods))...,
		); strings.Count(out, "created") != c.pods {
			t.Errorf("%s: got %q, want %d pods", c.cloud, out, c.pods)
		}
		root := bytes.ReplaceAll(pods, []byte(`"runAsNonRoot":true`), []byte(`"runAsNonRoot":false`))
		if err := succeeds(
			t, kubectl("create", "--dry-run=server", "-f", writeReadable(t, dir, "root.json", root))...,
		)(); !strings.Contains(fmt.Sprint(err), "violates PodSecurity") {
			t.Errorf("a pod that may run as root: got %v, want a Pod Security violation", err)
		}
		run(t, nil, kubectl("delete", "--wait=false", "-f", file)...)
	}
}

type httpProbe struct{ HTTPGet struct{ Path, Port string } }

type containerSpec struct {
	Image string
	Args  []string
	Env   []struct {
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
		ServiceAccountName string
		Containers         []containerSpec
		Volumes            []struct {
			Name      string
			Secret    struct{ SecretName string }
			ConfigMap struct{ Name string }
			Projected struct {
				Sources []struct {
					ServiceAccountToken struct{ Path, Audience string }
					ConfigMap           struct{ Name string }
				}
			}
		}
	}
}

// chartRelease holds the sources of one release's volumes.
type chartRelease struct {
	objects []manifest
	secrets map[string]string // directories by Secret name
	token   func(account, audience string) string
}

func (r chartRelease) writeConfigMap(t *testing.T, name, dir string) {
	for _, m := range r.objects {
		if m.Kind == "ConfigMap" && m.Metadata.Name == name {
			for file, text := range m.Data {
				writeReadable(t, dir, file, []byte(text))
			}
		}
	}
}

// newPod creates a pod's volumes.
func (r chartRelease) newPod(t *testing.T, template any, name, ip string) *chartPod {
	p := &chartPod{name: name, ip: ip, dirs: map[string]string{"data": t.TempDir()}}
	recode(t, template, p)
	for _, v := range p.Spec.Volumes {
		p.dirs[v.Name] = t.TempDir()
		if v.Secret.SecretName != "" {
			p.dirs[v.Name] = r.secrets[v.Secret.SecretName]
		}
		r.writeConfigMap(t, v.ConfigMap.Name, p.dirs[v.Name])
		for _, s := range v.Projected.Sources {
			r.writeConfigMap(t, s.ConfigMap.Name, p.dirs[v.Name])
			if token := s.ServiceAccountToken; token.Path != "" {
				writeReadable(t, p.dirs[v.Name], token.Path, []byte(r.token(p.Spec.ServiceAccountName, token.Audience)))
			}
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
		value := expand(e.Value) +
			map[string]string{"metadata.name": p.name, "status.podIP": p.ip}[e.ValueFrom.FieldRef.FieldPath]
		variables = append(variables, "$("+e.Name+")", value)
		options = append(options, "--env", e.Name+"="+value)
	}
	for _, m := range c.VolumeMounts {
		options = append(options, "--volume", p.dirs[m.Name]+":"+m.MountPath+map[bool]string{true: ":ro"}[m.ReadOnly])
	}
	var args []string
	for _, arg := range c.Args {
		// The pods share the host's network, so each gets its own address instead of a wildcard.
		args = append(args, strings.Replace(expand(arg), "0.0.0.0", p.ip, 1))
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
		usages := strings.NewReplacer("digital signature,", "", " auth", "Auth").Replace(strings.Join(m.Spec.Usages,
			","))
		args := []string{
			"-CA", ca + "/tls.crt", "-CAkey", ca + "/tls.key", "-addext", "basicConstraints=CA:FALSE", "-addext",
			"extendedKeyUsage=" + usages,
		}
		if len(m.Spec.DNSNames) > 0 {
			names := "subjectAltName=DNS:" + strings.Join(m.Spec.DNSNames, ",DNS:")
			for _, uri := range m.Spec.URIs {
				names += ",URI:" + uri
			}
			args = append(args, "-addext", names)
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

// hasAudience reports whether a JWT is for exactly this audience. It ignores the signature.
func hasAudience(token, audience string) bool {
	_, rest, _ := strings.Cut(token, ".")
	payload, _, _ := strings.Cut(rest, ".")
	claims, _ := base64.RawURLEncoding.DecodeString(payload)
	return bytes.Contains(claims, []byte(`"aud":["`+audience+`"]`))
}

// fakeSTS expects the chart's role and token.
func fakeSTS(t *testing.T) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.FormValue("RoleArn") != chartRole || !hasAudience(r.FormValue("WebIdentityToken"), "sts.amazonaws.com") {
			t.Errorf("unexpected STS request: %v", r.Form)
		}
		io.WriteString(w, `<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>
			<AccessKeyId>a</AccessKeyId><SecretAccessKey>b</SecretAccessKey><SessionToken>c</SessionToken><Expiration>2100-01-01T00:00:00Z</Expiration>
			</Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>`)
	})
}

// testChartPolicy runs a member with the rendered policy.
func testChartPolicy(t *testing.T, api *apiServer) {
	dir, address := t.TempDir(), ports.Address(t)
	all := renderChart(
		t,
		"eks",
		"--set",
		"policy.clusters.aws.url="+api.url,
		"--set-file",
		"policy.clusters.aws.ca="+api.ca,
		"--set-json",
		`policy.rules=[{"subjects": ["aws:system:serviceaccount:coordd:coordd-job"], "names": ["extra/*", "@extra/*"], "verbs": ["acquire"], "max-percent": 50, "max-ttl": "1m"}]`,
	)
	chartRelease{objects: all}.writeConfigMap(t, "coordd-policy", dir)
	run(t, nil, coordd, "cert", "ca", "--dir", dir)
	run(t, nil, coordd, "cert", "member", "n1", "--host", "127.0.0.1", "--dir", dir)
	start(t, nil, coordd, "serve", "--name", "n1", "--bootstrap", "--listen", address,
		"--http", "off", "--data-dir", dir+"/n1",
		"--cert", dir+"/n1.pem", "--key", dir+"/n1.key", "--ca", dir+"/ca.pem", "--policy", dir+"/policy.yaml")
	for _, c := range []struct {
		account, args string
		want          int
	}{
		{"coordd-job", "run example --wait 1m -- true", 0},
		{"coordd-job", "run example-2 -- true", 77},
		{"coordd-job", "lease list extra/", 0},
		{"coordd-job", "run extra/1 --ttl 1m -- true", 0},
		{"coordd-viewer", "lease list", 0},
		{"coordd-viewer", "member transfer-leadership n1", 77},
		{"coordd-admin", "run example -- true", 77},
		{"coordd-admin", "member transfer-leadership n1", 0},
	} {
		token := writeTemp(t, "token", api.token(t, c.account, "coordd"))
		env := []string{"COORDD_ADDR=" + address, "COORDD_CA=" + dir + "/ca.pem", "COORDD_AUTH_TOKEN_FILE=" + token}
		cmd := command(t.Context(), env, append([]string{coordd}, strings.Fields(c.args)...)...)
		if out, err := cmd.CombinedOutput(); cmd.ProcessState.ExitCode() != c.want {
			t.Errorf("%s as %s: got %v, %s; want exit code %d", c.args, c.account, err, out, c.want)
		}
	}
}
