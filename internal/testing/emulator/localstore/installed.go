package localstore

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
)

// ErrMissing means that a program or file that a store needs is not installed.
var ErrMissing = errors.New("run make deps")

// envDepsDir overrides the directory that `make deps` installs into.
const envDepsDir = "COORDD_DEPS"

// depsDir is read at startup because a TestMain may clear the environment.
var depsDir = os.Getenv(envDepsDir)

// Dependency returns the full path of a file or directory that `make deps` installed.
func Dependency(name string) (string, error) {
	dir := depsDir
	if dir == "" {
		cache, err := os.UserCacheDir()
		if err != nil {
			return "", fmt.Errorf("cannot locate %s (set %s): %w", name, envDepsDir, err)
		}
		dir = filepath.Join(cache, "coordd")
	}

	path := filepath.Join(dir, name)
	if _, err := os.Stat(path); err != nil {
		return "", fmt.Errorf("%s not found: %w", path, ErrMissing)
	}
	return path, nil
}

// LookPath searches for a program in PATH, then in the directories that match patterns. If a
// pattern matches several directories, the last in sorted order wins.
func LookPath(name string, patterns ...string) (string, error) {
	if path, err := exec.LookPath(name); err == nil {
		return path, nil
	}
	for _, p := range patterns {
		if found, _ := filepath.Glob(filepath.Join(p, name)); len(found) > 0 {
			return slices.Max(found), nil
		}
	}
	return "", fmt.Errorf("program %s not found: %w", name, ErrMissing)
}
