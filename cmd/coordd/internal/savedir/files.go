package savedir

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"strings"
)

// What a directory that is saved may have.
const (
	maxFiles = 256     // files directly in it
	MaxBytes = 1 << 20 // of all files, with their names, encoded
	maxName  = 255     // bytes of a file's name
)

// ErrMalformed: a value is not what Encode makes.
var ErrMalformed = errors.New("malformed directory")

// version is the encoding's, its first byte.
const version = 1

// File is a regular file.
type File struct {
	Name string
	Mode fs.FileMode // the permission bits
	Data []byte
}

// Files are all that is saved of a directory, by name.
type Files []File

// Encode returns the canonical form of f: equal directories have equal bytes. It fails
// where f has what Decode refuses.
//
// A version, and how many files; then of each, in the order of their names, the name, the
// permission bits, and what is in it. Numbers are the shortest varints; names and contents
// carry their length before them.
func (f Files) Encode() ([]byte, error) {
	if len(f) > maxFiles {
		return nil, tooMany()
	}
	b := binary.AppendUvarint([]byte{version}, uint64(len(f)))
	before := ""
	for _, one := range f {
		if err := validate(one.Name, uint64(one.Mode), before); err != nil {
			return nil, err
		}
		before = one.Name
		b = append(binary.AppendUvarint(b, uint64(len(one.Name))), one.Name...)
		b = binary.AppendUvarint(b, uint64(one.Mode))
		b = append(binary.AppendUvarint(b, uint64(len(one.Data))), one.Data...)
		if len(b) > MaxBytes {
			return nil, tooLarge()
		}
	}
	return b, nil
}

func tooMany() error {
	return fmt.Errorf("there are more than %d files: leave what is not needed to go on elsewhere", maxFiles)
}

func tooLarge() error {
	return fmt.Errorf("the files come to more than %d bytes: leave what is not needed to go on elsewhere", MaxBytes)
}

// validate refuses a file that is not one of a directory that is saved, or does not
// follow on the name before.
func validate(name string, mode uint64, before string) error {
	switch {
	case name == "" || len(name) > maxName || strings.ContainsAny(name, "/\x00") || passedOver(name):
		return fmt.Errorf("%w: a file cannot be named %q", ErrMalformed, name[:min(len(name), 40)])
	case name <= before:
		return fmt.Errorf("%w: %q after %q", ErrMalformed, name, before)
	case mode > uint64(fs.ModePerm):
		return fmt.Errorf("%w: mode %o of %q", ErrMalformed, mode, name)
	}
	return nil
}

// passedOver reports whether a name is one of those that are neither saved nor touched:
// what begins with a dot, and what is being written.
func passedOver(name string) bool {
	return strings.HasPrefix(name, ".") || strings.HasSuffix(name, ".tmp")
}

// Decode reads what Encode wrote. The files share nothing with b.
func Decode(b []byte) (Files, error) {
	if len(b) > MaxBytes || len(b) == 0 {
		return nil, fmt.Errorf("%w: %d bytes, want 1 to %d", ErrMalformed, len(b), MaxBytes)
	}
	if b[0] != version {
		return nil, fmt.Errorf("%w: version %d, this release reads %d", ErrMalformed, b[0], version)
	}
	n, b, err := readNumber(b[1:], maxFiles)
	if err != nil {
		return nil, err
	}
	files := make(Files, 0, min(n, len(b)/4)) // 4 bytes is the least that a file takes
	for before := ""; n > 0; n-- {
		var f File
		if f, b, err = readFile(b, before); err != nil {
			return nil, err
		}
		files, before = append(files, f), f.Name
	}
	if len(b) > 0 {
		return nil, fmt.Errorf("%w: %d bytes too many", ErrMalformed, len(b))
	}
	return files, nil
}

func readFile(b []byte, before string) (f File, rest []byte, err error) {
	name, b, err := readBytes(b, maxName)
	if err != nil {
		return f, nil, err
	}
	mode, b, err := readNumber(b, int(fs.ModePerm))
	if err != nil {
		return f, nil, err
	}
	if err := validate(string(name), uint64(mode), before); err != nil {
		return f, nil, err
	}
	data, b, err := readBytes(b, MaxBytes)
	return File{Name: string(name), Mode: fs.FileMode(mode), Data: append([]byte{}, data...)}, b, err
}

func readBytes(b []byte, most int) (part, rest []byte, err error) {
	n, b, err := readNumber(b, min(most, len(b)))
	if err == nil && n > len(b) {
		err = fmt.Errorf("%w: cut off", ErrMalformed)
	}
	if err != nil {
		return nil, nil, err
	}
	return b[:n], b[n:], nil
}

func readNumber(b []byte, most int) (n int, rest []byte, err error) {
	v, size := binary.Uvarint(b)
	switch {
	case size <= 0 || size > 1 && b[size-1] == 0:
		return 0, nil, fmt.Errorf("%w: number", ErrMalformed)
	case v > uint64(most):
		return 0, nil, fmt.Errorf("%w: %d, at most %d", ErrMalformed, v, most)
	}
	return int(v), b[size:], nil
}
