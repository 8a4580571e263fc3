// Package savedir implements the file handling for coordd run --checkpoint-dir. It takes a
// consistent snapshot of the regular files directly in a directory, and restores such snapshots.
//
// Names that start with a dot or end in .tmp are ignored. A program that writes NAME.tmp and
// renames it to NAME therefore never has a partial file saved.
package savedir

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/internal/protocol/rules"
)

var (
	// ErrChanging means that the directory changed too recently for a consistent read.
	ErrChanging = errors.New("files changed while being read")
	// ErrBusy means that another process has locked the directory.
	ErrBusy = errors.New("directory is in use by another process")
)

// EntryError reports a directory entry that is not a regular file.
type EntryError struct{ Name, Kind string }

func (e *EntryError) Error() string {
	return fmt.Sprintf(
		"%s is %s: only regular files can be saved; to skip it, start its name with a dot or end it with .tmp",
		e.Name, e.Kind,
	)
}

// Dir is an open directory. It never accesses files outside that directory, even if the path is
// replaced. It is not safe for concurrent use.
type Dir struct {
	path string
	root *os.Root
	self *os.File // used to stat entries and to hold the lock
	step func(done string) error

	rules rules.Set
}

// Open opens a directory, creating it with mode 0700 if needed. path may be a symbolic link.
func Open(path string) (*Dir, error) {
	if err := os.Mkdir(path, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return nil, err
	}
	return open(path)
}

func open(path string) (*Dir, error) {
	if info, err := os.Stat(path); err == nil && !info.IsDir() { // OpenRoot would block on a named pipe
		return nil, &fs.PathError{Op: "open", Path: path, Err: unix.ENOTDIR}
	}

	root, err := os.OpenRoot(path)
	if err != nil {
		return nil, err
	}

	self, err := root.Open(".")
	if err != nil {
		root.Close()
		return nil, err
	}
	return &Dir{path: path, root: root, self: self, step: func(string) error { return nil }}, nil
}

// Check returns an error if Open would fail, or an *EntryError if an entry cannot be saved. It
// changes nothing.
func Check(path string) error {
	d, err := open(path)
	if errors.Is(err, fs.ErrNotExist) {
		path = strings.TrimRight(path, "/") // otherwise filepath.Dir returns path itself
		if _, dangling := os.Lstat(path); dangling == nil {
			return err
		}
		_, err = os.Stat(filepath.Dir(path))
		return err
	}
	if err != nil {
		return err
	}
	defer d.Close()
	if _, err = d.list(noLimit); errors.Is(err, ErrChanging) {
		err = nil // the previous holder may still be writing
	}
	return err
}

// OnProgress makes each later operation call f after each of its steps, such as writing a file.
func (d *Dir) OnProgress(f func()) { d.step = func(string) error { f(); return nil } }

// Close closes the directory and releases its lock.
func (d *Dir) Close() error { return errors.Join(d.self.Close(), d.root.Close()) }

const lockRetryInterval = 50 * time.Millisecond

// Lock takes an advisory lock until Close or process exit. If the lock is held, it waits until ctx
// is done and then returns ErrBusy. It does nothing on file systems without lock support.
func (d *Dir) Lock(ctx context.Context) error {
	tick := time.NewTicker(lockRetryInterval)
	defer tick.Stop()
	for {
		err := unix.Flock(int(d.self.Fd()), unix.LOCK_EX|unix.LOCK_NB)
		switch {
		case err == nil, errors.Is(err, unix.ENOLCK), errors.Is(err, unix.ENOTSUP), errors.Is(err, unix.ENOSYS):
			return nil
		case !errors.Is(err, unix.EWOULDBLOCK) && !errors.Is(err, unix.EINTR):
			return fmt.Errorf("lock %s: %w", d.path, err)
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return fmt.Errorf("%w: %w", ErrBusy, context.Cause(ctx))
		}
	}
}

const noLimit = 0

// names returns the sorted names of the entries to save. It fails if there are more than limit.
func (d *Dir) names(limit int) (names []string, err error) {
	if _, err := d.self.Seek(0, io.SeekStart); err != nil {
		return nil, err
	}

	for {
		part, err := d.self.Readdirnames(maxFiles)
		names = append(names, slices.DeleteFunc(part, ignored)...)
		switch {
		case limit > 0 && len(names) > limit:
			return nil, tooMany()
		case errors.Is(err, io.EOF):
			slices.Sort(names)
			return names, nil
		case err != nil:
			return nil, err
		}
	}
}

// open opens a regular file for reading, without following links or blocking on pipes.
func (d *Dir) open(name string) (f *os.File, st unix.Stat_t, err error) {
	fd, err := unix.Openat(int(d.self.Fd()), name, unix.O_RDONLY|unix.O_NOFOLLOW|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, st, &fs.PathError{Op: "open", Path: filepath.Join(d.path, name), Err: err}
	}

	f = os.NewFile(uintptr(fd), filepath.Join(d.path, name))
	if err := unix.Fstat(fd, &st); err != nil {
		f.Close()
		return nil, st, &fs.PathError{Op: "stat", Path: f.Name(), Err: err}
	}
	if st.Mode&unix.S_IFMT != unix.S_IFREG {
		f.Close()
		return nil, st, &EntryError{Name: name, Kind: kind(uint32(st.Mode))}
	}
	return f, st, nil
}

// kind describes a non-regular file type.
func kind(mode uint32) string {
	switch mode & unix.S_IFMT {
	case unix.S_IFDIR:
		return "a directory"
	case unix.S_IFLNK:
		return "a symbolic link"
	case unix.S_IFIFO:
		return "a named pipe"
	case unix.S_IFSOCK:
		return "a socket"
	}
	return "a device"
}
