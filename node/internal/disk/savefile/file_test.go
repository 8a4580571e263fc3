package savefile

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"github.com/coordd/coordd/internal/state/checkpointsync"
	"github.com/coordd/coordd/node/internal/disk/boltfile"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func key(name string) checkpoints.Key { return checkpoints.Key{Lease: "job", Name: name} }

// state returns a state with the given number and size of versions.
func state(versions, size int) (s checkpoints.State) {
	for i := range versions {
		d := vclock.Dot{Actor: vclock.Actor{1, byte(i), byte(i >> 8)}, Counter: 7}
		v := checkpoints.Value{
			Token: 5, Writer: checkpoints.Writer{1}, N: 3, Data: bytes.Repeat([]byte{byte(i)}, size), Node: "n1",
			Site: "aws", At: 9,
		}
		s = s.Join(checkpoints.State{
			Context: vclock.UpTo(d.Actor, d.Counter), Versions: []checkpoints.Version{{Dot: d, Value: v}},
		})
	}
	return s
}

func checkContent(t *testing.T, dir string, want Content) {
	t.Helper()
	f, got, err := Open(dir)
	must(t, err)
	must(t, f.Close())
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %.500v, want %.500v", fmt.Sprint(got), fmt.Sprint(want))
	}
}

func TestWritesSurviveReopen(t *testing.T) {
	dir := t.TempDir()
	f, content, err := Open(dir)
	must(t, err)
	if !reflect.DeepEqual(content, Content{}) {
		t.Fatalf("a new file: got %v", content)
	}
	a, b := Record{key("a"), state(2, 100)}, Record{key("b"), state(1, checkpoints.MaxValue)}
	must(t, f.Write("", []Record{a}))
	must(t, f.Close())
	checkContent(t, dir, Content{Records: []Record{a}})

	f, _, err = Open(dir)
	must(t, err)
	must(t, f.Write("n1.1", []Record{b, {Key: key("never")}}))
	must(t, f.Close())
	checkContent(t, dir, Content{Owner: "n1.1", Records: []Record{a, b}})

	f, _, err = Open(dir)
	must(t, err)
	a.State = state(1, 3)
	must(t, f.Write("", []Record{a, {Key: b.Key}}))
	must(t, f.Write("n1.2", nil))
	must(t, f.Close())
	checkContent(t, dir, Content{Owner: "n1.2", Records: []Record{a}})

	must(t, Remove(dir))
	must(t, Remove(dir))
	checkContent(t, dir, Content{})
}

// A state merged after a partition can exceed the limits for one message.
func TestLargeState(t *testing.T) {
	dir := t.TempDir()
	f, _, err := Open(dir)
	must(t, err)
	large := Record{key("large"), state(checkpointsync.DefaultDecodeLimits().Versions+1, 1)}
	must(t, f.Write("n1.1", []Record{large}))
	must(t, f.Close())
	checkContent(t, dir, Content{Owner: "n1.1", Records: []Record{large}})
}

// Copying the open file simulates a crash right after a write.
func TestWritesSurviveCrash(t *testing.T) {
	dir, copied := t.TempDir(), t.TempDir()
	f, _, err := Open(dir)
	must(t, err)
	defer f.Close()
	var want Content
	for i := range 20 {
		r := Record{key(fmt.Sprintf("k%02d", i)), state(1, 10_000)}
		want.Owner, want.Records = "n1.1", append(want.Records, r)
		must(t, f.Write("n1.1", []Record{r}))
		b, err := os.ReadFile(filepath.Join(dir, Name))
		must(t, err)
		must(t, os.WriteFile(filepath.Join(copied, Name), b, 0o600))
		checkContent(t, copied, want)
	}
}

func TestLocked(t *testing.T) {
	dir := t.TempDir()
	f, _, err := Open(dir)
	must(t, err)
	defer f.Close()
	if _, _, err := Open(dir); !errors.Is(err, boltfile.ErrLocked) ||
		!strings.Contains(err.Error(), filepath.Join(dir, Name)) {
		t.Errorf("got %v, want %v", err, boltfile.ErrLocked)
	}
}

func TestOpenFailsWithoutDirectory(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "missing")
	if _, _, err := Open(dir); !errors.Is(err, os.ErrNotExist) || !strings.Contains(err.Error(), dir) {
		t.Errorf("got %v, want %v", err, os.ErrNotExist)
	}
}

func populatedFile(t *testing.T) (b []byte, want Content) {
	t.Helper()
	dir := t.TempDir()
	f, _, err := Open(dir)
	must(t, err)
	want.Owner = "n1.1"
	for i := range 50 {
		want.Records = append(want.Records, Record{key(fmt.Sprintf("k%02d", i)), state(1, 500+20*i)})
	}
	must(t, f.Write(want.Owner, want.Records))
	must(t, f.Close())
	b, err = os.ReadFile(filepath.Join(dir, Name))
	must(t, err)
	return b, want
}

// openCorrupt opens a file with the given bytes. Any error must be an ErrCorrupt with the path and
// instructions, and must leave the file unchanged.
func openCorrupt(t *testing.T, b []byte) (Content, error) {
	t.Helper()
	dir := t.TempDir()
	path := filepath.Join(dir, Name)
	must(t, os.WriteFile(path, b, 0o600))
	f, content, err := Open(dir)
	if err == nil {
		must(t, f.Close())
		return content, nil
	}
	if !errors.Is(err, boltfile.ErrCorrupt) {
		t.Fatalf("got %v, want %v", err, boltfile.ErrCorrupt)
	}
	for _, want := range []string{path, "move the data directory away"} {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("got %q, want it to contain %q", err, want)
		}
	}
	if after, err := os.ReadFile(path); err != nil || !bytes.Equal(after, b) {
		t.Errorf("the damaged file was changed (%v)", err)
	}
	return content, err
}

func TestDamagedFile(t *testing.T) {
	whole, _ := populatedFile(t)
	page := os.Getpagesize()
	noMeta := append([]byte(nil), whole...)
	clear(noMeta[:2*page])
	for name, b := range map[string][]byte{
		"something else": []byte("these are no checkpoints"),
		"zeros":          make([]byte, 1<<16),
		"no meta pages":  noMeta,
		"half of it":     whole[:len(whole)/2],
		"a tenth of it":  whole[:len(whole)/10],
		"the first two":  whole[:2*page],
	} {
		t.Run(name, func(t *testing.T) {
			if _, err := openCorrupt(t, b); err == nil {
				t.Error("it was opened")
			}
		})
	}
}

// With any one page zeroed or one bit flipped, the file must either be intact or be rejected.
func TestCorruptPageIsDetected(t *testing.T) {
	whole, want := populatedFile(t)
	page, rejected := os.Getpagesize(), 0
	for i := 2; i < len(whole)/page; i++ {
		for _, corrupt := range []func(p []byte){
			func(p []byte) { clear(p) },
			func(p []byte) { p[len(p)/2] ^= 4 },
		} {
			b := append([]byte(nil), whole...)
			if corrupt(b[i*page : (i+1)*page]); bytes.Equal(b, whole) {
				continue
			}
			got, err := openCorrupt(t, b)
			if err != nil {
				rejected++
			} else if !reflect.DeepEqual(got, want) {
				t.Fatalf("page %d is damaged, and the file opens with other records", i)
			}
		}
	}
	if rejected == 0 {
		t.Error("no damage was noticed")
	}
}
