package savedir

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"reflect"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/internal/protocol/rules"
)

// openTemp opens a temporary directory with the given file names and contents.
func openTemp(t *testing.T, files map[string]string) *Dir {
	t.Helper()
	path := filepath.Join(t.TempDir(), "dir")
	d, err := Open(path)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { d.Close() })
	fill(t, path, files)
	return d
}

func fill(t *testing.T, path string, files map[string]string) {
	t.Helper()
	for name, content := range files {
		if err := os.WriteFile(filepath.Join(path, name), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
}

// readStable retries Read until it stops returning ErrChanging.
func readStable(t *testing.T, d *Dir) (Files, error) {
	t.Helper()
	for tick := time.NewTicker(5 * time.Millisecond); ; <-tick.C {
		files, _, err := d.Read(Listing{})
		if !errors.Is(err, ErrChanging) {
			tick.Stop()
			return files, err
		}
	}
}

func TestReadSkipsIgnoredNames(t *testing.T) {
	d := openTemp(t, map[string]string{"b": "2", "a": "1", "empty": "", ".hidden": "x", "half.tmp": "x"})
	if err := os.Chmod(filepath.Join(d.path, "a"), 0o4755); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{".dir", "dir.tmp"} {
		if err := os.Mkdir(filepath.Join(d.path, name), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.Symlink("/etc/passwd", filepath.Join(d.path, ".link")); err != nil {
		t.Fatal(err)
	}
	got, err := readStable(t, d)
	want := Files{
		{Name: "a", Mode: 0o755, Data: []byte("1")},
		{Name: "b", Mode: 0o600, Data: []byte("2")},
		{Name: "empty", Mode: 0o600, Data: []byte{}},
	}
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %v, %v, want %v", got, err, want)
	}
}

// specialFiles creates each kind of non-regular file, keyed by EntryError.Kind.
var specialFiles = map[string]func(path string) error{
	"a directory":     func(path string) error { return os.Mkdir(path, 0o700) },
	"a symbolic link": func(path string) error { return os.Symlink("/etc/passwd", path) },
	"a named pipe":    func(path string) error { return unix.Mkfifo(path, 0o600) },
	"a socket": func(path string) error {
		l, err := net.Listen("unix", path)
		if err == nil {
			l.(*net.UnixListener).SetUnlinkOnClose(false)
			err = l.Close()
		}
		return err
	},
}

func TestSpecialFilesAreRejected(t *testing.T) {
	for kind, make := range specialFiles {
		d := openTemp(t, map[string]string{"a": "1"})
		t.Chdir(d.path) // a socket's path must be short
		if err := make("odd"); err != nil {
			t.Fatal(err)
		}
		_, list := d.List()
		_, _, read := d.Read(Listing{})
		_, restore := d.Restore(t.Context(), Files{}, "7")
		for what, err := range map[string]error{
			"Check": Check(d.path), "Look": list, "Read": read, "Restore": restore,
		} {
			if e, ok := errors.AsType[*EntryError](err); !ok || *e != (EntryError{Name: "odd", Kind: kind}) {
				t.Errorf("%s with %s: got %v, want a matching EntryError", what, kind, err)
			}
		}
		if describe(t, d.path) != "a=1 odd=?" {
			t.Errorf("%s: rejected restore left %s", kind, describe(t, d.path))
		}
	}
}

// If a file is replaced after it is listed, Read must not follow a link or block on a pipe.
func TestReadDetectsReplacedFile(t *testing.T) {
	replacements := map[string]func(string) error{
		"a named pipe": specialFiles["a named pipe"], "a symbolic link": specialFiles["a symbolic link"],
		"nothing": func(string) error { return nil }, "a file": func(path string) error {
			return os.WriteFile(path, []byte("2"), 0o600)
		},
	}
	for kind, make := range replacements {
		d := openTemp(t, map[string]string{"a": "1", "b": "1"})
		readStable(t, d)
		d.step = func(string) error {
			d.step = func(string) error { return nil }
			os.Remove(filepath.Join(d.path, "b"))
			return make(filepath.Join(d.path, "b"))
		}
		_, _, err := d.Read(Listing{})
		if _, entry := errors.AsType[*EntryError](err); !entry && !errors.Is(err, ErrChanging) {
			t.Errorf("%s: got %v, want ErrChanging or an EntryError", kind, err)
		}
	}
}

func TestReadDetectsChangeDuringRead(t *testing.T) {
	for _, compared := range []bool{true, false} {
		d := openTemp(t, map[string]string{"a": "1", "b": "1"})
		d.rules = rules.Without(rules.SaveQuiescent)
		if !compared {
			d.rules = rules.Without(rules.SaveQuiescent, rules.SaveCompares)
		}
		d.step = func(string) error { // runs after each file is read
			fill(t, d.path, map[string]string{"a": "2"})
			return nil
		}
		files, _, err := d.Read(Listing{})
		if compared && !errors.Is(err, ErrChanging) {
			t.Errorf("got %v, %v, want ErrChanging", files, err)
		}
		if !compared && err != nil {
			t.Errorf("without the second listing: got %v", err)
		}
	}
}

func TestReadIsConsistentUnderWrites(t *testing.T) {
	d := openTemp(t, map[string]string{"a": "0", "b": "0"})
	stop, stopped := make(chan struct{}), make(chan error, 1)
	go func() { stopped <- count(d.path, stop) }()
	reads := 0
	for i := 0; i < 20000 && reads < 50; i++ {
		files, _, err := d.Read(Listing{})
		if errors.Is(err, ErrChanging) {
			continue
		}
		if err != nil || len(files) != 2 {
			t.Fatalf("got %v, %v, want two files", files, err)
		}
		a, _ := strconv.Atoi(string(files[0].Data))
		b, _ := strconv.Atoi(string(files[1].Data))
		if a != b && a != b+1 {
			t.Errorf("inconsistent snapshot: a is %d and b is %d", a, b)
		}
		reads++
	}
	close(stop)
	if err := <-stopped; err != nil {
		t.Error(err)
	}
	t.Logf("%d reads", reads)
}

// count writes increasing numbers, first to a and then to b.
func count(path string, stop chan struct{}) error {
	for tick, n := time.NewTicker(7*time.Millisecond), 1; ; n++ {
		for _, name := range []string{"a", "b"} {
			written := filepath.Join(path, name)
			if err := os.WriteFile(written+".tmp", []byte(strconv.Itoa(n)), 0o600); err != nil {
				return err
			}
			if err := os.Rename(written+".tmp", written); err != nil {
				return err
			}
		}
		select {
		case <-stop:
			tick.Stop()
			return nil
		case <-tick.C:
		}
	}
}

// A file written in the current clock tick could change again without a new timestamp.
func TestBeforeExcludesCurrentTick(t *testing.T) {
	at := func(sec, nsec int64) unix.Timespec { return unix.NsecToTimespec(sec*1e9 + nsec) }
	l := Listing{entries: []entry{{name: "a", changed: at(1, 5)}, {name: "b", changed: at(2, 5)}}}
	for _, c := range []struct {
		now  unix.Timespec
		want bool
	}{{at(2, 6), true}, {at(2, 5), false}, {at(2, 4), false}, {at(1, 900), false}} {
		if got := l.before(c.now); got != c.want {
			t.Errorf("at %v: got %v, want %v", c.now, got, c.want)
		}
	}
	if !(Listing{entries: []entry{}}).before(at(0, 0)) {
		t.Error("before returned false for an empty directory")
	}
}

func TestReadFallsBackToEarlierListing(t *testing.T) {
	d := openTemp(t, map[string]string{"a": "1"})
	seen, err := d.List()
	if err != nil {
		t.Fatal(err)
	}
	if _, _, err := d.Read(seen); err != nil {
		t.Errorf("with an earlier listing: got %v", err)
	}
	if err := os.Mkdir(filepath.Join(d.path, probeName), 0o700); err != nil { // makes fsTime fail
		t.Fatal(err)
	}
	fill(t, filepath.Join(d.path, probeName), map[string]string{"x": ""})
	if _, _, err := d.Read(Listing{}); !errors.Is(err, ErrChanging) {
		t.Errorf("without an earlier listing: got %v, want %v", err, ErrChanging)
	}
	if _, _, err := d.Read(seen); err != nil {
		t.Errorf("with an earlier listing: got %v", err)
	}
}

func TestListingDetectsEachChange(t *testing.T) {
	d := openTemp(t, nil)
	first, err := d.List()
	if err != nil {
		t.Fatal(err)
	}
	if second, _ := d.List(); !second.Equal(first) || first.Equal(Listing{}) || (Listing{}).Equal(Listing{}) {
		t.Error("empty listings must equal each other, and the zero Listing must equal nothing")
	}
	for _, change := range []func() error{
		func() error { return os.WriteFile(filepath.Join(d.path, "a"), []byte("1"), 0o600) },
		func() error { return os.Chmod(filepath.Join(d.path, "a"), 0o640) },
		func() error { return os.WriteFile(filepath.Join(d.path, "a"), []byte("12"), 0o600) },
		func() error { return os.Rename(filepath.Join(d.path, "a"), filepath.Join(d.path, "b")) },
		func() error { return os.Chtimes(filepath.Join(d.path, "b"), time.Time{}, time.Unix(1, 0)) },
		func() error { return os.Remove(filepath.Join(d.path, "b")) },
	} {
		before, _ := d.List()
		if err := change(); err != nil {
			t.Fatal(err)
		}
		if after, err := d.List(); err != nil || after.Equal(before) {
			t.Errorf("got %v, %v, want a different listing", after, err)
		}
	}
}

func TestListEnforcesLimits(t *testing.T) {
	d := openTemp(t, nil)
	for i := range maxFiles {
		fill(t, d.path, map[string]string{fmt.Sprintf("f%03d", i): "x"})
		fill(t, d.path, map[string]string{fmt.Sprintf(".f%03d", i): "x"}) // ignored
	}
	if files, err := readStable(t, d); err != nil || len(files) != maxFiles {
		t.Errorf("got %d files, %v, want %d", len(files), err, maxFiles)
	}
	fill(t, d.path, map[string]string{"one more": ""})
	if _, err := d.List(); err == nil || !strings.Contains(err.Error(), "more than 256 files") {
		t.Errorf("got %v, want the file count error", err)
	}
	d = openTemp(t, map[string]string{"a": strings.Repeat("x", MaxBytes/2), "b": strings.Repeat("x", MaxBytes/2+1)})
	if _, err := d.List(); err == nil || !strings.Contains(err.Error(), "1048576 bytes") {
		t.Errorf("got %v, want the size error", err)
	}
}

func TestListFailsIfDirectoryIsReplaced(t *testing.T) {
	d := openTemp(t, map[string]string{"a": "1"})
	if err := os.RemoveAll(d.path); err != nil {
		t.Fatal(err)
	}
	if _, err := d.List(); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("removed: got %v, want %v", err, fs.ErrNotExist)
	}
	if err := os.Mkdir(d.path, 0o700); err != nil {
		t.Fatal(err)
	}
	if _, err := d.List(); err == nil || !strings.Contains(err.Error(), "another directory") {
		t.Errorf("replaced: got %v, want an error about another directory", err)
	}
}

func BenchmarkList(b *testing.B) {
	d, err := Open(b.TempDir())
	if err != nil {
		b.Fatal(err)
	}
	defer d.Close()
	for i := range maxFiles {
		if err := os.WriteFile(filepath.Join(d.path, fmt.Sprintf("f%03d", i)), []byte("x"), 0o600); err != nil {
			b.Fatal(err)
		}
	}
	for b.Loop() {
		if _, err := d.List(); err != nil {
			b.Fatal(err)
		}
	}
}
