package objects

import (
	"bytes"
	"context"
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
	maxNameLen  = 200     // bytes
	maxFileSize = 5000e6  // the single-request upload limit that all stores allow
	maxFiles    = 100_000 // the list is read into memory
)

// Publish claims key, uploads each file as a new object, and then writes their list to key.
func Publish(
	ctx context.Context, d guard.Documents, key string, files map[string]io.ReadSeeker,
	upload func(ctx context.Context, object string, file io.ReadSeeker) error,
) error {
	list, err := List(key, files)
	if err != nil {
		return err
	}
	if err := d.Claim(ctx, key); err != nil {
		return err
	}

	for _, f := range list {
		if err := upload(ctx, f.Object, files[f.Name]); err != nil {
			return fmt.Errorf("publish %q: upload file %q: %w", key, f.Name, err)
		}
	}
	return d.Put(ctx, key, Encode(list))
}

// List rewinds and hashes files, and assigns them unique object names under DataPrefix(key). It
// returns a *guard.InvalidError if a limit is exceeded.
func List(key string, files map[string]io.ReadSeeker) ([]guard.File, error) {
	if len(files) > maxFiles {
		return nil, guard.Invalidf("number of files", len(files), "at most %d", maxFiles)
	}

	prefix := DataPrefix(key) + rand.Text() + "/"
	list := make([]guard.File, 0, len(files))
	for _, name := range slices.Sorted(maps.Keys(files)) {
		if name == "" || len(name) > maxNameLen || !utf8.ValidString(name) {
			return nil, guard.Invalidf("file", fmt.Sprintf("%.40s", name),
				"a name of 1 to %d bytes of UTF-8", maxNameLen)
		}
		if files[name] == nil {
			return nil, guard.Invalidf("file", name, "a non-nil reader")
		}
		size, sum, err := measure(files[name])
		switch {
		case err != nil:
			return nil, fmt.Errorf("read file %q: %w", name, err)
		case size > maxFileSize:
			return nil, guard.Invalidf("file", fmt.Sprintf("%s of %d bytes", name, size),
				"at most %d bytes", int64(maxFileSize))
		}
		list = append(list, guard.File{Name: name, Object: prefix + fileObject(name), Size: size, SHA256: sum})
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

// Encode returns list as JSON.
func Encode(list []guard.File) []byte {
	text, err := json.Marshal(list)
	if err != nil {
		panic(err) // strings and integers always marshal
	}
	return text
}

// Decode parses the output of Encode. It returns a *guard.InvalidError for other input.
func Decode(key string, text []byte) ([]guard.File, error) {
	var list []guard.File
	d := json.NewDecoder(bytes.NewReader(text))
	d.DisallowUnknownFields()
	if err := d.Decode(&list); err != nil || list == nil ||
		slices.ContainsFunc(list, func(f guard.File) bool { return f.Object == "" }) {
		return nil, guard.Invalidf("key", key, "a key written by Publish, not a document")
	}
	return list, nil
}
