package objects

import (
	"bytes"
	"errors"
	"io"
	"os"
	"strings"
	"testing"

	"github.com/coordd/coordd/tokens/guard"
)

func TestFileObjectEncodesUnsafeNames(t *testing.T) {
	for _, key := range []string{
		"cursor", "2026-11/invoices.csv", "a/_b", "A:b@c", "x.data.y", strings.Repeat("k", 512),
	} {
		if got := fileObject(key); got != key {
			t.Errorf("%q: got %q, want the key itself", key, got)
		}
	}
	seen := map[string]string{}
	for _, key := range []string{
		"..", ".", "a/../b", "a/./b", "/a", "a/", "a//b", "a.", "a./b", `a\b`, "a b", "ä", "a%41", "a?b", "a#b",
		"key-YQ", "-a", "a/-b", strings.Repeat("ü", 256),
	} {
		got := fileObject(key)
		if got == key || !plain.MatchString(got) || len(got) > 687 {
			t.Errorf("%q: got %q, want a plain name of at most 687 bytes", key, got)
		}
		if other, ok := seen[got]; ok {
			t.Errorf("%q and %q have the same name, %q", key, other, got)
		}
		seen[got] = key
	}
}

func TestCheckKey(t *testing.T) {
	for _, key := range []string{"a/b", "key-7", "-a", "x.data", "ä ?#%41", ".hidden"} {
		if err := CheckKey(key); err != nil {
			t.Errorf("%q: %v", key, err)
		}
	}

	for _, key := range []string{"..", "a/./b", "/a", "a/", "a//b", "a\n", DataPrefix("a") + "b"} {
		if err := CheckKey(key); !errors.Is(err, guard.ErrInvalid) {
			t.Errorf("%q: got %v, want ErrInvalid", key, err)
		}
	}
}

func TestListHashesFilesAndRoundTrips(t *testing.T) {
	read := strings.NewReader("abc")
	_, _ = io.ReadAll(read) // List must rewind the reader
	list, err := List("night", map[string]io.ReadSeeker{"b c": bytes.NewReader(nil), "a": read})
	if err != nil || len(list) != 2 {
		t.Fatalf("got %v, %v", list, err)
	}
	a, b := list[0], list[1]
	if a.Name != "a" || a.Size != 3 || a.SHA256 != "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad" {
		t.Errorf("got %+v", a)
	}
	if b.Name != "b c" || b.Size != 0 || !strings.HasPrefix(a.Object, "night.data/") ||
		!strings.HasSuffix(a.Object, "/a") || a.Object == b.Object {
		t.Errorf("got %+v, %+v", a, b)
	}
	again, err := Decode("night", Encode(list))
	if err != nil || len(again) != 2 || again[0] != a || again[1] != b {
		t.Errorf("got %v, %v, want %v", again, err, list)
	}
	if none, err := Decode("night", Encode([]guard.File{})); none == nil || err != nil {
		t.Errorf("no files: got %v, %v", none, err)
	}
	other, err := List("night", map[string]io.ReadSeeker{"a": read})
	if err != nil || other[0].Object == a.Object {
		t.Errorf("object name reused: %v, %v", other, err)
	}
}

func TestInvalidFilesAreRejected(t *testing.T) {
	for _, name := range []string{"", "\xff", strings.Repeat("f", 201)} {
		if _, err := List("k", map[string]io.ReadSeeker{name: strings.NewReader("")}); !errors.Is(err,
			guard.ErrInvalid) {
			t.Errorf("file %.9q: got %v, want ErrInvalid", name, err)
		}
	}
	if _, err := List("k", map[string]io.ReadSeeker{"a": nil}); !errors.Is(err, guard.ErrInvalid) {
		t.Errorf("a nil file: got %v, want ErrInvalid", err)
	}
	broken := io.NewSectionReader(failing{}, 0, 1)
	if _, err := List("k", map[string]io.ReadSeeker{"a": broken}); !errors.Is(err, errBroken) {
		t.Errorf("got %v, want %v", err, errBroken)
	}
	for _, text := range []string{
		"", "legacy", "null", "{}", `[1]`, `[{"name":"a"}]`, `[{"name":"a","object":"b","other":1}]`,
	} {
		if _, err := Decode("k", []byte(text)); !errors.Is(err, guard.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", text, err)
		}
	}
	long, err := List(strings.Repeat("ü", 256),
		map[string]io.ReadSeeker{strings.Repeat("ü", 100): strings.NewReader("")})
	if err != nil || len(long[0].Object) > 1024 {
		t.Errorf("got %v, %v, want an object of at most 1024 bytes", long, err)
	}
}

var errBroken = errors.New("broken")

type failing struct{}

func (failing) ReadAt([]byte, int64) (int, error) { return 0, errBroken }

func TestReadStopsAtLimit(t *testing.T) {
	for _, tt := range []struct {
		content string
		size    *int64
		unread  int // unread bytes
		wantErr error
	}{
		{"", nil, 0, nil},
		{"abc", nil, 0, nil},
		{"abc", new(int64(3)), 0, nil},
		{"abcdef", new(int64(6)), 6, guard.ErrInvalid},
		{"abcdef", new(int64(3)), 2, guard.ErrInvalid},
		{"abcdef", nil, 2, guard.ErrInvalid},
	} {
		r := strings.NewReader(tt.content)
		got, err := Read("night", r, tt.size, 3)
		if !errors.Is(err, tt.wantErr) || err == nil && string(got) != tt.content || r.Len() != tt.unread {
			t.Errorf("%q: got %q, %v, %d bytes left, want %v and %d",
				tt.content, got, err, r.Len(), tt.wantErr, tt.unread)
		}
	}
	if _, err := Read("night", io.NewSectionReader(failing{}, 0, 1), nil, 3); !errors.Is(err, errBroken) {
		t.Errorf("got %v, want %v", err, errBroken)
	}
}

// The cleanup procedure must protect files that are being published or read.
func TestDocsDescribeSafeCleanup(t *testing.T) {
	for _, file := range []string{"../../blob/doc.go", "../../s3/doc.go"} {
		source, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		text := strings.Join(strings.Fields(strings.ReplaceAll(string(source), "\n//", "\n")), " ")
		for _, part := range []string{
			"list the objects first, then read the publication.",
			"Remove an object only if it is not listed, is older than the longest Publish, " +
				"and has been unlisted for longer than the longest read.",
		} {
			if !strings.Contains(text, part) {
				t.Errorf("%s does not contain: %s", file, part)
			}
		}
	}
}
