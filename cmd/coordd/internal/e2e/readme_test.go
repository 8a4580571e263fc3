package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/coordd/coordd/cmd/coordd/internal/app"
	"github.com/coordd/coordd/internal/testing/tier"
)

func TestREADMEProgramRuns(t *testing.T) {
	tier.Require(t, tier.Integration)
	readme, err := os.ReadFile("../../../../README.md")
	if err != nil {
		t.Fatal(err)
	}
	blocks := regexp.MustCompile("(?s)```go\n(.*?)```").FindAllSubmatch(readme, -1)
	if len(blocks) != 1 {
		t.Fatalf("README.md has %d Go examples, want 1", len(blocks))
	}
	file := filepath.Join(t.TempDir(), "main.go")
	if err := os.WriteFile(file, blocks[0][1], 0o600); err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command("go", "run", file)
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0") // shares the build cache with make build
	const want = "working with token 4294967297\n"
	if out, err := cmd.CombinedOutput(); err != nil || !strings.Contains(string(out), want) {
		t.Errorf("got error %v and output %q, want %q", err, out, want)
	}
}

func TestDocumentedCommandsExist(t *testing.T) {
	var (
		block = regexp.MustCompile("(?s)```(?:sh|console)\n(.*?)```")
		call  = regexp.MustCompile(`(?m)^(?:\$ |ExecStart=)?(?:\S*/)?coordd ([a-z][^#|\n]*)`)
		flag  = regexp.MustCompile(`--([a-z][a-z-]+)`)
	)
	for _, file := range []string{
		"README.md", "docs/guides/operations.md", "docs/guides/tls.md", "docs/guides/security.md",
		"docs/guides/once.md", "docs/guides/crontab.md", "deploy/systemd/coordd-cron@.service",
		"docs/guides/jobs.md", "deploy/systemd/coordd.service", "deploy/systemd/nightly-job.service",
	} {
		b, err := os.ReadFile("../../../../" + file)
		if err != nil {
			t.Fatal(err)
		}
		text := strings.ReplaceAll(string(b), "\\\n", "")
		if strings.HasSuffix(file, ".md") {
			text = strings.Join(block.FindAllString(text, -1), "\n")
		}
		calls := call.FindAllStringSubmatch(text, -1)
		if len(calls) == 0 {
			t.Errorf("%s: found no commands", file)
		}
		for _, call := range calls {
			args, _, _ := strings.Cut(call[1], " -- ")
			cmd, _, err := app.NewRoot().Find(strings.Fields(args))
			if err != nil || cmd.HasSubCommands() {
				t.Errorf("%s: unknown command: coordd %s", file, args)
				continue
			}
			for _, flag := range flag.FindAllStringSubmatch(args, -1) {
				if cmd.Flags().Lookup(flag[1]) == nil {
					t.Errorf("%s: %s has no flag --%s", file, cmd.CommandPath(), flag[1])
				}
			}
		}
	}
}
