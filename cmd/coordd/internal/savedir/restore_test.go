package savedir

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
)

// shown is what a directory has, but for what coordd notes: name=content, in order.
func shown(t *testing.T, path string) string {
	t.Helper()
	entries, err := os.ReadDir(path)
	if err != nil {
		t.Fatal(err)
	}
	var all []string
	for _, e := range entries {
		if strings.HasPrefix(e.Name(), ".coordd-") || strings.HasPrefix(e.Name(), displaced) {
			continue
		}
		content := []byte("?")
		if e.Type().IsRegular() {
			if content, err = os.ReadFile(filepath.Join(path, e.Name())); err != nil {
				t.Fatal(err)
			}
		}
		all = append(all, e.Name()+"="+string(content))
	}
	return strings.Join(all, " ")
}

// value is some files, name=content, of mode 0600.
func value(text string) Files {
	files := Files{}
	for field := range strings.FieldsSeq(text) {
		name, content, _ := strings.Cut(field, "=")
		files = append(files, File{Name: name, Mode: 0o600, Data: []byte(content)})
	}
	return files
}

func TestRestore(t *testing.T) {
	for _, c := range []struct {
		name               string
		saved, then        string // by name=content
		restored           string
		want, kept, marked string
	}{
		{name: "nothing to nothing"},
		{name: "into an empty one", restored: "a=1 b=2", want: "a=1 b=2"},
		{name: "the same", saved: "a=1", restored: "a=1", want: "a=1"},
		{name: "never saved, the same", then: "a=1", restored: "a=1", want: "a=1"},
		{name: "saved before", saved: "a=1 b=1", restored: "a=2", want: "a=2"},
		{name: "never saved", then: "a=1 b=1 c=1", restored: "a=2 c=1", want: "a=2 c=1", kept: "a=1 b=1"},
		{name: "changed since", saved: "a=1 b=1", then: "a=2", restored: "a=1 b=1", want: "a=1 b=1", kept: "a=2"},
		{name: "to empty", saved: "a=1", then: "b=1", want: "", kept: "b=1"},
		{name: "passed over", then: ".x=1 x.tmp=2", restored: "a=1", want: ".x=1 a=1 x.tmp=2"},
	} {
		d := opened(t, nil)
		for _, f := range value(c.saved) {
			fill(t, d.path, map[string]string{f.Name: string(f.Data)})
		}
		if err := d.RecordSaved(value(c.saved)); err != nil {
			t.Fatal(err)
		}
		for _, f := range value(c.then) {
			fill(t, d.path, map[string]string{f.Name: string(f.Data)})
		}
		kept, err := d.Restore(t.Context(), value(c.restored), "7")
		if err != nil {
			t.Errorf("%s: %v", c.name, err)
		}
		if got := shown(t, d.path); got != c.want {
			t.Errorf("%s: got %q, want %q", c.name, got, c.want)
		}
		switch {
		case (kept != "") != (c.kept != ""):
			t.Errorf("%s: kept %q, want %q", c.name, kept, c.kept)
		case kept != "":
			if got := shown(t, kept); got != c.kept || kept != filepath.Join(d.path, ".before-7") {
				t.Errorf("%s: got %q in %s, want %q", c.name, got, kept, c.kept)
			}
		}
		if _, err := os.Lstat(filepath.Join(d.path, restoring)); !errors.Is(err, fs.ErrNotExist) {
			t.Errorf("%s: the mark is left", c.name)
		}
	}
}

func TestRestoreModes(t *testing.T) {
	d := opened(t, nil)
	want := Files{{Name: "a", Mode: 0o755, Data: []byte("1")}, {Name: "b", Mode: 0o642, Data: []byte{}}}
	if _, err := d.Restore(t.Context(), want, "7"); err != nil {
		t.Fatal(err)
	}
	if got, err := calm(t, d); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %v, %v, want %v", got, err, want)
	}
}

