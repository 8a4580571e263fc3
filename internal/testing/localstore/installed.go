package localstore

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
)

// ErrMissing: a part of a store is not on this machine.
var ErrMissing = errors.New("make deps fetches it")

// folderVariable is where make deps puts what it fetches, if not in the cache.
const folderVariable = "COORDD_DEPS"

// base is as it was when the process began, like stores.
var base = os.Getenv(folderVariable)

// Dependency returns the path of what make deps has fetched, a file or a folder, which is given
// relative to where it fetches to.
func Dependency(name string) (string, error) {
	folder := base
	if folder == "" {
		cache, err := os.UserCacheDir()
		if err != nil {
			return "", fmt.Errorf("no folder to look for %s in, set %s: %w", name, folderVariable, err)
		}
		folder = filepath.Join(cache, "coordd")
	}
	path := filepath.Join(folder, name)
	if _, err := os.Stat(path); err != nil {
		return "", fmt.Errorf("no %s on this machine: %w", path, ErrMissing)
	}
	return path, nil
}

// LookPath returns the path of a program, which may also be in one of the folders that
// patterns match, the last of them.
func LookPath(name string, patterns ...string) (string, error) {
	if path, err := exec.LookPath(name); err == nil {
		return path, nil
	}
	for _, p := range patterns {
		found, _ := filepath.Glob(filepath.Join(p, name))
		slices.Sort(found)
		if n := len(found); n > 0 {
			return found[n-1], nil
		}
	}
	return "", fmt.Errorf("no program %s on this machine: %w", name, ErrMissing)
}
