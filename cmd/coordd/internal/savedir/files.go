package savedir

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"

	"github.com/coordd/coordd/internal/binenc"
	"github.com/coordd/coordd/internal/errs"
)

// Limits on a saved directory.
const (
	maxFiles = 256
	MaxBytes = 1 << 20 // encoded size, including names
	maxName  = 255     // bytes in a file name
)

// ErrMalformed means that a value is not a valid directory snapshot.
var ErrMalformed = errors.New("malformed directory")

// version is the first byte of the encoding.
const version = 1

// File is a regular file.
type File struct {
	Name string
	Mode fs.FileMode // the permission bits
	Data []byte
}

// Files is a directory snapshot, sorted by name.
type Files []File

// Encode returns the canonical encoding of f: the version, the file count, and each file's name,
// permission bits and contents (see package binenc). It fails if Decode would reject the result.
func (f Files) Encode() ([]byte, error) {
	if len(f) > maxFiles {
		return nil, tooMany()
	}

	b := binary.AppendUvarint([]byte{version}, uint64(len(f)))
	before := ""
	for _, file := range f {
		if err := validate(file.Name, uint64(file.Mode), before); err != nil {
			return nil, err
		}
		before = file.Name
		b = binenc.AppendBytes(b, file.Name)
		b = binary.AppendUvarint(b, uint64(file.Mode))
		b = binenc.AppendBytes(b, file.Data)
		if len(b) > MaxBytes {
			largest := slices.MaxFunc(f, func(a, b File) int { return len(a.Data) - len(b.Data) })
			return nil, tooLarge(largest.Name, int64(len(largest.Data)))
		}
	}
	return b, nil
}

func tooMany() error {
	return errs.Errorf(nil, "directory has more than %d files; keep only the files needed to resume", maxFiles)
}

func tooLarge(largest string, size int64) error {
	return errs.Errorf(nil, "directory is larger than %d bytes, and %s has %d; keep only the files needed to resume",
		MaxBytes, largest, size)
}

// validate checks a file's name and mode, and that the name sorts after the previous one.
func validate(name string, mode uint64, before string) error {
	switch {
	case name == "" || len(name) > maxName || strings.ContainsAny(name, "/\x00") || ignored(name):
		return fmt.Errorf("%w: invalid file name %.40q", ErrMalformed, name)
	case name <= before:
		return fmt.Errorf("%w: file %q is out of order after %q", ErrMalformed, name, before)
	case mode > uint64(fs.ModePerm):
		return fmt.Errorf("%w: invalid mode %o for %q", ErrMalformed, mode, name)
	}
	return nil
}

// ignored reports whether name is a hidden or temporary file, which is neither saved nor modified.
func ignored(name string) bool {
	return strings.HasPrefix(name, ".") || strings.HasSuffix(name, ".tmp")
}

// Decode is the inverse of Encode. The result does not alias b.
func Decode(b []byte) (Files, error) {
	if len(b) > MaxBytes || len(b) == 0 {
		return nil, fmt.Errorf("%w: %d bytes, want 1 to %d", ErrMalformed, len(b), MaxBytes)
	}
	if b[0] != version {
		return nil, fmt.Errorf("%w: unsupported version %d, want %d", ErrMalformed, b[0], version)
	}

	r := binenc.NewReader(b[1:], ErrMalformed)
	files := Files{}
	before := ""
	for range r.Uvarint("file count", maxFiles) {
		name := r.String("name", maxName)
		mode := r.Uvarint("mode", uint64(fs.ModePerm))
		if err := cmp.Or(r.Err(), validate(name, mode, before)); err != nil {
			return nil, err
		}
		data := append([]byte{}, r.Bytes("contents", MaxBytes)...)
		files = append(files, File{Name: name, Mode: fs.FileMode(mode), Data: data})
		before = name
	}
	if err := r.Finish(); err != nil {
		return nil, err
	}
	return files, nil
}
