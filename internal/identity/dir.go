package identity

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/internal/version"
)

// File names in a data directory.
const (
	LogFile         = "raft.db" // Raft's log, term and vote
	CheckpointsFile = "checkpoints.db"
	SnapshotsDir    = "snapshots"     // Raft's snapshots
	identityFile    = "identity.json" // the node's identity
	lockFile        = "lock"          // locked by the process that uses the directory
)

// Remedy tells the operator what to do about a damaged data directory.
const Remedy = "if files were moved, put them back (never restore an older copy); " +
	"otherwise move the data directory away and restart to join as a new member"

// maxFile is the size limit for an identity file in bytes.
const maxFile = 1 << 20

var (
	// ErrLocked means that another node is using the directory. See LockedError.
	ErrLocked = errors.New("data directory is in use")
	// ErrUnusable means that the directory's contents are invalid. See UnusableError.
	ErrUnusable = errors.New("data directory cannot be used")
	// ErrName means that the directory belongs to a node with another name.
	ErrName = errors.New("data directory belongs to another node")
)

// LockedError identifies the process that uses a directory. It matches ErrLocked.
type LockedError struct {
	Dir string
	PID int // 0 if unknown
}

func (e *LockedError) Error() string {
	by := "another process"
	switch e.PID {
	case 0:
	case os.Getpid():
		by = fmt.Sprintf("another node in this process (pid %d)", e.PID)
	default:
		by = fmt.Sprintf("the process with pid %d", e.PID)
	}
	return fmt.Sprintf("data directory %s is in use by %s: stop it first, or use another directory", e.Dir, by)
}

// Is matches ErrLocked.
func (e *LockedError) Is(target error) bool { return target == ErrLocked }

// UnusableError describes invalid directory contents. It matches ErrUnusable.
type UnusableError struct {
	Dir   string
	Cause error
}

func (e *UnusableError) Error() string {
	return fmt.Sprintf("cannot use data directory %s: %v; %s", e.Dir, e.Cause, Remedy)
}

// Is matches ErrUnusable.
func (e *UnusableError) Is(target error) bool { return target == ErrUnusable }

// Unwrap returns the cause.
func (e *UnusableError) Unwrap() error { return e.Cause }

// Dir is a locked data directory. It is safe for concurrent use.
type Dir struct {
	dir  string
	mu   sync.Mutex // guards lock and serializes saves
	lock *os.File   // nil once closed
}

// Open locks the named node's data directory, creating it with mode 0700 if needed.
//
// Open returns ErrLocked, ErrName, version.ErrLevel, a file system error, or ErrUnusable if the
// identity is unreadable or a log exists without one.
func Open(dir, name string) (*Dir, error) {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return nil, fmt.Errorf("data directory: %w", err)
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, fmt.Errorf("data directory: %w", err)
	}

	lock, err := takeLock(dir)
	if err != nil {
		return nil, err
	}

	f := &Dir{dir: dir, lock: lock}
	if err := f.check(name); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

// Touch checks that the directory can still be opened and changed, and so can the files that self refers to. It
// sets the times of the lock file, so it blocks while the file system is frozen. It also fails if that is nearly full.
func (f *Dir) Touch(self Identity) error {
	dir, err := os.Open(f.dir)
	if err != nil {
		return err
	}

	_ = dir.Close()
	paths := []string{f.dir}
	if self.HasLog() {
		paths = append(paths, filepath.Join(f.dir, identityFile), filepath.Join(f.dir, LogFile))
	}
	if self.HasCheckpoints() {
		paths = append(paths, filepath.Join(f.dir, CheckpointsFile))
	}

	for _, path := range paths {
		if err := unix.Faccessat(unix.AT_FDCWD, path, unix.W_OK, unix.AT_EACCESS); err != nil {
			return &fs.PathError{Op: "access", Path: path, Err: err}
		}
	}

	lock := filepath.Join(f.dir, lockFile)
	if err := unix.Utimes(lock, nil); err != nil {
		return &fs.PathError{Op: "touch", Path: lock, Err: err}
	}

	var disk unix.Statfs_t
	if unix.Statfs(f.dir, &disk) != nil { // not every file system supports it
		return nil
	}
	return checkSpace(disk.Blocks*uint64(disk.Bsize), disk.Bavail*uint64(disk.Bsize))
}

