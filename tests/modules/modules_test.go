// Package modules tests that an outside application can import each published module.
package modules

import (
	"archive/zip"
	"bytes"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"strings"
	"testing"

	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/internal/version"
)

const (
	rootModule = "github.com/coordd/coordd"
	rootDir    = "../.."
)

var (
	published = []string{".", "tokens/guard/s3", "tokens/guard/blob", "tokens/guard/cosmos", "client/k8slock"}
	release   = "v" + version.Release
)

func TestApplicationsCanImportEachModule(t *testing.T) {
	tier.Require(t, tier.Soak)
	proxy := t.TempDir()
	for _, dir := range published {
		publish(t, proxy, dir)
	}
	// A private module cache keeps the unreleased version out of the real one. The real cache
	// serves as a second proxy, which avoids most downloads.
	env := []string{
		fmt.Sprintf("GOPROXY=file://%s,file://%s/cache/download,%s",
			proxy, runGo(t, ".", nil, "env", "GOMODCACHE"), runGo(t, ".", nil, "env", "GOPROXY")),
		"GOMODCACHE=" + t.TempDir(), "GOSUMDB=off", "GOWORK=off", "GOFLAGS=-modcacherw -buildvcs=false",
	}

	for _, pkg := range append([]string{"node", "client"}, published[1:]...) {
		t.Run(pkg, func(t *testing.T) {
			module := path.Join(rootModule, pkg)
			if !strings.Contains(pkg, "/") {
				module = rootModule
			}
			mod := fmt.Sprintf("module example.com/app\ngo 1.26.0\nrequire %s %s\n", module, release)
			src := fmt.Sprintf("package app\nimport _ %q\n", path.Join(rootModule, pkg))
			app := t.TempDir()
			writeFile(t, filepath.Join(app, "go.mod"), []byte(mod))
			writeFile(t, filepath.Join(app, "app.go"), []byte(src))
			runGo(t, app, env, "mod", "tidy")
			runGo(t, app, env, "list", "-deps", ".")
			if tier.Enabled(tier.Soak) { // compiling the SDKs from a new module cache takes minutes
				runGo(t, app, env, "build", "-trimpath", ".")
			}
		})
	}
}

// publish adds the module in dir to a file proxy. See https://go.dev/ref/mod#goproxy-protocol.
func publish(t *testing.T, proxy, dir string) {
	t.Helper()
	module, files := path.Join(rootModule, dir), os.DirFS(filepath.Join(rootDir, dir))
	base := filepath.Join(proxy, module, "@v", release)
	var buf bytes.Buffer
	archive := zip.NewWriter(&buf)
	err := fs.WalkDir(files, ".", func(name string, d fs.DirEntry, err error) error {
		if err != nil || name == "." {
			return err
		}
		if d.IsDir() {
			if _, err := fs.Stat(files, name+"/go.mod"); err == nil || name == ".git" || name == "bin" {
				return fs.SkipDir
			}
			return nil
		}
		data, err := fs.ReadFile(files, name)
		if err != nil {
			return err
		}
		if name == "go.mod" {
			writeFile(t, base+".mod", data)
		}
		w, err := archive.Create(module + "@" + release + "/" + name)
		if err == nil {
			_, err = w.Write(data)
		}
		return err
	})
	if err == nil {
		err = archive.Close()
	}
	if err != nil {
		t.Fatal(err)
	}
	writeFile(t, base+".zip", buf.Bytes())
	writeFile(t, base+".info", fmt.Appendf(nil, `{"Version":%q}`, release))
}

func writeFile(t *testing.T, name string, data []byte) {
	t.Helper()
	if err := os.MkdirAll(filepath.Dir(name), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(name, data, 0o644); err != nil {
		t.Fatal(err)
	}
}

func runGo(t *testing.T, dir string, env []string, args ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "go", args...)
	cmd.Dir, cmd.Env = dir, append(os.Environ(), env...)
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("go %s: %v\n%s", strings.Join(args, " "), err, out)
	}
	return strings.TrimSpace(string(out))
}
