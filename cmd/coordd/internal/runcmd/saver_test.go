package runcmd

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/savedir"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// fakeCluster is a backend that has only checkpoints.
type fakeCluster struct {
	leases.Backend
	of fakeCheckpoints
}

func (l fakeCluster) Checkpoints() checkpoints.Backend { return l.of }

type fakeCheckpoints struct {
	checkpoints.Backend
	down    bool     // fail every read
	missing []string // members that a read does not reach
	lost    bool
	values  []checkpoints.Value
}

func (s fakeCheckpoints) Get(
	_ context.Context, k checkpoints.Key, _ checkpoints.ReadRequest,
) (checkpoints.ReadResult, error) {
	if s.down {
		return checkpoints.ReadResult{}, &leases.UnavailableError{Reason: "cluster is down"}
	}
	var state checkpoints.State
	for i, v := range s.values {
		state.Versions = append(state.Versions,
			checkpoints.Version{Dot: vclock.Dot{Actor: vclock.Actor{1}, Counter: uint64(i + 1)}, Value: v})
	}
	return checkpoints.ReadResult{
		View: checkpoints.NewView(k, state), Complete: s.missing == nil && !s.lost, Missing: s.missing, Lost: s.lost,
	}, nil
}

// newTestSaver returns a saver for a directory with the given files, and its stderr.
func newTestSaver(t *testing.T, files map[string]string) (*saver, *bytes.Buffer) {
	t.Helper()
	path := filepath.Join(t.TempDir(), "state")
	dir, err := savedir.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { dir.Close() })
	for name, content := range files {
		if err := os.WriteFile(filepath.Join(path, name), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	logs := new(bytes.Buffer)
	j := &job{name: "job", stderr: logs, signals: make(chan os.Signal, 1)}
	j.dir = dirFlags{
		path: path, key: dirKey, restore: flagset.NewChoice(restoreComplete, restoreAny), wait: 300 * time.Millisecond,
	}
	return &saver{job: j, dir: dir, clock: clock.System()}, logs
}

func value(t *testing.T, files ...savedir.File) checkpoints.Value {
	t.Helper()
	data, err := savedir.Files(files).Encode()
	if err != nil {
		t.Fatal(err)
	}
	return checkpoints.Value{Token: 5, Writer: checkpoints.Writer{1}, N: 1, Data: data}
}

func file(name, content string) savedir.File {
	return savedir.File{Name: name, Mode: 0o600, Data: []byte(content)}
}

func TestSaverRestore(t *testing.T) {
	one := value(t, file("a", "1"))
	deleted := checkpoints.Value{Token: 6, Writer: checkpoints.Writer{1}, N: 2, Deleted: true}
	other := value(t, file("a", "2"))
	other.Token, other.Writer = 4, checkpoints.Writer{2}
	invalid := checkpoints.Value{Token: 5, Writer: checkpoints.Writer{1}, N: 1, Data: []byte("not a directory")}
	none := invalid
	none.Data = nil
	for _, c := range []struct {
		name     string
		stored   fakeCheckpoints
		any      bool
		code     int
		left     string // resulting contents; initially b=1
		wantText string // expected in stderr or the error
	}{
		{name: "nothing saved", wantText: "moved unsaved files"},
		{name: "saved", stored: fakeCheckpoints{values: []checkpoints.Value{one}}, left: "a=1"},
		{name: "deleted", stored: fakeCheckpoints{values: []checkpoints.Value{one, deleted}}},
		{
			name: "in conflict", stored: fakeCheckpoints{values: []checkpoints.Value{one, other}}, left: "a=1",
			wantText: "1 other versions",
		},
		{
			name: "incomplete", stored: fakeCheckpoints{
				values: []checkpoints.Value{one}, missing: []string{"n2", "n3"},
			}, code: cli.ExitUnavailable, left: "b=1", wantText: "n2, n3",
		},
		{
			name: "incomplete with --restore any", stored: fakeCheckpoints{
				values: []checkpoints.Value{one}, missing: []string{"n2", "n3"},
			}, any: true, left: "a=1", wantText: "n2, n3",
		},
		{
			name: "lost", stored: fakeCheckpoints{lost: true}, code: cli.ExitStateLost, left: "b=1",
			wantText: "may have been lost; use --restore any",
		},
		{
			name: "lost with --restore any", stored: fakeCheckpoints{values: []checkpoints.Value{one}, lost: true},
			any: true, left: "a=1", wantText: "may have been lost",
		},
		{
			name: "silent", stored: fakeCheckpoints{down: true}, code: cli.ExitUnavailable, left: "b=1",
			wantText: "cluster is down",
		},
		{
			name: "down with --restore any", stored: fakeCheckpoints{down: true}, any: true, code: cli.ExitUnavailable,
			left: "b=1", wantText: "cluster is down",
		},
		{
			name: "not a directory", stored: fakeCheckpoints{values: []checkpoints.Value{invalid}},
			code: cli.ExitInternal, left: "b=1", wantText: "malformed",
		},
		{
			name: "no bytes", stored: fakeCheckpoints{values: []checkpoints.Value{none}}, code: cli.ExitInternal,
			left: "b=1", wantText: "malformed",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			s, logs := newTestSaver(t, map[string]string{"b": "1"})
			if c.any {
				s.job.dir.restore = flagset.NewChoice(restoreAny)
			}
			cl := client.New(fakeCluster{of: c.stored})
			defer cl.Close(t.Context())
			err := s.restore(t.Context(), cl, 7, leases.Proof{1})
			if got := cli.ExitCode(err); got != c.code {
				t.Errorf("got code %d (%v), want %d", got, err, c.code)
			}
			if err != nil {
				logs.WriteString(err.Error())
			}
			if !strings.Contains(logs.String(), c.wantText) {
				t.Errorf("got %q, want it to contain %q", logs, c.wantText)
			}
			if got := dirContents(t, s.job.dir.path); got != c.left {
				t.Errorf("got %q, want %q", got, c.left)
			}
		})
	}
}

