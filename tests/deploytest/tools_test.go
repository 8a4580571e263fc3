package deploytest

import (
	"bytes"
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"
)

// root is the repository's directory.
var root, _ = filepath.Abs("../..")

// coordd is the static binary that make test-deploy builds first.
var coordd = filepath.Join(root, "bin", "coordd")

// require skips the test outside make test-deploy, and fails it if a program is missing.
func require(t *testing.T, programs ...string) {
	t.Helper()
	if os.Getenv("COORDD_TEST_DEPLOY") == "" {
		t.Skip("run make test-deploy")
	}
	for _, p := range programs {
		if _, err := exec.LookPath(p); err != nil {
			t.Fatalf("%s is not installed: run scripts/deploy-tools", p)
		}
	}
}

// command returns a command that runs in root with extra environment variables.
func command(ctx context.Context, env []string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Dir, cmd.Env, cmd.WaitDelay = root, append(os.Environ(), env...), 10*time.Second
	return cmd
}

// run returns a command's standard output, and ends the test if the command fails.
func run(t *testing.T, env []string, args ...string) string {
	t.Helper()
	var stdout, stderr bytes.Buffer
	cmd := command(t.Context(), env, args...)
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	if err := cmd.Run(); err != nil {
		t.Fatalf("%v: %v\n%s%s", args, err, &stdout, &stderr)
	}
	return stdout.String()
}

// start runs a server until the test ends, and logs its output if the test fails.
func start(t *testing.T, env []string, args ...string) *exec.Cmd {
	t.Helper()
	var output bytes.Buffer
	cmd := command(t.Context(), env, args...)
	cmd.Stdout, cmd.Stderr = &output, &output
	cmd.Cancel = func() error { return cmd.Process.Signal(os.Interrupt) }
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if _ = cmd.Wait(); t.Failed() {
			t.Logf("output of %v:\n%s", args, &output)
		}
	})
	return cmd
}

// eventually waits until check succeeds.
func eventually(t *testing.T, check func() error) {
	t.Helper()
	deadline := time.Now().Add(2 * time.Minute)
	tick := time.NewTicker(200 * time.Millisecond)
	defer tick.Stop()
	for err := check(); err != nil; err = check() {
		if time.Now().After(deadline) {
			t.Fatal(err)
		}
		<-tick.C
	}
}
