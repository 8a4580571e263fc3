package objects

import (
	"bytes"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"slices"
	"unicode/utf8"

	"github.com/coordd/coordd/tokens/guard"
)

const (
	maxFile     = 200     // bytes of a file's name
	maxFileSize = 5000e6  // what every store takes in one request
	maxFiles    = 100_000 // their list is read as a whole
)

// List measures files, whose contents it reads from the beginning, and gives them objects
// that nobody has: in Folder(key), and there in a folder of a random name. What is out of
// bounds is an *guard.InvalidError.
func List(key string, files map[string]io.ReadSeeker) ([]guard.File, error) {
	if len(files) > maxFiles {
		return nil, &guard.InvalidError{Field: "number of files", Value: fmt.Sprint(len(files)), Want: fmt.Sprintf("at most %d", maxFiles)}
	}
	folder := DataPrefix(key) + rand.Text() + "/"
	list := make([]guard.File, 0, len(files))
	for _, name := range slices.Sorted(maps.Keys(files)) {
		if name == "" || len(name) > maxFile || !utf8.ValidString(name) {
			return nil, &guard.InvalidError{Field: "file", Value: fmt.Sprintf("%.40s", name), Want: fmt.Sprintf("a name of 1 to %d bytes of UTF-8", maxFile)}
		}
		if files[name] == nil {
			return nil, &guard.InvalidError{Field: "file", Value: name, Want: "one with a content, not nil"}
		}
		size, sum, err := measure(files[name])
		switch {
		case err != nil:
			return nil, fmt.Errorf("read file %q: %w", name, err)
		case size > maxFileSize:
			return nil, &guard.InvalidError{Field: "file", Value: fmt.Sprintf("%s of %d bytes", name, size), Want: fmt.Sprintf("at most %d bytes", int64(maxFileSize))}
		}
		list = append(list, guard.File{Name: name, Object: folder + Name(name), Size: size, SHA256: sum})
	}
	return list, nil
}

func measure(r io.ReadSeeker) (size int64, sum string, err error) {
	if _, err = r.Seek(0, io.SeekStart); err != nil {
		return 0, "", err
	}
	h := sha256.New()
	if size, err = io.Copy(h, r); err != nil {
		return 0, "", err
	}
	return size, hex.EncodeToString(h.Sum(nil)), nil
}

// Encode is the JSON of a list of files.
func Encode(list []guard.File) []byte {
	text, err := json.Marshal(list)
	if err != nil {
		panic(err) // a guard.File has texts and a number
	}
	return text
}

// Decode reads what Encode has made of the files of key; anything else is an
// *guard.InvalidError.
func Decode(key string, text []byte) ([]guard.File, error) {
	var list []guard.File
	d := json.NewDecoder(bytes.NewReader(text))
	d.DisallowUnknownFields()
	if err := d.Decode(&list); err != nil || list == nil || slices.ContainsFunc(list, func(f guard.File) bool { return f.Object == "" }) {
		return nil, &guard.InvalidError{Field: "key", Value: key, Want: "that of a publication; a document is there"}
	}
	return list, nil
}
