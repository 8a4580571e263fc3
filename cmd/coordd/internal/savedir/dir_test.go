package savedir

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"
)

func TestOpenAndCheckAcceptOnlyDirectories(t *testing.T) {
	parent := t.TempDir()
	path := filepath.Join(parent, "dir")
	if err := Check(path); err != nil {
		t.Errorf("Check of a missing directory: got %v", err)
	}
	if err := Check(path + "/"); err != nil {
		t.Errorf("trailing slash: got %v", err)
	}
	if _, err := os.Lstat(path); !errors.Is(err, fs.ErrNotExist) {
		t.Error("Check created the directory")
	}
	for range 2 {
		d, err := Open(path)
		if err != nil {
			t.Fatal(err)
		}
		d.Close()
	}
	if info, err := os.Stat(path); err != nil || info.Mode() != fs.ModeDir|0o700 {
		t.Errorf("got %v, %v, want a directory of mode 0700", info.Mode(), err)
	}
	link, dangling, file := filepath.Join(parent, "link"), filepath.Join(parent, "dangling"),
		filepath.Join(parent, "file")
	pipe := filepath.Join(parent, "pipe")
	for _, err := range []error{
		unix.Mkfifo(pipe, 0o600), os.Symlink(path, link), os.Symlink("nowhere", dangling),
		os.WriteFile(file, nil, 0o600),
	} {
		if err != nil {
			t.Fatal(err)
		}
	}
	if d, err := Open(link); err != nil {
		t.Errorf("symbolic link: got %v", err)
	} else {
		d.Close()
	}
	for _, bad := range []string{
		dangling, dangling + "/", pipe, file, filepath.Join(file, "x"), filepath.Join(parent, "missing", "dir"),
	} {
		if d, err := Open(bad); err == nil {
			d.Close()
			t.Errorf("Open(%s) succeeded, want an error", bad)
		}
		if err := Check(bad); err == nil {
			t.Errorf("Check(%s) succeeded, want an error", bad)
		}
	}
}

func TestLockIsExclusiveUntilClose(t *testing.T) {
	d := openTemp(t, nil)
	other, err := Open(d.path)
	if err != nil {
		t.Fatal(err)
	}
	if err := d.Lock(t.Context()); err != nil {
		t.Fatal(err)
	}
	late := errors.New("late")
	ctx, cancel := context.WithCancelCause(t.Context())
	cancel(late)
	if err := other.Lock(ctx); !errors.Is(err, ErrBusy) || !errors.Is(err, late) {
		t.Errorf("got %v, want %v and the context's cause", err, ErrBusy)
	}
	got := make(chan error, 1)
	go func() { got <- other.Lock(t.Context()) }()
	if err := errors.Join(d.self.Close(), d.root.Close()); err != nil {
		t.Fatal(err)
	}
	if err := <-got; err != nil {
		t.Errorf("Lock after release: got %v", err)
	}
	other.Close()
}

func TestKindDescribesFileTypes(t *testing.T) {
	for mode, want := range map[uint32]string{
		unix.S_IFCHR: "a device", unix.S_IFBLK: "a device", unix.S_IFDIR: "a directory",
	} {
		if got := kind(mode | 0o644); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}
