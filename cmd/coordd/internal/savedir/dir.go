// Package savedir is the side of the files of coordd run --checkpoint-dir: it reads the
// regular files directly in a directory as of one moment, as one value, and puts what such
// a value has in their place.
//
// Names that begin with a dot or end in .tmp are passed over. So whoever writes a file
// aside, as NAME.tmp, and renames it to NAME is never read half-way.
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
)

var (
	// ErrChanging: the directory has not stood still long enough to be read.
	ErrChanging = errors.New("the files were changed while they were read")
	// ErrBusy: another process has the directory.
	ErrBusy = errors.New("another process uses the directory")
)

// EntryError names what cannot be saved.
type EntryError struct{ Name, Kind string }

func (e *EntryError) Error() string {
	return fmt.Sprintf("%s is %s: only regular files can be saved; a name that begins with a dot, or ends in .tmp, is passed over", e.Name, e.Kind)
}

// Dir is a directory that is open. Whatever becomes of its path, nothing outside of the
// directory that was opened is read or changed. Its methods are not to be called
// concurrently.
type Dir struct {
	path string
	root *os.Root
	self *os.File // for its entries' attributes and the lock
	step func(done string) error

	without rules
}

// rules can be switched off by tests, to show that each is needed.
type rules struct {
	compared bool // a Read compares the attributes before and after
	settled  bool // a Read leaves alone what was written in this tick
	marked   bool // a Restore marks what it begins
	noted    bool // a Restore notes first what it will write
	moved    bool // a Restore keeps what was never saved
}

// Open opens a directory, or makes it, with mode 0700. A path that is a link to one is
// followed. Close closes it.
func Open(path string) (*Dir, error) {
	if err := os.Mkdir(path, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return nil, err
	}
	return open(path)
}

func open(path string) (*Dir, error) {
	if info, err := os.Stat(path); err == nil && !info.IsDir() { // OpenRoot would wait for a named pipe's writer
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

// Check returns an error if Open would fail, or the directory has what cannot be saved: then
// an *EntryError. It changes nothing.
func Check(path string) error {
	d, err := open(path)
	if errors.Is(err, fs.ErrNotExist) {
		path = strings.TrimRight(path, "/") // or it would be its own parent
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
	if _, err = d.look(anyNumber); errors.Is(err, ErrChanging) {
		err = nil // it is another's still
	}
	return err
}

// Close closes the directory, and gives up its lock.
func (d *Dir) Close() error { return errors.Join(d.self.Close(), d.root.Close()) }

// lockEvery is how often a lock that another process has is tried for.
const lockEvery = 50 * time.Millisecond

// Lock keeps other processes of this machine that lock the directory out, until Close, or
// this process's end. It waits for those that have it, and fails with ErrBusy at ctx's
// end. A file system without locks goes without.
func (d *Dir) Lock(ctx context.Context) error {
	tick := time.NewTicker(lockEvery)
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

// anyNumber lets a directory have as many files as it has.
const anyNumber = 0

// names are those of what is to be saved, in order; more than most are an error.
func (d *Dir) names(most int) (names []string, err error) {
	if _, err := d.self.Seek(0, io.SeekStart); err != nil {
		return nil, err
	}
	for {
		part, err := d.self.Readdirnames(maxFiles)
		names = append(names, slices.DeleteFunc(part, passedOver)...)
		switch {
		case most > 0 && len(names) > most:
			return nil, tooMany()
		case errors.Is(err, io.EOF):
			slices.Sort(names)
			return names, nil
		case err != nil:
			return nil, err
		}
	}
}

// open opens a regular file for reading. Nothing else is followed or waited for.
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

// kind is what a file is, in words.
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