// The restored value may never have been confirmed, so the final save must not skip it.
func TestUnchangedRestoredStateMustBeConfirmed(t *testing.T) {
	s, _ := newTestSaver(t, nil)
	cl := client.New(fakeCluster{of: fakeCheckpoints{values: []checkpoints.Value{value(t, file("a", "1"))}}})
	defer cl.Close(t.Context())
	if err := s.restore(t.Context(), cl, 7, leases.Proof{1}); err != nil {
		t.Fatal(err)
	}
	s.checkpoint = &putRecorder{errs: []error{&peers.UnconfirmedError{}}}
	ctx, cancel := context.WithCancel(t.Context())
	cancel() // allows one try
	err := s.saveFinal(ctx)
	for errors.Is(err, savedir.ErrChanging) { // until the file system's clock has ticked after the restore
		err = s.saveFinal(ctx)
	}
	if !errors.Is(err, peers.ErrUnconfirmed) {
		t.Errorf("got %v, want an unconfirmed save", err)
	}
}

// If the cluster may have lost the checkpoint, the local files are backed up. After an explicit
// delete they are not.
func TestSaverKeepsLastCopy(t *testing.T) {
	deleted := checkpoints.Value{Token: 6, Writer: checkpoints.Writer{1}, N: 2, Deleted: true}
	for name, c := range map[string]struct {
		values  []checkpoints.Value
		missing []string
		kept    string
	}{
		"lost":                {kept: "a=1"},
		"perhaps out of date": {values: []checkpoints.Value{value(t)}, missing: []string{"n2"}, kept: "a=1"},
		"deleted":             {values: []checkpoints.Value{deleted}},
	} {
		s, logs := newTestSaver(t, map[string]string{"a": "1"})
		if err := s.dir.RecordSaved(savedir.Files{file("a", "1")}); err != nil {
			t.Fatal(err)
		}
		s.job.dir.restore = flagset.NewChoice(restoreAny)
		cl := client.New(fakeCluster{of: fakeCheckpoints{values: c.values, missing: c.missing}})
		defer cl.Close(t.Context())
		if err := s.restore(t.Context(), cl, 7, leases.Proof{1}); err != nil {
			t.Fatal(err)
		}
		left, kept := dirContents(t, s.job.dir.path), dirContents(t, filepath.Join(s.job.dir.path, ".before-7"))
		if left != "" || kept != c.kept || (logs.Len() == 0) != (c.kept == "") {
			t.Errorf(
				"%s: got files %q, backup %q and output %q; want no files, backup %q and output only for a backup",
				name, left, kept, logs, c.kept,
			)
		}
	}
}

