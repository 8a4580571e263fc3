package e2e

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
)

func TestRunReadsConfigAfterName(t *testing.T) {
	t.Setenv("COORDD_CONFIG", "overridden.yaml")
	file := tempFile(t, "cert: c.pem\n")
	wantFailure(t, inProcess(t, "run", "job", "--config", file, "--", "true"), cli.ExitUsage, "--cert is from "+file)
}

func TestRunDirUsage(t *testing.T) {
	file := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(file, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	linked := t.TempDir()
	if err := os.Symlink(file, filepath.Join(linked, "link")); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		args []string
		want string
	}{
		{[]string{"--restore", "any"}, "require --checkpoint-dir"},
		{[]string{"--checkpoint-dir", file, "--restore", "some"}, "complete or any"},
		{[]string{"--checkpoint-dir", file, "--restore-wait", "0s"}, "invalid --restore-wait 0s"},
		{[]string{"--checkpoint-dir", file, "--checkpoint-key", "a b"}, "key"},
		{[]string{"--checkpoint-dir", file, "--confirm", "most"}, "two-sites"},
		{[]string{"--checkpoint-dir", file}, "not a directory"},
		{[]string{"--checkpoint-dir", linked}, "link is a symbolic link"},
		{[]string{"--checkpoint-dir", filepath.Join(linked, "no", "such")}, "no such file"},
	} {
		args := append(append([]string{"run", "--addr", nowhere}, c.args...), "job", "true")
		got := inProcess(t, args...)
		if got.code != cli.ExitUsage || !strings.Contains(got.stderr, c.want) || strings.Count(got.stderr, "\n") != 1 {
			t.Errorf("%s: got %+v, want code %d and one line with %q", args, got, cli.ExitUsage, c.want)
		}
	}
}

func TestRunUsage(t *testing.T) {
	for _, c := range []struct{ args, want string }{
		{"run", "NAME"},
		{"run job", "COMMAND"},
		{"run job --once= true", `invalid key ""`},
		{"run job --once -- true", `invalid --once "--"`},
		{"run job --no-retry true", "--no-retry requires --once"},
		{"run job --once a --elect true", "mutually exclusive"},
		{"run job --schedule= true", `invalid schedule ""`},
		{"run job --schedule @daily --once a true", "remove --once and --elect"},
		{"run job --schedule @daily --elect true", "remove --once and --elect"},
		{"run job --slots 0 true", "invalid --slots 0: want from 1 to 64"},
		{"run job --slots 65 true", "invalid --slots 65"},
		{"run job --slots 2 --once a true", "remove --once and --schedule"},
		{"run job --slots 2 --schedule @daily true", "remove --once and --schedule"},
		{"run job --slots 2 --checkpoint-dir state true", "remove --checkpoint-dir"},
		{"cron job @daily --slots 2 -- true", "unknown flag"},
		{"cron job 0 2 * * * -- true", "a quoted SCHEDULE"},
		{"cron job @daily true", "-- and a COMMAND"},
		{"cron job @daily --", "-- and a COMMAND"},
		{"cron job nightly -- true", `invalid schedule "nightly"`},
		{"cron job @daily --once a -- true", "unknown flag"},
		{"cron job @daily --catch-up -1 -- true", "invalid --catch-up -1"},
		{"cron job @daily --retries -1 -- true", "invalid --retries -1"},
		{"cron job @daily --retries 1 --no-retry -- true", "invalid --retries 1"},
		{"cron job @daily --start-delay -1s -- true", "invalid --start-delay -1s"},
		{"cron job @daily --retry-delay 0s -- true", "invalid --retry-delay 0s"},
		{"run job --tll 5s true", "did you mean --ttl?"},
		{"run @job true", `invalid name "@job"`},
		{"run --ttl 2s job true", "invalid --ttl 2s: want from 3s to 5m0s"},
		{"run --ttl 6m job true", "invalid --ttl 6m0s: want from 3s to 5m0s"},
		{"run --ttl 3.0005s job true", "whole milliseconds"},
		{"run --ttl 9s --kill-after 4s job true", "invalid --kill-after 4s: want from 0s to a third of the TTL, 3s"},
		{"run --kill-after -1s job true", "invalid --kill-after -1s"},
		{"run --wait soon job true", "forever"},
		{"run --wait -1s job true", "forever"},
		{"run --held-exit 256 job true", "want from 0 to 255"},
		{"run --at-least -1s job true", "invalid --at-least -1s: want more than 0s"},
		{"run --at-most -1s job true", "invalid --at-most -1s: want more than 0s"},
		{"run --at-least 2h --at-most 1h job true", "invalid --at-least 2h0m0s: it exceeds --at-most 1h0m0s"},
		{"run --elect --wait 0 job true", "remove --wait and --held-exit"},
		{"run job --elect --wait forever true", "remove --wait and --held-exit"},
		{"run --elect --held-exit 75 job true", "remove --wait and --held-exit"},
		{"run --timeout 0s job true", "--timeout"},
		{"run --addr nowhere job true", "host:port"},
	} {
		got := inProcess(t, strings.Fields(c.args)...)
		if got.code != cli.ExitUsage || !strings.Contains(got.stderr, c.want) || strings.Count(got.stderr, "\n") != 1 {
			t.Errorf("%s: got %+v, want code %d and one line with %q", c.args, got, cli.ExitUsage, c.want)
		}
	}
	if got := inProcess(t, "run", "job ", "true"); got.code != cli.ExitUsage {
		t.Errorf("a name with a trailing space: got %+v, want code %d", got, cli.ExitUsage)
	}
	got := inProcess(t, "run", "job", "--help")
	for _, want := range []string{"COORDD_FENCING_TOKEN", "--at-least", "--at-most", "--elect"} {
		if got.code != 0 || !strings.Contains(got.stdout, want) {
			t.Errorf("--help: got %+v, want it to contain %s", got, want)
		}
	}
	t.Setenv("COORDD_WAIT", "1m")
	if got := inProcess(t, "run", "--elect", "job", "true"); got.code != cli.ExitUsage ||
		!strings.Contains(got.stderr, "--wait is from COORDD_WAIT") {
		t.Errorf("got %+v, want code %d and where --wait comes from", got, cli.ExitUsage)
	}
}

// The cluster is unreachable, so these exit codes show that the lookup comes first.
func TestRunChecksCommandBeforeAcquire(t *testing.T) {
	dir := t.TempDir()
	plain := filepath.Join(dir, "plain")
	if err := os.WriteFile(plain, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", dir)
	for _, c := range []struct {
		command string
		want    int
	}{
		{"no-such-command", cli.ExitNotFound},
		{"plain", cli.ExitNotExecutable},
		{plain, cli.ExitNotExecutable},
		{dir, cli.ExitNotExecutable},
		{filepath.Join(dir, "missing"), cli.ExitNotFound},
		{filepath.Join(plain, "missing"), cli.ExitNotFound},
	} {
		got := inProcess(t, "run", "--addr", nowhere, "job", "--", c.command)
		if got.code != c.want || strings.Count(got.stderr, "\n") != 1 ||
			!strings.Contains(got.stderr, filepath.Base(c.command)) {
			t.Errorf("%s: got %+v, want code %d and one line", c.command, got, c.want)
		}
	}
}