// A value that no Encode makes changes nothing.
func TestRestoreRefuses(t *testing.T) {
	for _, bad := range []Files{{{Name: "../x"}}, {{Name: "/x"}}, {{Name: "b"}, {Name: "a"}}, {{Name: savedName}}, make(Files, maxFiles+1)} {
		d := opened(t, map[string]string{"a": "1"})
		if _, err := d.Restore(t.Context(), bad, "7"); err == nil {
			t.Errorf("%v was restored", bad)
		}
		names, _ := d.self.Readdirnames(-1)
		if !slices.Equal(names, []string{"a"}) {
			t.Errorf("%v: %v is there, want only a", bad, names)
		}
	}
}

// Neither a link in the place of what is written nor one in the place of the directory
// leads out of it.
func TestRestoreStaysInside(t *testing.T) {
	outside := t.TempDir()
	fill(t, outside, map[string]string{"victim": "1"})
	d := opened(t, map[string]string{"never saved": "1"})
	for _, name := range []string{aside, savedName, restoring} {
		if err := os.Symlink(filepath.Join(outside, "victim"), filepath.Join(d.path, name)); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.Symlink(outside, filepath.Join(d.path, ".before-7")); err != nil {
		t.Fatal(err)
	}
	d.step = func(what string) error {
		if what == "marked" { // the path leads elsewhere from now on
			return errors.Join(os.Rename(d.path, d.path+".away"), os.Symlink(outside, d.path))
		}
		return nil
	}
	if _, err := d.Restore(t.Context(), value("a=1"), "7"); err != nil {
		t.Fatal(err)
	}
	if got := shown(t, outside); got != "victim=1" {
		t.Errorf("outside there is %s", got)
	}
	if got := shown(t, d.path+".away"); got != "a=1" {
		t.Errorf("got %s, want a=1", got)
	}
	if got := shown(t, d.path+".away/.before-7.1"); got != "never saved=1" {
		t.Errorf("got %s, want what was never saved", got)
	}
}

// A restore that is cut off after each of its steps: who looks finds the one state, the
// other, or a mark. The next restore, of the same or a later value, ends with all of it,
// and nothing that was never saved is lost.
func TestRestoreKilled(t *testing.T) {
	for _, later := range []string{"a=2 b=2 c=2", "a=3 d=3"} {
		for at := 1; ; at++ {
			if done := testRestoreKilled(t, at, later, rules{}); done {
				t.Logf("%d steps", at-1)
				break
			}
		}
	}
}

// Without the rules of a Restore a kill shows.
func TestRestoreKilledWithoutRules(t *testing.T) {
	for name, without := range map[string]rules{"marked": {marked: true}, "noted": {noted: true}, "moved": {moved: true}} {
		failed := false
		for at := 1; ; at++ {
			f := &faults{TB: t}
			if done := testRestoreKilled(f, at, "a=3 d=3", without); done {
				break
			}
			failed = failed || f.failed
		}
		if !failed {
			t.Errorf("without the rule %q nothing fails", name)
		}
	}
}

// faults takes down that a test would have failed.
type faults struct {
	testing.TB
	failed bool
}

func (f *faults) Errorf(string, ...any) { f.failed = true }

func testRestoreKilled(t testing.TB, at int, later string, without rules) (done bool) {
	path := memoryDir(t) // each step syncs what it has written
	d, err := Open(path)
	if err != nil {
		t.Fatal(err)
	}
	fillFiles(t, path, value("a=1 b=1 gone=1"))
	if err := d.RecordSaved(value("a=1 b=1 gone=1")); err != nil {
		t.Fatal(err)
	}
	fillFiles(t, path, value("b=never x=never"))
	killed := errors.New("killed")
	var last string
	d.without = without
	d.step = func(what string) error {
		last = what
		if at--; at == 0 {
			return killed
		}
		return nil
	}
	_, err = d.Restore(t.Context(), value("a=2 b=2 c=2"), "7")
	d.Close()
	if err == nil {
		return true
	}
	if !errors.Is(err, killed) {
		t.Fatalf("after %q: %v", last, err)
	}
	_, marked := os.Lstat(filepath.Join(path, restoring))
	if got := visible(t, path); marked != nil && got != "a=1 b=never gone=1 x=never" && got != "a=2 b=2 c=2" {
		t.Errorf("after %q: a mixture, %s, without a mark", last, got)
	}
	if d, err = Open(path); err != nil {
		t.Fatal(err)
	}
	defer d.Close()
	d.without = without
	kept, err := d.Restore(t.Context(), value(later), "8")
	if err != nil {
		t.Errorf("after %q: the next restore: %v", last, err)
	}
	if got := visible(t, path); got != later {
		t.Errorf("after %q: the next restore leaves %s, want %s", last, got, later)
	}
	neverSaved := ""
	for _, place := range []string{".before-7", ".before-8"} {
		if _, err := os.Stat(filepath.Join(path, place)); err == nil {
			neverSaved += visible(t, filepath.Join(path, place)) + " "
		}
	}
	if fields := strings.Fields(neverSaved); !slices.Equal(slices.Sorted(slices.Values(fields)), []string{"b=never", "x=never"}) {
		t.Errorf("after %q: kept %s, and %s in all; want what was never saved, and nothing else", last, kept, neverSaved)
	}
	return false
}

// memoryDir is a folder of a file system in memory, where there is one.
func memoryDir(t testing.TB) string {
	dir, err := os.MkdirTemp("/dev/shm", "coordd-test-")
	if err != nil {
		return t.TempDir()
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	return dir
}

func visible(t testing.TB, path string) string {
	names, err := filepath.Glob(filepath.Join(path, "[^.]*"))
	if err != nil {
		t.Fatal(err)
	}
	var all []string
	for _, name := range names {
		content, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, fmt.Sprintf("%s=%s", filepath.Base(name), content))
	}
	return strings.Join(all, " ")
}

func fillFiles(t testing.TB, path string, files Files) {
	for _, f := range files {
		if err := os.WriteFile(filepath.Join(path, f.Name), f.Data, f.Mode); err != nil {
			t.Fatal(err)
		}
	}
}

// A restore ends with its context, at the next change.
func TestRestoreEnds(t *testing.T) {
	d := opened(t, nil)
	lost := errors.New("lost")
	ctx, cancel := context.WithCancelCause(t.Context())
	d.step = func(what string) error {
		if what == "renamed a" {
			cancel(lost)
		}
		return nil
	}
	if _, err := d.Restore(ctx, value("a=1 b=1"), "7"); !errors.Is(err, lost) {
		t.Errorf("got %v, want %v", err, lost)
	}
	if got := shown(t, d.path); got != "a=1" {
		t.Errorf("got %s, want a=1", got)
	}
}

// Names that a file system takes for one are not restored half.
func TestRestoreChecks(t *testing.T) {
	d := opened(t, nil)
	d.step = func(what string) error {
		if what == "synced" {
			return os.Remove(filepath.Join(d.path, "A"))
		}
		return nil
	}
	if _, err := d.Restore(t.Context(), value("A=1 a=1"), "7"); err == nil || !strings.Contains(err.Error(), "A, a") {
		t.Errorf("got %v, want that A is missing", err)
	}
	if _, err := os.Lstat(filepath.Join(d.path, restoring)); err != nil {
		t.Errorf("got %v, want that the mark is left", err)
	}
}

// A note that is cut off, or is none, makes more files count as never saved.
func TestNoted(t *testing.T) {
	d := opened(t, nil)
	if err := d.RecordSaved(value("a=1 b=1")); err != nil {
		t.Fatal(err)
	}
	if got := d.noted(); !slices.Equal(got, value("a=1 b=1").digests()) {
		t.Errorf("got %x, want both", got)
	}
	path := filepath.Join(d.path, savedName)
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, text[:len(text)-10], 0o600); err != nil {
		t.Fatal(err)
	}
	if got := d.noted(); !slices.Equal(got, value("a=1").digests()) {
		t.Errorf("cut off: got %x, want the first", got)
	}
	os.Remove(path)
	if err := os.Mkdir(path, 0o700); err != nil {
		t.Fatal(err)
	}
	if got := d.noted(); got != nil {
		t.Errorf("of a directory: got %x, want none", got)
	}
}
