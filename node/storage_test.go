package node

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/node/internal/disk/savefile"
)

// Both a start and a recovery must refuse every damaged file by name.
func TestDamagedDataDirectoryIsRefused(t *testing.T) {
	t.Parallel()
	data, _ := populatedDir(t)
	other, _ := populatedDir(t)
	older := copyDir(t, data, nil)
	shutDown(t, startSingle(t, data))
	read := func(dir, pattern string) (name string, content []byte) {
		paths, _ := filepath.Glob(filepath.Join(dir, pattern))
		content, err := os.ReadFile(paths[0])
		if err != nil {
			t.Fatal(err)
		}
		return strings.TrimPrefix(paths[0], dir+"/"), content
	}
	for _, pattern := range []string{"identity.json", identity.LogFile, savefile.Name, "snapshots/*"} {
		name, whole := read(data, pattern)
		damage := map[string][]byte{"missing": nil, "empty": {}, "truncated": whole[:len(whole)/4]}
		_, damage["swapped"] = read(other, pattern)
		flip := func(from, to int) {
			for i := from; i < to; i += tier.Size(17, 1) {
				b := bytes.Clone(whole)
				b[i] ^= 1 << (i % 8)
				damage[fmt.Sprint("flipped at ", i)] = b
			}
		}
		if texts := map[string][]string{
			identity.LogFile: {"kept too", "CurrentTerm", "LastVoteCand", "ConfigurationIndex"},
			savefile.Name:    {"confirmed", "n1."},
		}[name]; texts == nil {
			flip(0, len(whole))
		} else { // free pages do not matter, so change every copy of a text, and the meta pages
			flip(16, 80)
			flip(os.Getpagesize()+16, os.Getpagesize()+80)
			for _, text := range texts {
				damage["flipped in "+text] = bytes.ReplaceAll(whole, []byte(text),
					append([]byte{text[0] ^ 1}, text[1:]...))
			}
		}
		if name == identity.LogFile {
			_, damage["restored"] = read(older, name)
		}
		for what, content := range damage {
			dir := copyDir(t, data, func(dir string) error {
				if content == nil {
					return os.Remove(filepath.Join(dir, name))
				}
				return os.WriteFile(filepath.Join(dir, name), content, 0o600)
			})
			r, err := OpenRecovery(dir, nil)
			if err == nil {
				if err = r.Close(); r.CheckpointsLost {
					err = errors.New(savefile.Name)
				}
			}
			if !strings.Contains(fmt.Sprint(err), name) {
				t.Errorf("recovery with %s %s: got %v, want the file's name", name, what, err)
			}
			n := newNode(t, dir)
			if got := fmt.Sprint(n.Start(t.Context())); !strings.Contains(got, name) ||
				!strings.Contains(got, identity.Remedy) {
				t.Errorf("start with %s %s: got %s, want the file's name and the remedy", name, what, got)
			}
			shutDown(t, n)
		}
	}
}