// checkSpace fails if a file system has no room for a database file to grow, which it does by up to 16 MiB. Some
// network file systems report a size of 0.
func checkSpace(size, free uint64) error {
	if free < min(16<<20, size/10) {
		return fmt.Errorf("the file system is full, with %d KiB free", free>>10)
	}
	return nil
}

// Peek reads the identity in a data directory without locking it.
func Peek(dir string) (Identity, bool, error) { return (&Dir{dir: dir}).Load() }

func takeLock(dir string) (*os.File, error) {
	lock, err := os.OpenFile(filepath.Join(dir, lockFile), os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, fmt.Errorf("data directory: %w", err)
	}

	err = unix.Flock(int(lock.Fd()), unix.LOCK_EX|unix.LOCK_NB)
	if errors.Is(err, unix.EWOULDBLOCK) {
		err = &LockedError{Dir: dir, PID: readPID(lock)}
	} else if err != nil {
		err = fmt.Errorf("data directory: lock %s: %w", lock.Name(), err)
	} else {
		err = writePID(lock)
	}
	if err != nil {
		lock.Close()
		return nil, err
	}
	return lock, nil
}

// readPID returns 0 if the lock holder has not written its PID yet.
func readPID(lock *os.File) int {
	b := make([]byte, 32)
	n, _ := lock.ReadAt(b, 0)
	pid, _ := strconv.Atoi(strings.TrimSpace(string(b[:n])))
	return pid
}

func writePID(lock *os.File) error {
	if err := lock.Truncate(0); err != nil {
		return fmt.Errorf("data directory: %w", err)
	}
	if _, err := lock.WriteAt(fmt.Appendln(nil, os.Getpid()), 0); err != nil {
		return fmt.Errorf("data directory: %w", err)
	}
	return nil
}

// check verifies that the directory is new or has the named node's identity.
func (d *Dir) check(name string) error {
	id, found, err := d.Load()
	if err != nil {
		return err
	}

	hasLog, err := nonEmpty(filepath.Join(d.dir, LogFile))
	if err != nil {
		return err
	}

	hasSnapshots, err := nonEmpty(filepath.Join(d.dir, SnapshotsDir))
	if err != nil {
		return err
	}

	switch {
	case !found && hasLog:
		return &UnusableError{Dir: d.dir, Cause: fmt.Errorf("it has a log (%s) but no %s", LogFile, identityFile)}
	case !found && hasSnapshots:
		return &UnusableError{
			Dir: d.dir, Cause: fmt.Errorf("it has snapshots (%s) but no %s", SnapshotsDir, identityFile),
		}
	case !found:
		return nil
	}
	if err := id.CheckName(name); err != nil {
		return fmt.Errorf("data directory %s: %w", d.dir, err)
	}
	return nil
}

// Load returns the saved identity, or false if there is none. Errors match version.ErrLevel or
// ErrUnusable, and the latter also ErrVersion if the file has an unknown format.
func (d *Dir) Load() (Identity, bool, error) {
	path := filepath.Join(d.dir, identityFile)
	b, err := readLimited(path, maxFile)
	if errors.Is(err, fs.ErrNotExist) {
		return Identity{}, false, nil
	}

	var id Identity
	if err == nil {
		id, err = decode(b)
	}
	if errors.Is(err, version.ErrLevel) { // the directory is intact, so Remedy does not apply
		return Identity{}, false, fmt.Errorf("%s: %w", d.dir, err)
	} else if err != nil {
		return Identity{}, false, &UnusableError{
			Dir: d.dir, Cause: fmt.Errorf("%s cannot be read: %w", identityFile, err),
		}
	}
	return id, true, nil
}

// Save replaces the identity atomically and durably.
func (d *Dir) Save(id Identity) error {
	if err := id.Validate(); err != nil {
		return err
	}

	b, err := encode(id)
	if err != nil {
		return fmt.Errorf("data directory: %w", err)
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	if d.lock == nil {
		return fmt.Errorf("data directory %s is closed", d.dir)
	}
	if err := WriteFile(d.dir, identityFile, b); err != nil {
		return fmt.Errorf("data directory: cannot save the node's identity: %w", err)
	}
	return nil
}

// Close unlocks the directory. Close the log first. It is idempotent.
func (d *Dir) Close() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.lock == nil {
		return nil
	}
	lock := d.lock
	d.lock = nil
	return lock.Close()
}