// dirContents returns a directory's files as sorted name=content pairs.
func dirContents(t *testing.T, path string) string {
	t.Helper()
	names, _ := filepath.Glob(filepath.Join(path, "[^.]*"))
	var all []string
	for _, name := range names {
		content, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, filepath.Base(name)+"="+string(content))
	}
	return strings.Join(all, " ")
}

// putRecorder records puts. It returns errs in order, and then succeeds.
type putRecorder struct {
	errs []error
	puts [][]byte
}

func (k *putRecorder) Put(_ context.Context, data []byte) error {
	k.puts = append(k.puts, data)
	if len(k.errs) == 0 {
		return nil
	}
	err := k.errs[0]
	k.errs = k.errs[1:]
	return err
}

func (*putRecorder) OneSite() bool { return false }

func (*putRecorder) WithoutArbiter() bool { return false }

type fakeClock struct{ now clock.Instant }

func (a *fakeClock) Now() clock.Instant { return a.now }

var errStored = &peers.UnconfirmedError{Receipt: peers.Receipt{Missing: []string{"n2"}}}

// saveSettled advances the clock and saves until the directory counts as settled.
func saveSettled(t *testing.T, s *saver, c *fakeClock) error {
	t.Helper()
	for range 10 {
		c.now += clock.Instant(saveInterval)
		if err := s.save(t.Context()); !errors.Is(err, savedir.ErrChanging) {
			return err
		}
	}
	t.Fatal("an idle directory is reported as changing")
	return nil
}

