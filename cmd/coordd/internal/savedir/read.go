package savedir

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"

	"golang.org/x/sys/unix"
)

// Listing is what a directory shows of its files without being read. The zero Look equals no
// other.
type Listing struct{ entries []entry }

// entry is one file's attributes.
type entry struct {
	name              string
	mode              fs.FileMode
	size              int64
	device, inode     uint64
	modified, changed unix.Timespec
}

// Equal reports whether two looks show the same files, as far as attributes tell.
func (l Listing) Equal(o Listing) bool {
	return l.entries != nil && o.entries != nil && slices.Equal(l.entries, o.entries)
}

// List looks at the directory's files. Errors: an *EntryError; a bound that is exceeded;
// the directory is no longer where it was opened.
func (d *Dir) List() (Listing, error) {
	if err := d.present(); err != nil {
		return Listing{}, err
	}
	l, err := d.look(maxFiles)
	if err != nil {
		return Listing{}, err
	}
	total := int64(0)
	for _, e := range l.entries {
		if total += e.size; total > MaxBytes {
			return Listing{}, tooLarge()
		}
	}
	return l, nil
}

// present returns an error if the path does not lead to the directory any more: that one is
// empty, although nobody has emptied it.
func (d *Dir) present() error {
	there, err := os.Stat(d.path)
	if err != nil {
		return err
	}
	opened, err := d.self.Stat()
	if err != nil {
		return err
	}
	if !os.SameFile(there, opened) {
		return fmt.Errorf("another directory was put in the place of %s", d.path)
	}
	return nil
}

func (d *Dir) look(most int) (Listing, error) {
	names, err := d.names(most)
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

// Read returns the files as they were at one moment. It fails with ErrChanging if it
// cannot show that there was one; otherwise with Look's errors, or where a file cannot be
// read. seen is what Look told at least 100 ms ago, or the zero Look.
//
// Attributes that are the same before and after show that nothing was changed between only
// if a change would have shown. A file system's clock has ticks: what is written twice in
// one looks as if it was written once. So the files must have been left alone since an
// earlier tick, or since seen. (The times alone do not do: they lie in the future where the
// clock was set back.) Then whatever happens after a Read shows in a later Look, too.
func (d *Dir) Read(seen Listing) (Files, Listing, error) {
	now := d.stamp()
	first, err := d.List()
	if err != nil {
		return nil, Listing{}, err
	}
	if !first.Equal(seen) && !first.before(now) && !d.without.settled {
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
	if err == nil && !last.Equal(first) && !d.without.compared {
		err = ErrChanging
	}
	return files, last, err
}

// stamp is the time by the clock of the directory's file system: that of a file which is
// made for that. Where none can be made, in a full one say, it is 0: what was seen must do.
func (d *Dir) stamp() unix.Timespec {
	f, err := d.create(probe)
	if err != nil {
		return unix.Timespec{}
	}
	defer d.root.Remove(probe)
	defer f.Close()
	var st unix.Stat_t
	if err := unix.Fstat(int(f.Fd()), &st); err != nil {
		return unix.Timespec{}
	}
	return st.Ctim
}

// before reports whether all changes that the look shows were made before the time.
func (l Listing) before(now unix.Timespec) bool {
	return !slices.ContainsFunc(l.entries, func(e entry) bool {
		return e.changed.Nano() >= now.Nano()
	})
}

// read reads a file that is still as it was seen.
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
