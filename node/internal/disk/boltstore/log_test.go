package boltstore

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/node/internal/disk/boltfile"
)

var termKey = []byte("CurrentTerm")

func newLog(t *testing.T) *logStore { return open(t, t.TempDir()).Logs.(*logStore) }

func content(t *testing.T, s *logStore) []byte {
	t.Helper()
	b, err := os.ReadFile(s.path)
	must(t, err)
	return b
}

// verifyCopy verifies b in a file next to s, and returns the checksums of its records.
func verifyCopy(t *testing.T, s *logStore, b []byte) (map[recordID]uint32, error) {
	t.Helper()
	c := &logStore{path: s.path + ".copy"}
	f, err := os.OpenFile(c.path, os.O_WRONLY|os.O_CREATE, 0o600) // truncation is slow
	must(t, err)
	_, err = f.Write(b)
	must(t, errors.Join(err, f.Close()))
	err = c.verify()
	return c.ledger.checksums, err
}

func TestAppendIsOneCommit(t *testing.T) {
	s := newLog(t)
	before, err := boltfile.Version(s.path, identity.FileVersion{})
	must(t, errors.Join(err, s.StoreLogs(entries(1, 50))))
	if after, err := boltfile.Version(s.path, before); err != nil || after.Commits != before.Commits+1 {
		t.Errorf("got %d commits, %v, want 1", after.Commits-before.Commits, err)
	}
}

// The log gets gaps, as after a snapshot is installed, and overwritten entries. Package boltfile
// tests crashes within a commit.
func TestLogIsValidAfterAnyCommit(t *testing.T) {
	s, rng := newLog(t), rand.New(rand.NewPCG(1, 1))
	restart := func(crashes int) {
		must(t, s.store.Close())
		for range crashes {
			must(t, s.verify())
			must(t, s.announceOpen())
		}
		var err error
		s, err = openLog(s.path)
		must(t, err)
	}
	for range tier.Size(80, 3000) {
		first := 1 + rng.Uint64N(100)
		last := first + rng.Uint64N(100)
		switch rng.IntN(8) {
		case 0:
			restart(rng.IntN(3))
		case 1: // a crash between the two commits of DeleteRange
			must(t, s.store.Set(intentKey, s.ledger.intent(s.ledger.indexes(first, last))))
			restart(rng.IntN(2))
		case 2:
			must(t, errors.Join(s.SetUint64(termKey, first), s.StoreLogs(nil)))
		case 3, 4:
			must(t, s.DeleteRange(first, last))
		default:
			must(t, s.StoreLogs(entries(first, last)))
		}
		_, err := verifyCopy(t, s, content(t, s))
		must(t, err)
	}
	must(t, s.store.Close())
}

// After each kind of commit, every page is replaced with each of its earlier versions, loses its
// last element, and has bits flipped.
func TestDamagedLogIsRejectedOrIntact(t *testing.T) {
	s, page := newLog(t), os.Getpagesize()
	history := [][]byte{content(t, s)}
	for step, write := range []func() error{
		func() error { return s.StoreLogs(entries(1, 1)) },
		func() error { return s.SetUint64(termKey, 1) },
		func() error { return s.SetUint64(termKey, 2) },
		func() error { return s.Set([]byte("LastVoteCand"), []byte("a")) },
		func() error { return s.StoreLogs(entries(2, 14)) },
		func() error { return s.StoreLogs(entries(15, 15)) },
		func() error { return s.DeleteRange(14, 15) },
		func() error { return s.StoreLogs(entries(14, 14)) },
		func() error { return errors.Join(s.store.Close(), s.announceOpen(), s.open(false), s.store.Close()) },
	} {
		must(t, write())
		whole := content(t, s)
		check := func(at int, damage ...byte) {
			if bytes.HasPrefix(whole[at:], damage) {
				return
			}
			damaged := bytes.Clone(whole)
			copy(damaged[at:], damage)
			got, err := verifyCopy(t, s, damaged)
			if !errors.Is(err, boltfile.ErrCorrupt) && (err != nil || !maps.Equal(got, s.ledger.checksums)) {
				t.Fatalf("step %d, %d bytes at %d: got %v, want %v", step, len(damage), at, err, boltfile.ErrCorrupt)
			}
		}
		for at := 0; at < len(whole); at += page {
			for _, old := range history {
				if at >= 2*page && at < len(old) { // the previous meta page looks like a crash
					check(at, old[at:at+page]...)
				}
			}
			used := len(bytes.TrimRight(whole[at:at+page], "\x00"))
			if used > 0 {
				check(at+10, whole[at+10]-1)
			}
			for bit := step; bit < 8*min(used, 700); bit += tier.Size(401, 3) {
				check(at+bit/8, whole[at+bit/8]^1<<(bit%8))
			}
		}
		history = append(history, whole)
	}
}

func TestDamageToOpenLogIsDetected(t *testing.T) {
	s := newLog(t)
	const index = 0x4141414141414141 // "AAAAAAAA"
	must(t, errors.Join(s.StoreLogs(entries(index, index)), s.Set(termKey, []byte("xxxx"))))
	whole := string(content(t, s))
	for name, damaged := range map[string]string{
		"values":    strings.ReplaceAll(whole, "xxxx", "yxxx"),
		"keys":      strings.NewReplacer("AAAAAAAA", "AAAAAAAB", "Current", "Burrent").Replace(whole),
		"truncated": whole[:2*os.Getpagesize()],
	} {
		must(t, os.WriteFile(s.path, []byte(damaged), 0o600))
		_, err := s.Get(termKey)
		_, firstErr := s.FirstIndex()
		_, lastErr := s.LastIndex()
		if name != "values" && (!errors.Is(firstErr, boltfile.ErrCorrupt) || !errors.Is(lastErr, boltfile.ErrCorrupt)) {
			t.Errorf("%s: first and last index: got %v and %v, want %v", name, firstErr, lastErr, boltfile.ErrCorrupt)
		}
		for _, err := range []error{err, s.GetLog(index, new(raft.Log))} {
			if !errors.Is(err, boltfile.ErrCorrupt) {
				t.Errorf("%s: got %v, want %v", name, err, boltfile.ErrCorrupt)
			}
		}
	}
}

func TestLogInAnotherFormatIsRejected(t *testing.T) {
	plain := &logStore{path: filepath.Join(t.TempDir(), "plain")}
	must(t, plain.open(false))
	must(t, plain.store.Close())
	other := filepath.Join(t.TempDir(), "other")
	f, err := boltfile.Open(other)
	must(t, err)
	must(t, errors.Join(f.Update(func(tx *boltfile.Tx) error { return tx.Put(termKey, nil) }), f.Close()))
	for _, path := range []string{plain.path, other} {
		if _, err := openLog(path); !strings.Contains(fmt.Sprint(err), "unknown format") {
			t.Errorf("%s: got %v, want an unknown format", path, err)
		}
	}
}
