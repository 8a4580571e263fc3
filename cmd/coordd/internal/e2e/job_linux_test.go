package e2e

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
)

func TestJobCommands(t *testing.T) {
	integration(t, light)
	addr, config := devCluster(t), filepath.Join(t.TempDir(), "client.yaml")
	noError(t, os.WriteFile(config, []byte("site: aws\n"), 0o600)) // it must not become remove --site
	want := func(code int, output, line string) {
		t.Helper()
		got := command(t, slices.Insert(strings.Fields(line), 2, "--addr", addr, "--config", config)...)
		if got.code != code || !regexp.MustCompile(output).MatchString(got.stdout+got.stderr) {
			t.Errorf("%s: got %+v, want code %d and %s", line, got, code, output)
		}
	}
	for _, verb := range []string{"show", "runs", "pause", "resume", "trigger", "cancel", "remove"} {
		want(cli.ExitUsage, `"typo"`, "job "+verb+" typo")
	}
	want(1, "no job to check", "job list typo --check")
	want(1, "", "run bill --schedule @daily -- false")
	want(1, `coordd: job "bill" `, "job list --check")
	want(0, `(?s)\naws +external +20.*last failure .*failed \(exit 1\)`, "job show bill")
	want(cli.ExitUsage, "no coordd cron", "job trigger bill")
	want(cli.ExitUsage, "both --from and --to", "job trigger bill --from 2026-01-01")
	want(cli.ExitUsage, "want a time", "job trigger bill --time=")
	want(0, "no site retries it", "job cancel bill")
	want(0, "until 20.*: upgrade", "job pause bill --for 1h --reason upgrade")
	want(0, "bill +paused", "job list --check")
	want(0, "resumed", "job resume bill")
	launch(t, "run", "bill", "--addr", addr, "--", "sleep", "60").waitOutput("a run without a key", time.Minute)
	if got := command(t, "__complete", "job", "show", "--addr", addr, "b"); !strings.HasPrefix(got.stdout, "bill\n") {
		t.Errorf("completion: got %+v", got)
	}
	want(cli.ExitUsage, "--site is empty", "job remove bill --site=")
	want(0, `removed site "aws"`, "job remove bill --site aws")
	want(0, `removed job "bill"`, "job remove bill")
	want(0, `(?s)job cancel bill.*job pause bill by anonymous from 127\S+ for 1h0m0s: upgrade.*job remove bill`,
		"events --output=text")
}
