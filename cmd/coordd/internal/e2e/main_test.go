package e2e

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/coordd/coordd/cmd/coordd/internal/app"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/testing/emulator/azuritelocal"
	"github.com/coordd/coordd/internal/testing/emulator/cosmoslocal"
	"github.com/coordd/coordd/internal/testing/emulator/dynamolocal"
	"github.com/coordd/coordd/internal/testing/emulator/sqllocal"
	"github.com/coordd/coordd/internal/testing/tier"
)

// asCoordd makes the test binary act as coordd. Unlike a separate build, it then includes the race
// detector whenever the test does.
const asCoordd = "TEST_RUNS_AS_COORDD"

func TestMain(m *testing.M) {
	if os.Getenv(asCoordd) != "" {
		app.Main()
	}
	if signal.Ignored(syscall.SIGHUP) { // under nohup, child processes would inherit that
		signal.Notify(make(chan os.Signal, 1), syscall.SIGHUP)
	}
	for _, v := range os.Environ() { // isolate the tests from the caller's settings
		if name, _, _ := strings.Cut(v, "="); strings.HasPrefix(name, "COORDD_") {
			os.Unsetenv(name)
		}
	}
	os.Setenv("AWS_ACCESS_KEY_ID", "local")
	os.Setenv("AWS_SECRET_ACCESS_KEY", "local")
	os.Setenv("AWS_CONFIG_FILE", os.DevNull)
	os.Setenv("AWS_SHARED_CREDENTIALS_FILE", os.DevNull)
	tier.SetParallelism(128) // the pools below set the real limits
	code := sqllocal.Main(azuritelocal.Main(cosmoslocal.Main(dynamolocal.Main(m)))).Run()
	if built.dir != "" {
		os.RemoveAll(built.dir)
	}
	os.Exit(code)
}

// pool limits how many integration tests of one kind run at once. The limits keep about one core busy
// without the race detector. With it, use -run to select a few tests, or the soak tier.
type pool chan struct{}

var (
	light = make(pool, tier.Size(4, 1)) // tests that mostly wait
	sites = make(pool, tier.Size(2, 1)) // the same in TestTwoSites, whose clusters are sensitive to load
	heavy = make(pool, 1)               // tests that generate load
)

// integration marks t as an integration test and runs it in parallel, within the limit of p.
func integration(t *testing.T, p pool) {
	t.Helper()
	tier.Require(t, tier.Integration)
	t.Parallel()
	binary(t)
	p.enter(t)
}

// enter waits for a slot, and holds it until t ends.
func (p pool) enter(t *testing.T) {
	p <- struct{}{}
	t.Cleanup(func() { <-p })
}

// testEnv maps a test's name to the environment of its processes, a []string.
var testEnv sync.Map

// setenv sets a variable for the processes of t and its subtests. Unlike t.Setenv, it works in
// parallel tests.
func setenv(t *testing.T, name, value string) {
	testEnv.Store(t.Name(), append(environ(t), name+"="+value))
	t.Cleanup(func() { testEnv.Delete(t.Name()) })
}

// environ returns the environment for a process of t.
func environ(t testing.TB) []string {
	for name := t.Name(); name != "."; name = filepath.Dir(name) {
		if env, ok := testEnv.Load(name); ok {
			return slices.Clone(env.([]string))
		}
	}
	return os.Environ()
}

// built is the binary that all black-box tests share. once guards the other fields.
var built struct {
	once sync.Once
	dir  string
	err  error
}

// binary returns the path of coordd, built from this source at the first call.
func binary(t testing.TB) string {
	t.Helper()
	built.once.Do(func() {
		if built.dir, built.err = os.MkdirTemp("", "coordd-test-"); built.err != nil {
			return
		}
		build := exec.Command("go", "build", "-ldflags=-s -w", "-o", built.dir, "../..")
		build.Env = append(os.Environ(), "CGO_ENABLED=0") // as make build does, whose cache it shares
		if out, err := build.CombinedOutput(); err != nil {
			built.err = fmt.Errorf("%w\n%s", err, out)
		}
	})
	if built.err != nil {
		t.Fatalf("build coordd: %v", built.err)
	}
	return filepath.Join(built.dir, "coordd")
}

// selfCommand returns a command that runs the test binary as coordd.
func selfCommand(t testing.TB, args ...string) *exec.Cmd {
	t.Helper()
	path, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command(path, args...)
	cmd.Env = append(environ(t), asCoordd+"=1")
	return cmd
}

type result struct {
	code           int
	stdout, stderr string
}

// inProcess runs a command line in this process.
func inProcess(t *testing.T, args ...string) result {
	t.Helper()
	var stdout, stderr bytes.Buffer
	code := cli.Execute(t.Context(), app.NewRoot(), args, strings.NewReader(""), &stdout, &stderr)
	return result{code, stdout.String(), stderr.String()}
}

// soakRaceCommand is selfCommand in the soak tier, and runs the built binary otherwise. Several
// clusters under the race detector overload two cores and lose their leases.
func soakRaceCommand(t testing.TB, args ...string) *exec.Cmd {
	t.Helper()
	if tier.Enabled(tier.Soak) {
		return selfCommand(t, args...)
	}
	cmd := exec.Command(binary(t), args...)
	cmd.Env = environ(t)
	return cmd
}
