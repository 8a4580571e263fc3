package e2e

import (
	"errors"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/pki"
	"github.com/coordd/coordd/internal/testing/oidctest"
	"github.com/coordd/coordd/internal/testing/ports"
)

// serveTLS starts a one-member cluster. It runs under nohup, which must not disable reloads.
func serveTLS(t *testing.T, own certFiles, flags ...string) (*process, string) {
	config := oneMember(t)
	config.memberCert = own.forAll
	config.flags = flags
	config.program = func(t testing.TB, args ...string) *exec.Cmd {
		return commandOf(t, "nohup", append([]string{binary(t)}, args...)...)
	}

	c := newCluster(t, config)
	c.start(0)
	return c.members[0], c.addrs[0]
}

func TestPolicyAppliesToCommandsAndReloads(t *testing.T) {
	integration(t, light)
	ca, issuer := newCertAuthority(t), oidctest.Start(t)
	policy := func(prefix string) string {
		return "issuers: [" + issuer.Config("k8s") + `]
rules:
  - {subjects: ["k8s:job"], names: [` + prefix + `*], verbs: [acquire]}
  - {subjects: ["cert:ops"], names: ["*"], verbs: [admin]}`
	}
	file, own := tempFile(t, policy("billing/")), ca.issue("n1")
	member, addr := serveTLS(t, own, "--policy", file)
	reload := func(text, logged string) {
		t.Helper()
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		member.waitOutput(logged, time.Minute)
	}
	dir, _ := os.Getwd()
	token, _ := filepath.Rel(dir, tempFile(t, issuer.Token("job", time.Hour)+"\n"))
	job := []string{"--addr", addr, "--ca", own.ca, "--auth-token-file", token}
	run := func(name string) result { // the nested command needs the settings, from another directory
		return command(t, slices.Concat([]string{"run", name}, job,
			[]string{"--", "sh", "-c", `cd /dev && "$0" lease get ` + name, binary(t)})...)
	}
	wantFailure(t, run("reports/daily"), cli.ExitDenied, `k8s:job lacks acquire on "reports/daily"`)
	member.signal(syscall.SIGHUP)
	member.waitOutput("reloaded the policy", time.Minute)
	reload("rules: [", "the previous one stays in effect")
	reload(policy("reports/")+"\nrevoked: [member:n1]", "revokes this member's own certificate")
	if got := run("billing/nightly"); got.code != 0 {
		t.Errorf("after an invalid policy: got %+v, want success", got)
	}
	holder := launch(t, slices.Concat([]string{"run", "billing/long", "--ttl", "6s"}, job,
		[]string{"--", "sh", "-c", "echo started; exec sleep 900"})...)
	holder.waitOutput("started", time.Minute)
	reload(policy("reports/"), "")
	holder.waitOutput("not renewed in time: permission denied", time.Minute)
	wantFailure(t, run("billing/nightly"), cli.ExitDenied, "lacks acquire")

	wantFailure(t, command(t, append([]string{"member", "transfer-leadership", "n1"}, job...)...), cli.ExitDenied,
		"lacks admin on all names")
	ops, err := pki.Client(ca.dir, "ops", time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	admin := selfCommand(t, "member", "transfer-leadership", "n1",
		"--addr", ports.Address(t)+","+addr, "--cert", ops.Cert, "--key", ops.Key, "--ca", ops.CA)
	admin.Env = append(admin.Env, "COORDD_AUTH_TOKEN_FILE="+token) // the flags override it
	if out, err := admin.CombinedOutput(); err != nil {
		t.Errorf("remote admin command: %v: %s", err, out)
	}
	asOps := []string{"--addr", addr, "--cert", ops.Cert, "--key", ops.Key, "--ca", ops.CA}
	transfer := func(id string) result {
		return command(t, slices.Concat([]string{"member", "transfer-leadership", "n1", "--cluster-id", id}, asOps)...)
	}
	refused := transfer(strings.Repeat("1", 32))
	wantFailure(t, refused, cli.ExitUsage, "wrong cluster")
	for _, id := range regexp.MustCompile(`[0-9a-f]{32}`).FindAllString(refused.stderr, -1) {
		if got := transfer(id); (got.code == 0) == strings.HasPrefix(id, "11111111") {
			t.Errorf("with the ID %s: got %+v, want success only with the member's own", id, got)
		}
	}
	secret := issuer.Token("job", time.Hour)
	if got := command(t, "status", "--ca", own.ca, "--auth-token-file", secret); got.code != cli.ExitUsage ||
		strings.Contains(got.stderr, secret[:40]) {
		t.Errorf("a token instead of its file: got %+v, want a usage error without the token", got)
	}
	member.waitOutput("subject=cert:ops", time.Minute)
}

func TestAdminCommandRefusesTwoClusters(t *testing.T) {
	integration(t, light)
	own := newCertAuthority(t).issue("n1")
	var addrs []string
	for range 2 {
		_, addr := serveTLS(t, own)
		addrs = append(addrs, addr)
		if got := command(t, slices.Concat([]string{"run", "job", "--addr", addr}, own.flags(),
			[]string{"--", "true"})...); got.code != 0 {
			t.Fatalf("got %+v, want a cluster that serves", got)
		}
	}
	wantFailure(
		t,
		command(t, slices.Concat([]string{"member", "transfer-leadership", "n1", "--addr", strings.Join(addrs, ",")},
			own.flags())...),
		cli.ExitUsage,
		"2 clusters",
	)

	// A job that holds its lease at neither of them.
	both := strings.Join(addrs, ",")
	nested := selfCommand(
		t,
		slices.Concat([]string{"member", "transfer-leadership", "n1", "--addr", both}, own.flags())...)
	nested.Env = append(nested.Env, "COORDD_JOB_CLUSTER="+strings.Repeat("1", 32)+"@"+both)
	if out, err := nested.CombinedOutput(); err == nil || !strings.Contains(string(out), "wrong cluster") {
		t.Errorf("inside a job: got %q, %v, want a refusal", out, err)
	}
}

func TestExpiredCertificateIsReported(t *testing.T) {
	integration(t, light)
	binary(t) // before the certificate's time starts
	ca := newCertAuthority(t)
	own, clientFiles := ca.issueFor("n1", 12*time.Second), ca.issue("client")
	monitor := ports.Address(t)
	member, addr := serveTLS(t, own, "--metrics", monitor)
	waitReadiness := func(want int) {
		t.Helper()
		eventually(t, time.Minute, "readiness to change", func() bool {
			return get(t, "http://"+monitor+"/readyz").status == want
		})
	}
	waitReadiness(http.StatusOK)
	if body := get(t, "http://"+monitor+"/metrics").body; !strings.Contains(body,
		"coordd_certificate_expiry_timestamp_seconds ") ||
		strings.Contains(body, "coordd_certificate_expiry_timestamp_seconds 0\n") {
		t.Error("the metrics lack the time of expiry")
	}
	if err := os.WriteFile(own.cert, []byte("corrupt"), 0o600); err != nil {
		t.Fatal(err)
	}
	waitReadiness(http.StatusServiceUnavailable)
	member.waitOutput("replace its files", time.Minute)
	member.waitOutput("use a PEM certificate", time.Minute)
	wantFailure(t, command(t, append([]string{"lease", "get", "x", "--addr", addr}, clientFiles.flags()...)...),
		cli.ExitUsage, `certificate "CN=n1" expired on`)

	if err := errors.Join(os.Remove(own.cert), os.Remove(own.key)); err != nil {
		t.Fatal(err)
	}
	ca.issue("n1")
	waitReadiness(http.StatusOK)
}
