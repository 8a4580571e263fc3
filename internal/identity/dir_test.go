package identity

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"github.com/coordd/coordd/internal/version"
	"github.com/coordd/coordd/leases"
)

const helperDir = "COORDD_TEST_LOCK_DIR"

func member() Identity {
	id := New("a")
	id.Cluster, id.Group, id.InitialVoters, id.FirstEpoch, id.StartCount = leases.NewID(), leases.NewID(), 3, 7, 4
	id.Members = []Member{
		{"b.0123456789abcdef", "10.0.0.2:7420", 9, "aws", true}, {"c.0123456789abcdef", "10.0.0.3:7420", 1, "", false},
	}
	return id
}

func open(t *testing.T, dir, name string) *Dir {
	t.Helper()
	f, err := Open(dir, name)
	if err != nil {
		t.Fatalf("Open: %v", err)
	}
	t.Cleanup(func() { f.Close() })
	return f
}

func load(t *testing.T, f *Dir) Identity {
	t.Helper()
	id, found, err := f.Load()
	if err != nil || !found {
		t.Fatalf("Load: found %v, error %v", found, err)
	}
	return id
}

func put(t *testing.T, content string, path ...string) {
	t.Helper()
	p := filepath.Join(path...)
	if err := os.MkdirAll(filepath.Dir(p), 0o700); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(p, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
}

// dirWith creates a directory that holds id and, optionally, a log.
func dirWith(t *testing.T, id Identity, withLog bool) string {
	t.Helper()
	dir := t.TempDir()
	f := open(t, dir, id.Name)
	if err := f.Save(id); err != nil {
		t.Fatal(err)
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	if withLog {
		put(t, "log", dir, LogFile)
	}
	return dir
}

func TestIdentitySurvivesReopen(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "new", "dir")
	f := open(t, dir, "a")
	if _, found, err := f.Load(); found || err != nil {
		t.Fatalf("new directory: found %v, error %v, want neither", found, err)
	}
	want := member()
	for range 2 { // the second replaces the first
		want.StartCount++
		if err := f.Save(want); err != nil {
			t.Fatal(err)
		}
	}
	put(t, "log", dir, LogFile)
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	if got := load(t, open(t, dir, "a")); !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
	for path, want := range map[string]os.FileMode{dir: 0o700, filepath.Join(dir, identityFile): 0o600} {
		info, err := os.Stat(path)
		if err != nil {
			t.Fatal(err)
		}
		if got := info.Mode().Perm(); got != want {
			t.Errorf("mode of %s: got %o, want %o", path, got, want)
		}
	}
}

func TestEncodingIsIndentedJSON(t *testing.T) {
	id := Identity{
		Name: "a", Incarnation: "00000000000000ff", StartCount: 1,
		Members: []Member{{ServerID: "b.01", Address: "10.0.0.2:7420", StartCount: 2}},
	}
	got, err := encode(id)
	if err != nil {
		t.Fatal(err)
	}
	want := `{
  "version": 2,
  "name": "a",
  "incarnation": "00000000000000ff",
  "starts": 1,
  "members": [
    {
      "server_id": "b.01",
      "address": "10.0.0.2:7420",
      "starts": 2
    }
  ],
  "checksum": 2991848973
}
`
	if string(got) != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestSaveThatFailsKeepsTheOldIdentity(t *testing.T) {
	want := member()
	dir := dirWith(t, want, true)
	f := open(t, dir, "a")
	// A directory in the way of the temporary file.
	put(t, "", dir, identityFile+".new", "x")
	next := want
	next.StartCount++
	if err := f.Save(next); err == nil {
		t.Fatal("Save succeeded, want an error")
	}
	next.Incarnation = "short"
	if err := f.Save(next); err == nil || !strings.Contains(err.Error(), "incarnation") {
		t.Errorf("Save of an invalid identity: got %v, want an error that names the incarnation", err)
	}
	if got := load(t, f); !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestSaveAfterClose(t *testing.T) {
	f := open(t, t.TempDir(), "a")
	for range 2 {
		if err := f.Close(); err != nil {
			t.Fatal(err)
		}
	}
	if err := f.Save(New("a")); err == nil {
		t.Error("Save succeeded after Close")
	}
}

func TestOpenRejectsUnusableDirectory(t *testing.T) {
	encoded := func(id Identity) string {
		b, err := encode(id)
		if err != nil {
			t.Fatal(err)
		}
		return string(b)
	}
	good := encoded(New("a"))
	tests := []struct {
		name    string
		files   map[string]string
		want    error
		message []string
	}{
		{
			"log without identity",
			map[string]string{LogFile: "log"},
			ErrUnusable,
			[]string{LogFile, "no identity.json", "move the data directory away"},
		},
		{
			"snapshots without identity",
			map[string]string{SnapshotsDir + "/1/meta.json": ""},
			ErrUnusable,
			[]string{SnapshotsDir, "no identity.json"},
		},
		{
			"not JSON",
			map[string]string{identityFile: "name = a"},
			ErrUnusable,
			[]string{"identity.json cannot be read"},
		},
		{"empty", map[string]string{identityFile: ""}, ErrUnusable, nil},
		{"cut off", map[string]string{identityFile: good[:len(good)/2]}, ErrUnusable, nil},
		{"trailing", map[string]string{identityFile: good + "{}"}, ErrUnusable, nil},
		{
			"too long",
			map[string]string{identityFile: good + strings.Repeat(" ", maxFile)},
			ErrUnusable,
			[]string{"longer than"},
		},
		{
			"newer version",
			map[string]string{identityFile: `{"version": 3, "soul": "x"}`},
			ErrVersion,
			[]string{"unknown version 3", "reads version 2"},
		},
		{
			"higher feature level",
			map[string]string{identityFile: `{"version": 3, "soul": "x", "level": 1, "accepted_level": 1000}`},
			version.ErrLevel,
			[]string{"feature level 1000", "run the release of the other members"},
		},
		{
			"unknown field",
			map[string]string{identityFile: strings.Replace(good, `"starts"`, `"begins"`, 1)},
			ErrUnusable,
			[]string{"begins"},
		},
		{
			"bad incarnation",
			map[string]string{identityFile: encoded(Identity{Name: "a", Incarnation: "XYZ"})},
			ErrUnusable,
			[]string{"incarnation", "XYZ"},
		},
		{"other name", map[string]string{identityFile: encoded(New("b"))}, ErrName, []string{`"a"`, `"b"`}},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			dir := t.TempDir()
			for name, content := range tt.files {
				put(t, content, dir, name)
			}
			f, err := Open(dir, "a")
			if err == nil {
				f.Close()
			}
			if !errors.Is(err, tt.want) {
				t.Fatalf("got %v, want %v", err, tt.want)
			}
			for _, s := range append(tt.message, dir) {
				if !strings.Contains(err.Error(), s) {
					t.Errorf("got %q, want it to contain %q", err, s)
				}
			}
			lock, err := takeLock(dir)
			if err != nil {
				t.Fatalf("the rejected directory stays locked: %v", err)
			}
			lock.Close()
		})
	}
}

func TestLockWithinAProcess(t *testing.T) {
	dir := t.TempDir()
	f := open(t, dir, "a")
	_, err := Open(dir, "a")
	var locked *LockedError
	if !errors.As(err, &locked) || !errors.Is(err, ErrLocked) {
		t.Fatalf("got %v, want %v", err, ErrLocked)
	}
	if locked.Dir != dir || locked.PID != os.Getpid() || !strings.Contains(err.Error(), "this process") {
		t.Errorf("got %+v: %v, want %s held by pid %d, this process", locked, err, dir, os.Getpid())
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	open(t, dir, "a")
}

func TestLockBetweenProcesses(t *testing.T) {
	dir := t.TempDir()
	cmd := exec.Command(os.Args[0], "-test.run=^TestHoldLock$")
	cmd.Env = append(os.Environ(), helperDir+"="+dir)
	stdin, err := cmd.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	defer cmd.Wait()
	defer stdin.Close()
	var word string
	if _, err := fmt.Fscan(stdout, &word); err != nil || word != "locked" {
		t.Fatalf("helper printed %q: %v", word, err)
	}
	_, err = Open(dir, "a")
	for _, s := range []string{dir, fmt.Sprintf("pid %d", cmd.Process.Pid)} {
		if !errors.Is(err, ErrLocked) || !strings.Contains(err.Error(), s) {
			t.Errorf("got %v, want %v containing %q", err, ErrLocked, s)
		}
	}
	if err := cmd.Process.Kill(); err != nil {
		t.Fatal(err)
	}
	cmd.Wait()
	open(t, dir, "a") // the lock ends with its process
}

// TestHoldLock is the other process of TestLockBetweenProcesses.
func TestHoldLock(t *testing.T) {
	dir := os.Getenv(helperDir)
	if dir == "" {
		t.Skip("runs in a process of its own")
	}
	open(t, dir, "a")
	fmt.Println("locked")
	os.Stdin.Read(make([]byte, 1))
}

func TestTouchNeedsNoIdentityBeforeTheNodeJoins(t *testing.T) {
	dir := t.TempDir()
	f := open(t, dir, "a")
	if err := f.Touch(New("a")); err != nil {
		t.Error(err)
	}
	if err := errors.Join(os.Remove(filepath.Join(dir, lockFile)), f.Touch(New("a"))); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("in an emptied directory: got %v, want a missing file", err)
	}
}

func TestOnlyANearlyFullDiskIsReported(t *testing.T) {
	for _, c := range []struct {
		size, free uint64
		full       bool
	}{{1 << 30, 15 << 20, true}, {1 << 30, 17 << 20, false}, {16 << 20, 0, true}, {16 << 20, 8 << 20, false}, {}} {
		if err := checkSpace(c.size, c.free); (err != nil) != c.full {
			t.Errorf("%+v: got %v", c, err)
		}
	}
}
