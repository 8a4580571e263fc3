// Package python runs the Python package's code in tests, with the interpreter that `make deps` prepares.
package python

import (
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
)

// Run runs a program and returns its output without the final newline. It fails t if the program
// fails. The program has coordd imported, and finds args in sys.argv[1:].
func Run(t testing.TB, program string, args ...string) string {
	t.Helper()
	cmd := command(t, append([]string{"-c", "import coordd, sys\n" + program}, args...)...)

	var stderr strings.Builder
	cmd.Stderr = &stderr

	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("python: %v\n%s%s", err, out, &stderr)
	}
	return strings.TrimSuffix(string(out), "\n")
}

// TestStore runs a file in client/python/tests/stores with pytest, against the store at url.
func TestStore(t testing.TB, file, url string) {
	t.Helper()

	// The parent directory's conftest.py would remove the variable.
	cmd := command(t, "-m", "pytest", "-qx", "--tb=short", "-p", "no:cacheprovider", "--noconftest",
		"tests/stores/"+file)
	cmd.Env = append(cmd.Env, "COORDD_TEST_STORE="+url)

	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("pytest: %v\n%s", err, out)
	}
}

func command(t testing.TB, args ...string) *exec.Cmd {
	_, file, _, _ := runtime.Caller(0)
	root := filepath.Join(filepath.Dir(file), "../../..")

	cmd := exec.CommandContext(t.Context(), filepath.Join(root, "scripts/python"), args...)
	cmd.Dir = filepath.Join(root, "client/python")
	cmd.Env = append(os.Environ(), "no_proxy=*")
	return cmd
}
