package savedir

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
)

// The names that this package uses in the directory. All are passed over.
const (
	savedName = ".coordd-saved"     // the digests of what was saved or restored last
	restoring = ".coordd-restoring" // there while files of different moments may be there
	aside     = ".coordd-aside"     // what is being written
	probe     = ".coordd-probe"
	displaced = ".before-" // and a token: a directory of what was there before a restore
)

// digest is a file's name, mode and content.
type digest [sha256.Size]byte

func (f File) digest() digest {
	h := sha256.New()
	h.Write(binary.AppendUvarint(nil, uint64(len(f.Name))))
	io.WriteString(h, f.Name)
	h.Write(binary.AppendUvarint(nil, uint64(f.Mode)))
	h.Write(f.Data)
	return digest(h.Sum(nil))
}

func (f Files) digests() (all []digest) {
	for _, one := range f {
		all = append(all, one.digest())
	}
	return all
}

// maxSaved is how many digests are kept: those of the last save, and of restores that
// were cut off.
const maxSaved = 4 * maxFiles

// RecordSaved notes that the files have been saved. What of the directory was saved need not be
// kept when another state is restored. A note that is lost only keeps more than is needed.
func (d *Dir) RecordSaved(f Files) error { return d.note(f.digests()) }

// note is not synced: what a crash of the machine leaves of it is either whole lines, or
// matches nothing.
func (d *Dir) note(saved []digest) error {
	var b bytes.Buffer
	b.WriteString("SHA-256 of the name, mode and content of each file that coordd has saved of this directory, or restored to it, last\n")
	for _, one := range saved[:min(len(saved), maxSaved)] {
		fmt.Fprintf(&b, "%x\n", one[:])
	}
	return d.write(File{Name: savedName, Mode: 0o600, Data: b.Bytes()}, false)
}

// noted returns what was noted last. Where that cannot be read, or is no digest, more files
// count as never saved.
func (d *Dir) noted() (saved []digest) {
	f, _, err := d.open(savedName)
	if err != nil {
		return nil
	}
	defer f.Close()
	lines := bufio.NewScanner(io.LimitReader(f, (maxSaved+2)*(2*sha256.Size+1)))
	for lines.Scan() && len(saved) < maxSaved {
		var one digest
		if n, err := hex.Decode(one[:], lines.Bytes()[:min(len(lines.Bytes()), 2*sha256.Size)]); err == nil && n == len(one) {
			saved = append(saved, one)
		}
	}
	return saved
}

// create makes a file that must not be there, or is left of a process that was killed.
func (d *Dir) create(name string) (*os.File, error) {
	if err := d.root.Remove(name); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	return d.root.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
}

// write puts a file in its place, whole.
func (d *Dir) write(one File, sync bool) error {
	f, err := d.create(aside)
	if err != nil {
		return err
	}
	err = d.fill(f, one, sync)
	if err = errors.Join(err, f.Close()); err != nil {
		return err
	}
	if err := d.root.Rename(aside, one.Name); err != nil {
		return err
	}
	return d.step("renamed " + one.Name)
}

func (d *Dir) fill(f *os.File, one File, sync bool) error {
	half := len(one.Data) / 2
	for _, part := range [][]byte{one.Data[:half], one.Data[half:]} {
		if _, err := f.Write(part); err != nil {
			return err
		}
		if err := d.step("written a part of " + one.Name); err != nil {
			return err
		}
	}
	if err := f.Chmod(one.Mode); err != nil {
		return err
	}
	if sync {
		return f.Sync()
	}
	return nil
}
