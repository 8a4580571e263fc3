// Package golden compares test output with checked-in files.
package golden

import (
	"bytes"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"testing"
)

var update = flag.Bool("update", false, "rewrite the golden files")

// Check fails the test unless file contains exactly got. With -update it rewrites the file first.
func Check(t *testing.T, file string, got []byte) {
	t.Helper()
	if *update {
		if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(file, got, 0o644); err != nil {
			t.Fatal(err)
		}
	}

	want, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	if !bytes.Equal(got, want) {
		t.Errorf("%s: got\n%s\nwant\n%s", file, got, want)
	}
}

// Encodings fails the test unless testdata/name.hex has the given encodings, one per line. Other
// releases depend on them, so -update only creates a missing file.
func Encodings(t *testing.T, name string, encodings ...[]byte) {
	t.Helper()
	file := filepath.Join("testdata", name+".hex")
	got := []byte{}
	for _, b := range encodings {
		got = fmt.Appendf(got, "%x\n", b)
	}
	if want, err := os.ReadFile(file); err == nil && !bytes.Equal(got, want) {
		t.Fatalf("%s: got\n%s\nwant\n%s\nSee \"Change a format\" in CONTRIBUTING.md.", file, got, want)
	}
	Check(t, file, got)
}
