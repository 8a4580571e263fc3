package savedir

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/internal/protocol/rules"
)

// Listing holds the attributes of a directory's files. The zero Listing is not equal to any
// Listing.
type Listing struct{ entries []entry }

// entry is one file's attributes.
type entry struct {
	name              string
	mode              fs.FileMode
	size              int64
	device, inode     uint64
	modified, changed unix.Timespec
}

// Equal reports whether both listings have the same files with the same attributes.
func (l Listing) Equal(o Listing) bool {
	return l.entries != nil && o.entries != nil && slices.Equal(l.entries, o.entries)
}

// List returns the current listing. It fails if an entry is not a regular file (*EntryError), a
// limit is exceeded, or the directory was moved or removed.
func (d *Dir) List() (Listing, error) {
	if err := d.checkPath(); err != nil {
		return Listing{}, err
	}

	l, err := d.list(maxFiles)
	if err != nil {
		return Listing{}, err
	}

	total := int64(0)
	for _, e := range l.entries {
		total += e.size
		if total > MaxBytes {
			largest := slices.MaxFunc(l.entries, func(a, b entry) int { return cmp.Compare(a.size, b.size) })
			return Listing{}, tooLarge(largest.name, largest.size)
		}
	}
	return l, nil
}

// checkPath verifies that the path still refers to the open directory. A removed directory would
// otherwise be saved as empty.
func (d *Dir) checkPath() error {
	current, err := os.Stat(d.path)
	if err != nil {
		return err
	}
	opened, err := d.self.Stat()
	if err != nil {
		return err
	}
	if !os.SameFile(current, opened) {
		return fmt.Errorf("%s was replaced by another directory", d.path)
	}
	return nil
}

func (d *Dir) list(limit int) (Listing, error) {
	names, err := d.names(limit)
	if err != nil {
		return Listing{}, err
	}

	l := Listing{entries: make([]entry, 0, len(names))}
	for _, name := range names {
		var st unix.Stat_t
		err := unix.Fstatat(int(d.self.Fd()), name, &st, unix.AT_SYMLINK_NOFOLLOW)
		switch {
		case errors.Is(err, unix.ENOENT):
			return Listing{}, ErrChanging
		case err != nil:
			return Listing{}, &fs.PathError{Op: "stat", Path: name, Err: err}
		case st.Mode&unix.S_IFMT != unix.S_IFREG:
			return Listing{}, &EntryError{Name: name, Kind: kind(uint32(st.Mode))}
		}
		l.entries = append(l.entries, entryOf(name, &st))
	}
	return l, nil
}

func entryOf(name string, st *unix.Stat_t) entry {
	return entry{
		name: name, mode: fs.FileMode(st.Mode) & fs.ModePerm, size: st.Size,
		device: uint64(st.Dev), inode: st.Ino, modified: st.Mtim, changed: st.Ctim,
	}
}

// Read returns a consistent snapshot of the files, or ErrChanging if it cannot prove consistency.
// It also returns I/O errors and the errors of List. seen is a listing taken at least 100 ms ago,
// or the zero Listing.
//
// Read compares attributes before and after reading. File timestamps are coarse, so a second write
// in the same clock tick is invisible. The files must therefore be unchanged since an earlier tick,
// or since seen, which covers a clock that was set back. This also ensures that any change after
// Read appears in a later listing.
func (d *Dir) Read(seen Listing) (Files, Listing, error) {
	now := d.fsTime()
	first, err := d.List()
	if err != nil {
		return nil, Listing{}, err
	}
	if d.rules.On(rules.SaveQuiescent) && !first.Equal(seen) && !first.before(now) {
		return nil, Listing{}, ErrChanging
	}

	files := make(Files, 0, len(first.entries))
	for _, e := range first.entries {
		data, err := d.read(e)
		if err != nil {
			return nil, Listing{}, err
		}
		files = append(files, File{Name: e.name, Mode: e.mode, Data: data})
		if err := d.step("read"); err != nil {
			return nil, Listing{}, err
		}
	}

	last, err := d.List()
	if d.rules.On(rules.SaveCompares) && err == nil && !last.Equal(first) {
		err = ErrChanging
	}
	return files, last, err
}

// fsTime reads the file system's clock by creating a file. If that fails, for example on a full
// disk, it returns zero and Read relies on the earlier listing.
func (d *Dir) fsTime() unix.Timespec {
	f, err := d.create(probeName)
	if err != nil {
		return unix.Timespec{}
	}
	defer d.root.Remove(probeName)
	defer f.Close()
	var st unix.Stat_t
	if err := unix.Fstat(int(f.Fd()), &st); err != nil {
		return unix.Timespec{}
	}
	return st.Ctim
}

// before reports whether every file last changed before now.
func (l Listing) before(now unix.Timespec) bool {
	return !slices.ContainsFunc(l.entries, func(e entry) bool {
		return e.changed.Nano() >= now.Nano()
	})
}

// read returns a file's contents, or ErrChanging if it no longer matches e.
func (d *Dir) read(e entry) ([]byte, error) {
	f, st, err := d.open(e.name)
	switch {
	case errors.Is(err, unix.ENOENT), errors.Is(err, unix.ELOOP):
		return nil, ErrChanging
	case err != nil:
		return nil, err
	}
	defer f.Close()
	if entryOf(e.name, &st) != e {
		return nil, ErrChanging
	}

	data, err := io.ReadAll(io.LimitReader(f, e.size+1))
	if err == nil && int64(len(data)) != e.size {
		err = ErrChanging
	}
	return data, err
}
