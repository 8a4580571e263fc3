package boltfile

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"

	"github.com/coordd/coordd/internal/testing/tier"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func open(t *testing.T, path string) *File {
	t.Helper()
	f, err := Open(path)
	must(t, err)
	f.db.NoSync = true
	t.Cleanup(func() { f.Close() })
	return f
}

func read(t *testing.T, path string) []byte {
	t.Helper()
	b, err := os.ReadFile(path)
	must(t, err)
	return b
}

// key is long, so that trees are deep.
func key(i int) []byte { return fmt.Appendf(nil, "%04d%200s", i, "") }

// fill stores values of the given size under a range of keys, or deletes them if size is negative.
func fill(f *File, first, count, size int) error {
	return f.Update(func(tx *Tx) (err error) {
		for i := first; i < first+count && err == nil; i++ {
			if size < 0 {
				err = tx.Delete(key(i))
			} else {
				err = tx.Put(key(i), bytes.Repeat([]byte("v"), size))
			}
		}
		return err
	})
}

// A crash during a commit leaves any subset of its data pages, with the old meta pages.
func TestFileIsValidAfterAnyCommitOrCrash(t *testing.T) {
	path, page := filepath.Join(t.TempDir(), "db"), os.Getpagesize()
	f, rng := open(t, path), rand.New(rand.NewPCG(1, 1))
	for range tier.Size(60, 3000) {
		before := read(t, path)
		must(t, fill(f, rng.IntN(200), rng.IntN(200), []int{-1, -1, -1, 0, 50, 2000}[rng.IntN(6)]))
		torn := read(t, path)
		for at := 0; at < len(before); at += page {
			if at < 2*page || rng.IntN(2) == 0 {
				copy(torn[at:at+page], before[at:])
			}
		}
		must(t, os.WriteFile(path+".torn", torn, 0o600))
		for _, p := range []string{path, path + ".torn"} {
			_, err := verify(p)
			must(t, err)
		}
	}
}

// The sweep covers the start of each page: its header, its elements and the meta data.
func TestFlippedBitIsRejectedOrHarmless(t *testing.T) {
	for _, records := range []int{1, 24} { // an inline bucket and a tree
		path := filepath.Join(t.TempDir(), "db")
		f := open(t, path)
		must(t, errors.Join(fill(f, 0, records, 9), f.Close()))
		whole := read(t, path)
		file, err := os.OpenFile(path, os.O_WRONLY, 0)
		must(t, err)
		defer file.Close()
		for at := 0; at < len(whole); at += os.Getpagesize() {
			for bit := 0; bit < 8*128 && u16(whole[at+8:]) != 0; bit += tier.Size(13, 1) {
				damaged := bytes.Clone(whole)
				damaged[at+bit/8] ^= 1 << (bit % 8)
				_, err := file.WriteAt(damaged, 0)
				must(t, err)
				if _, err := verify(path); errors.Is(err, ErrCorrupt) {
					continue
				}
				f := open(t, path)
				must(t, f.View(func(tx *Tx) error {
					for i := range records {
						if got := tx.Get(key(i)); string(got) != "vvvvvvvvv" {
							return fmt.Errorf("bit %d of the page at %d: record %d is %q", bit, at, i, got)
						}
					}
					return nil
				}))
				must(t, errors.Join(fill(f, 0, 30, 1), f.Close()))
			}
		}
	}
}

func TestDamageToOpenFileIsDetected(t *testing.T) {
	path := filepath.Join(t.TempDir(), "db")
	f := open(t, path)
	must(t, fill(f, 0, 1, 9))
	whole := read(t, path)
	for _, damaged := range [][]byte{
		bytes.ReplaceAll(whole, []byte("vvvv"), []byte("wvvv")), whole[:2*os.Getpagesize()],
	} {
		must(t, os.WriteFile(path, damaged, 0o600))
		if err := f.View(func(tx *Tx) error { tx.Get(key(0)); return nil }); !errors.Is(err, ErrCorrupt) {
			t.Errorf("got %v, want %v", err, ErrCorrupt)
		}
	}
}