func TestSaverSkipsUnchangedState(t *testing.T) {
	s, _ := newTestSaver(t, nil)
	k, c := new(putRecorder), new(fakeClock)
	s.checkpoint, s.clock = k, c
	write := func(name, content string) {
		t.Helper()
		if err := os.WriteFile(filepath.Join(s.job.dir.path, name), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	step := func(what string, puts int, want error) {
		t.Helper()
		k.puts = nil
		if err := saveSettled(t, s, c); !errors.Is(err, want) || len(k.puts) != puts {
			t.Errorf("%s: got %v and %d puts, want %v and %d", what, err, len(k.puts), want, puts)
		}
	}
	step("an empty directory", 1, nil)
	step("the same", 0, nil)
	write("a", "1")
	step("a file", 1, nil)
	step("the same", 0, nil)
	write("a", "1")
	step("rewritten with the same content", 0, nil)
	write(".a", "1")
	write("a.tmp", "1")
	step("ignored files", 0, nil)
	write("a", "2")
	k.errs = []error{errStored}
	step("unconfirmed", 1, peers.ErrUnconfirmed)
	write("a", "1")
	step("back to what was confirmed before", 1, nil)
	os.Remove(filepath.Join(s.job.dir.path, "a"))
	step("empty again", 1, nil)
	if got, err := savedir.Decode(k.puts[0]); err != nil || len(got) != 0 {
		t.Errorf("got %v, %v, want an empty directory", got, err)
	}
	os.Mkdir(filepath.Join(s.job.dir.path, "a"), 0o700)
	if err := s.save(t.Context()); problemOf(err) != problemInvalid {
		t.Errorf("got %v, want an error for the subdirectory", err)
	}
}

func TestSaverReportsEachProblemOnce(t *testing.T) {
	s, logs := newTestSaver(t, nil)
	c := &fakeClock{1}
	s.clock = c
	full := &savedir.EntryError{Name: "x", Kind: "a directory"}
	taken := &putError{errStored}
	for _, step := range []struct {
		after    time.Duration
		err      error
		wantText string // empty for no output
	}{
		{0, nil, ""},
		{0, savedir.ErrChanging, ""},
		{settleTimeout - 1, savedir.ErrChanging, ""},
		{1, savedir.ErrChanging, "changed continuously for 10s"},
		{time.Hour, savedir.ErrChanging, ""},
		{0, nil, "saved again"},
		{time.Second, savedir.ErrChanging, ""},
		{settleTimeout, savedir.ErrChanging, "changed continuously"},
		{0, taken, "not confirmed by n2"},
		{0, taken, ""},
		{0, savedir.ErrChanging, ""},
		{0, taken, ""},
		{0, full, "x is a directory"},
		{0, full, ""},
		{0, nil, "saved again"},
		{0, full, "x is a directory"},
	} {
		logs.Reset()
		c.now = c.now.Add(step.after)
		s.report(step.err)
		if got := logs.String(); (got != "") != (step.wantText != "") || !strings.Contains(got, step.wantText) {
			t.Errorf("%v: got %q, want %q", step.err, got, step.wantText)
		}
	}
}

func TestFinalSaveRetriesTemporaryErrors(t *testing.T) {
	stale := &checkpoints.StaleError{Lease: "job", Token: 7, Known: 8}
	for _, c := range []struct {
		name string
		errs []error
		puts int
		want error
	}{
		{"saved", nil, 1, nil},
		{"unconfirmed at first", []error{errStored, errStored}, 3, nil},
		{"unreachable at first", []error{leases.ErrUnavailable}, 2, nil},
		{"denied at first", []error{leases.ErrDenied}, 2, nil},
		{"stale", []error{stale}, 1, checkpoints.ErrStale},
		{"no room", []error{&leases.ExhaustedError{Resource: "bytes", Limit: 1}}, 1, leases.ErrExhausted},
	} {
		s, _ := newTestSaver(t, map[string]string{"a": "1"})
		k := &putRecorder{errs: c.errs}
		s.checkpoint = k
		if err := s.saveFinal(t.Context()); !errors.Is(err, c.want) || len(k.puts) != c.puts {
			t.Errorf("%s: got %v and %d puts, want %v and %d", c.name, err, len(k.puts), c.want, c.puts)
		}
	}
	s, _ := newTestSaver(t, map[string]string{"a": "1"})
	s.checkpoint = &putRecorder{
		errs: []error{errStored, errStored, errStored, errStored, errStored, errStored, errStored, errStored},
	}
	ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
	defer cancel()
	if err := s.saveFinal(ctx); !errors.Is(err, peers.ErrUnconfirmed) ||
		!strings.Contains(err.Error(), "--confirm local") {
		t.Errorf("got %v, want %v and advice", err, peers.ErrUnconfirmed)
	}
}

func TestCommandExitCodeOverridesSaveError(t *testing.T) {
	reason := errors.New("not saved")
	for _, c := range []struct {
		name        string
		err         error
		interrupted bool
		unsaved     error
		code        int
		wantText    bool // the save error is printed separately
	}{
		{name: "saved"},
		{name: "not saved", unsaved: reason, code: cli.ExitUnsaved},
		{name: "not saved, and interrupted", unsaved: reason, interrupted: true, code: cli.ExitUnsaved},
		{name: "another code", err: cli.Exit(3, nil), unsaved: reason, code: 3, wantText: true},
		{name: "lost", err: cli.Exit(cli.ExitLost, nil), unsaved: reason, code: cli.ExitLost, wantText: true},
	} {
		logs := new(bytes.Buffer)
		j := &job{stderr: logs, interrupted: c.interrupted, runOptions: runOptions{quiet: true}}
		err := j.withSaveError(c.err, c.unsaved)
		_, kept := errors.AsType[*cli.InterruptedError](err)
		if got := cli.ExitCode(err); got != c.code || kept != c.interrupted || (logs.Len() > 0) != c.wantText {
			t.Errorf("%s: got %v (code %d, interrupted %v) and %q, want code %d", c.name, err, got, kept, logs, c.code)
		}
	}
}

func TestFinalSaveSeesMappedWrites(t *testing.T) {
	s, _ := newTestSaver(t, map[string]string{"a": "0"})
	k, c := new(putRecorder), new(fakeClock)
	s.checkpoint, s.clock = k, c
	f, err := os.OpenFile(filepath.Join(s.job.dir.path, "a"), os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	mapped, err := unix.Mmap(int(f.Fd()), 0, 1, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err != nil {
		t.Fatal(err)
	}
	mapped[0] = '1'
	if err := saveSettled(t, s, c); err != nil {
		t.Fatal(err)
	}
	mapped[0] = '2'
	if err := errors.Join(unix.Munmap(mapped), s.saveFinal(t.Context())); err != nil {
		t.Fatal(err)
	}
	if got, want := k.puts[len(k.puts)-1], value(t, file("a", "2")).Data; !bytes.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
