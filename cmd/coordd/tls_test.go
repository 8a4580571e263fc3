package main

import (
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/testing/ports"
)

// serveTLS starts a one-member cluster.
func serveTLS(t *testing.T, own certFiles) (*process, string) {
	addr := ports.Loopback(freePorts(t, 1))
	return launch(t, append([]string{"serve", "--name", "n1", "--bootstrap", "--listen", addr, "--data-dir", filepath.Join(t.TempDir(), "d")}, own.flags()...)...), addr
}

func TestRunPassesTLSSettingsToItsCommand(t *testing.T) {
	integration(t, light)
	ca := newCertAuthority(t)
	_, addr := serveTLS(t, ca.issue("n1"))
	files := ca.issue("client")
	dir, _ := os.Getwd()
	files.cert, _ = filepath.Rel(dir, files.cert)
	nested := []string{"--", "sh", "-c", `cd /dev && "$0" lease get job`, binary(t)}
	if got := command(t, slices.Concat([]string{"run", "job", "--addr", addr}, files.flags(), nested)...); got.code != 0 {
		t.Errorf("got %+v, want success", got)
	}
}

func TestExpiredCertificateIsReported(t *testing.T) {
	integration(t, light)
	binary(t) // before the certificate's time starts
	ca := newCertAuthority(t)
	own, clientFiles := ca.issueFor("n1", 12*time.Second), ca.issue("client")
	member, addr := serveTLS(t, own)
	waitReadiness := func(want int) {
		t.Helper()
		eventually(t, time.Minute, "readiness to change", func() bool { return get(t, httpURL(addr)+"/readyz").status == want })
	}
	waitReadiness(http.StatusOK)
	if body := get(t, httpURL(addr)+"/metrics").body; !strings.Contains(body, "coordd_certificate_expiry_timestamp_seconds ") ||
		strings.Contains(body, "coordd_certificate_expiry_timestamp_seconds 0\n") {
		t.Error("the metrics lack the time of expiry")
	}
	if err := os.WriteFile(own.cert, []byte("corrupt"), 0o600); err != nil {
		t.Fatal(err)
	}
	waitReadiness(http.StatusServiceUnavailable)
	member.waitOutput("replace its files", time.Minute)
	member.waitOutput("use a PEM certificate", time.Minute)
	wantFailure(t, command(t, append([]string{"lease", "get", "x", "--addr", addr}, clientFiles.flags()...)...), cli.ExitUsage, `certificate "CN=n1" expired on`)

	if err := errors.Join(os.Remove(own.cert), os.Remove(own.key)); err != nil {
		t.Fatal(err)
	}
	ca.issue("n1")
	waitReadiness(http.StatusOK)
}
