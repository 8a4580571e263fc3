package savedir

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"

	"github.com/coordd/coordd/internal/protocol/rules"
)

// Restore replaces the directory's contents with files, leaving ignored names alone. It first moves
// unsaved files to a new subdirectory, .before-TOKEN, and returns that path if it was needed.
//
// Each file is written under a temporary name, synced and renamed. The sentinel .coordd-restoring
// exists during the restore. If Restore is interrupted, the sentinel remains and the directory is
// inconsistent until the next restore. Nothing changes if files is invalid or an existing entry is
// not a regular file (*EntryError).
func (d *Dir) Restore(ctx context.Context, files Files, token string) (backup string, err error) {
	if _, err := files.Encode(); err != nil {
		return "", err
	}

	p, err := d.plan(files)
	if err != nil {
		return "", err
	}

	act := func(what string, do func() error) {
		if err != nil {
			return
		}
		if err = context.Cause(ctx); err == nil {
			err = do()
		}
		if err == nil {
			err = d.step(what)
		}
	}
	if d.rules.On(rules.RestoreSentinel) {
		act("started", func() error { return d.writeSentinel(token) })
	}
	if d.rules.On(rules.RestoreDigests) { // otherwise an interrupted restore's files look unsaved
		act("recorded old and new digests", func() error { return d.writeDigests(append(files.digests(), p.saved...)) })
	}
	if len(p.move) > 0 {
		act("created backup directory", func() (err error) { backup, err = d.makeBackupDir(token); return err })
	}

	for _, name := range p.move {
		act("moved", func() error { return d.root.Rename(name, backup+"/"+name) })
	}

	act("synced backup directory", func() error { return d.sync(backup) })
	for _, file := range p.write {
		act("written", func() error { return d.write(file, true) })
	}

	for _, name := range p.remove {
		act("removed", func() error { return d.root.Remove(name) })
	}

	act("synced", func() error { return d.sync("") })
	act("checked", func() error { return d.check(files) })
	act("recorded", func() error { return d.writeDigests(files.digests()) })
	if d.rules.On(rules.RestoreSentinel) {
		act("done", func() error { return d.root.Remove(sentinelName) })
	}
	if backup != "" {
		backup = filepath.Join(d.path, backup)
	}
	return backup, err
}

// plan lists the changes that a restore must make.
type plan struct {
	saved  []digest // previously recorded digests
	move   []string // unsaved files to back up
	write  Files    // missing or different files
	remove []string // saved files that are not in the snapshot
}

func (d *Dir) plan(files Files) (p plan, err error) {
	p.saved = d.readDigests()
	current, err := d.list(noLimit)
	if err != nil {
		return p, err
	}

	wanted := map[string]digest{}
	for _, f := range files {
		wanted[f.Name] = f.digest()
	}

	upToDate := map[string]bool{}
	for _, e := range current.entries {
		sum, known := d.digest(e)
		if err := d.step("compared"); err != nil {
			return p, err
		}
		want, inSnapshot := wanted[e.name]
		switch {
		case known && inSnapshot && sum == want:
			upToDate[e.name] = true
		case d.rules.On(rules.RestoreBackup) && (!known || !slices.Contains(p.saved, sum)):
			p.move = append(p.move, e.name)
		case !inSnapshot:
			p.remove = append(p.remove, e.name)
		}
	}

	p.write = slices.DeleteFunc(slices.Clone(files), func(f File) bool { return upToDate[f.Name] })
	return p, nil
}

// digest hashes a file. known is false if it is unreadable or too large to have been saved.
func (d *Dir) digest(e entry) (sum digest, known bool) {
	if e.size > MaxBytes {
		return sum, false
	}
	data, err := d.read(e)
	if err != nil {
		return sum, false
	}
	return File{Name: e.name, Mode: e.mode, Data: data}.digest(), true
}

func (d *Dir) writeSentinel(token string) error {
	text := fmt.Sprintf("coordd run is restoring this directory with token %s. "+
		"If it is no longer running, the restore was\n"+
		"interrupted and the files may be inconsistent. Run coordd run --checkpoint-dir again to restore them.\n",
		token)
	if err := d.write(File{Name: sentinelName, Mode: 0o600, Data: []byte(text)}, true); err != nil {
		return err
	}
	return d.sync("")
}

func (d *Dir) makeBackupDir(token string) (name string, err error) {
	for i := range 1000 {
		name = backupPrefix + token
		if i > 0 {
			name = fmt.Sprintf("%s.%d", name, i)
		}
		if err = d.root.Mkdir(name, 0o700); !errors.Is(err, fs.ErrExist) {
			return name, err
		}
	}
	return "", err
}

// sync makes renames durable in the directory and, if into is not empty, in that subdirectory.
func (d *Dir) sync(into string) error {
	if into != "" {
		f, err := d.root.Open(into)
		if err != nil {
			return err
		}
		if err := errors.Join(f.Sync(), f.Close()); err != nil {
			return err
		}
	}
	return d.self.Sync()
}

// check verifies that every file exists. Some file systems merge names that differ only in case or
// Unicode normalization.
func (d *Dir) check(files Files) error {
	current, err := d.list(noLimit)
	if err != nil {
		return err
	}
	if !slices.EqualFunc(current.entries, files, func(e entry, f File) bool {
		return e.name == f.Name && e.size == int64(len(f.Data))
	}) {
		return fmt.Errorf("restored files in %s do not match the checkpoint; check for another writer, "+
			"or for names that the file system treats as equal among %s", d.path, strings.Join(files.names(), ", "))
	}
	return nil
}

func (f Files) names() (all []string) {
	for _, file := range f {
		all = append(all, file.Name)
	}
	return all
}
