package deploytest

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/coordd/coordd/internal/testing/ports"
)

const imageName = "localhost/coordd"

// image is the coordd image in a container store that belongs to one test.
type image struct{ dir string }

// buildImage builds deploy/image/Containerfile. The image and its containers end with the test.
func buildImage(t *testing.T) image {
	t.Helper()
	require(t, "buildah", "podman")
	// Podman limits the length of the run directory's path, which rules out t.TempDir.
	dir, err := os.MkdirTemp("", "image")
	if err != nil {
		t.Fatal(err)
	}
	img := image{dir}
	t.Cleanup(func() {
		if out, err := command(context.Background(), nil,
			img.podman("rm", "--all", "--force", "--time", "0")...).CombinedOutput(); err != nil {
			t.Errorf("cannot remove the containers: %v\n%s", err, out)
		}
		// Podman's own cleanup processes may still be writing.
		eventually(t, func() error { return os.RemoveAll(dir) })
	})
	files := t.TempDir()
	run(t, nil, "cp", coordd, "/etc/ssl/certs/ca-certificates.crt", files)
	run(t, nil, img.tool("buildah",
		"build", "--isolation", "chroot", "-f", "deploy/image/Containerfile", "-t", imageName, files)...)
	return img
}

func (i image) tool(program string, args ...string) []string {
	return append([]string{
		program, "--root", filepath.Join(i.dir, "root"), "--runroot", filepath.Join(i.dir, "run"),
		"--storage-driver", "vfs",
	}, args...)
}

// podman returns a podman command line for the image's store, to pass to run, start or command.
func (i image) podman(args ...string) []string {
	return i.tool("podman", append([]string{
		"--cgroup-manager", "cgroupfs", "--events-backend", "none", "--tmpdir", filepath.Join(i.dir, "tmp"),
	}, args...)...)
}

// container returns a command line that runs coordd with args in the foreground, on the host's
// network, with a read-only root and no capabilities. Podman forwards signals to it. Options are
// further flags of podman run, such as --name, --env and --volume.
func (i image) container(options []string, args ...string) []string {
	return slices.Concat(i.podman("run", "--rm", "--pull", "never", "--network", "host",
		"--read-only", "--read-only-tmpfs=false", "--cap-drop", "all", "--security-opt", "no-new-privileges",
		// Podman's default limits can exceed those of a CI container.
		"--ulimit", "nofile=1024:1024", "--ulimit", "nproc=4096:4096"), options, []string{imageName}, args)
}

// succeeds returns a check for eventually that runs a command.
func succeeds(t *testing.T, args ...string) func() error {
	return func() error {
		if out, err := command(t.Context(), nil, args...).CombinedOutput(); err != nil {
			return fmt.Errorf("%v: %w\n%s", args, err, out)
		}
		return nil
	}
}

func TestImageServesFromItsVolume(t *testing.T) {
	t.Parallel()
	img, addr := buildImage(t), ports.Address(t)
	start(t, nil, img.container([]string{"--name", "n1"}, "serve", "--name", "n1", "--bootstrap", "--listen", addr,
		"--http", "off", "--data-dir", "/var/lib/coordd")...)
	eventually(t, succeeds(t, coordd, "status", "--addr", addr))

	if user := run(t, nil,
		img.podman("inspect", "--format", "{{.Config.User}}", "n1")...); strings.TrimSpace(user) != "65532:65532" {
		t.Errorf("the container runs as %q", user)
	}
	run(t, nil, img.podman("cp", "n1:/etc/ssl/certs/ca-certificates.crt", t.TempDir())...)
	// The image has no shell or /tmp, and coordd run must need neither.
	run(t, nil, img.container(nil, "run", "job", "--addr", addr, "--", "/coordd", "version")...)
}
