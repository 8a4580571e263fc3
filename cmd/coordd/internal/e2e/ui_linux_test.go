package e2e

import (
	"io"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/pki"
	"github.com/coordd/coordd/internal/testing/oidctest"
)

// startUI runs coordd ui with a browser that records its arguments. It returns the link, and those arguments.
func startUI(t *testing.T, flags ...string) (ui *process, link, opened string) {
	dir := t.TempDir()
	record := filepath.Join(dir, "opened")
	noError(t, os.WriteFile(filepath.Join(dir, "xdg-open"), []byte("#!/bin/sh\necho \"$@\" >"+record+"\n"), 0o700))

	cmd := commandOf(t, binary(t), append([]string{"ui"}, flags...)...)
	cmd.Env = append(cmd.Env, "PATH="+dir, "TMPDIR="+dir)
	ui = startProcess(t, cmd)
	ui.waitOutput("Ctrl-C", time.Minute)

	eventually(t, time.Minute, "the browser starts", func() bool {
		text, _ := os.ReadFile(record)
		opened = strings.TrimSpace(string(text))
		return opened != ""
	})
	return ui, regexp.MustCompile(`http://127\.0\.0\.1:\S+`).FindString(ui.out.String()), opened
}

// browse sends a request for a path relative to link. host overrides the Host header unless it is empty.
func browse(t *testing.T, method, link, path, host string) (status int, body string) {
	t.Helper()

	base, err := url.Parse(link)
	noError(t, err)
	target, err := base.Parse(path)
	noError(t, err)

	request, err := http.NewRequestWithContext(t.Context(), method, target.String(), nil)
	noError(t, err)
	request.Host = host

	response, err := (&http.Client{Timeout: time.Minute}).Do(request)
	noError(t, err)
	defer response.Body.Close()

	text, err := io.ReadAll(response.Body)
	noError(t, err)
	return response.StatusCode, string(text)
}

func TestUIServesOnlyReadsToItsOwner(t *testing.T) {
	integration(t, light)
	ca := newCertAuthority(t)
	policy := tempFile(t, `rules: [{subjects: ["cert:ops"], names: ["billing/*"], verbs: [acquire]}]`)
	_, addr := serveTLS(t, ca.issue("n1"), "--policy", policy)
	ops, err := pki.Client(ca.dir, "ops", time.Hour)
	noError(t, err)
	ui, link, opened := startUI(
		t,
		append(certFiles{ops.Cert, ops.Key, ops.CA}.flags(), "--addr", addr, "--timeout", "1m")...)

	eventually(t, time.Minute, "the page can list leases", func() bool {
		status, _ := browse(t, "GET", link, "../v1/leases", "")
		return status == http.StatusOK
	})

	for _, c := range []struct {
		method, path, host string
		want               int
	}{
		{"GET", "app.js", "", http.StatusOK},
		{"GET", "../v1/status?verdict=true", "localhost:8080", http.StatusOK},
		{"GET", "../v1/queue?name=billing/a", "", http.StatusOK},
		{"GET", "../v1/queue?name=other", "", http.StatusForbidden},
		{"GET", "../v1/status", "evil.example:80", http.StatusForbidden},
		{"GET", "/", "", http.StatusForbidden},
		{"GET", "/v1/status", "", http.StatusForbidden},
		{"GET", "/" + strings.Repeat("A", 26) + "/v1/status", "", http.StatusForbidden},
		{"GET", "../v1/checkpoint?lease=billing/a", "", http.StatusNotFound},
		{"POST", "../v1/acquire", "", http.StatusNotFound},
		{"POST", "../v1/job/pause", "", http.StatusNotFound},
	} {
		if got, body := browse(t, c.method, link, c.path, c.host); got != c.want {
			t.Errorf("%+v: got %d: %s", c, got, body)
		}
	}

	// The browser's command line must have only the name of a private file.
	info, err := os.Stat(opened)
	noError(t, err)
	redirect, err := os.ReadFile(opened)
	noError(t, err)
	if info.Mode().Perm() != 0o600 || !strings.Contains(string(redirect), link) {
		t.Errorf("the browser got a file with mode %v and text %s", info.Mode(), redirect)
	}

	ui.signal(syscall.SIGTERM)
	if code := ui.wait(time.Minute); code != 0 {
		t.Errorf("got exit code %d after SIGTERM", code)
	}
	if _, err := os.Stat(opened); err == nil {
		t.Errorf("%s was left behind", opened)
	}
}

func TestUIContinuesWithARenewedToken(t *testing.T) {
	integration(t, light)
	ca, issuer := newCertAuthority(t), oidctest.Start(t)
	policy := tempFile(t, "issuers: ["+issuer.Config("k8s")+`]
rules: [{subjects: ["k8s:ops"], names: ["*"], verbs: [read]}]`)
	own := ca.issue("n1")
	_, addr := serveTLS(t, own, "--policy", policy)
	token := tempFile(t, issuer.Token("ops", time.Hour))
	_, link, _ := startUI(t, "--addr", addr, "--ca", own.ca, "--auth-token-file", token, "--timeout", "1m")

	noError(t, os.WriteFile(token, []byte(issuer.Token("ops", -time.Hour)), 0o600))
	eventually(t, time.Minute, "the page gets the cause, and no request to sign in", func() bool {
		status, body := browse(t, "GET", link, "../v1/status", "")
		return status == http.StatusServiceUnavailable && strings.Contains(body, "expired")
	})

	noError(t, os.WriteFile(token, []byte(issuer.Token("ops", time.Hour)), 0o600))
	eventually(t, time.Minute, "the page continues", func() bool {
		status, _ := browse(t, "GET", link, "../v1/status", "")
		return status == http.StatusOK
	})
}

func TestUISurvivesTheLeader(t *testing.T) {
	integration(t, light)
	config := threeMembers()
	config.waitTimeout = time.Minute
	c := startCluster(t, config)
	leader, _ := c.waitLeader("a member leads")
	_, link, _ := startUI(t, "--addr", c.all())

	c.kill(leader)
	eventually(t, time.Minute, "the page shows the loss", func() bool {
		_, verdict := browse(t, "GET", link, "../v1/status?verdict=true", "")
		status, _ := browse(t, "GET", link, "../v1/leases", "")
		return strings.Contains(verdict, "DEGRADED") && status == http.StatusOK
	})
}
