package boltfile

import (
	"bytes"
	"encoding/binary"
	"errors"
	"hash/fnv"
	"io/fs"
	"os"
	"slices"
	"strings"

	"github.com/coordd/coordd/internal/identity"
)

// Version returns the version of a file that is not being written. It returns ErrCorrupt if the file
// is missing, or if known is not zero and the file is neither that version nor a later one.
func Version(path string, known identity.FileVersion) (identity.FileVersion, error) {
	found, err := inspect(path, func(*verifier, string, []byte) {})
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return known, Corrupt(path, errors.New("the file is missing"))
	case err != nil:
		return known, err
	case known.ID != "" && found.ID != known.ID:
		return known, Corrupt(path, errors.New("it is not the file that identity.json refers to"))
	case found.Commits < known.Commits:
		return known, Corrupt(path, errors.New("it was replaced with an older copy"))
	}
	return found, nil
}

// verify checks every page and record of a File.
func verify(path string) (identity.FileVersion, error) {
	return inspect(path, func(v *verifier, name string, bucket []byte) {
		require(strings.HasPrefix(name, format), unknownFormat)
		sum := v.txID
		v.walkBucket(bucket, func(key, stored []byte) {
			verified(key, stored)
			sum += storedChecksum(stored)
		})
		require(sum == u64(bucket[8:]), "checksum mismatch: records are missing or stale")
	})
}

// Keys verifies the pages of a file from Create whose records are all in the given buckets, so that
// bbolt can open it safely. It returns the keys by bucket and the last transaction ID, or ErrCorrupt
// or a file system error. The caller must verify the records.
func Keys(path string, buckets ...string) (keys map[string][][]byte, commit uint64, _ error) {
	keys = map[string][][]byte{}
	version, err := inspect(path, func(v *verifier, name string, bucket []byte) {
		listed := slices.Contains(buckets, name)
		require(listed || strings.HasPrefix(name, format), unknownFormat)
		v.walkBucket(bucket, func(key, _ []byte) {
			require(listed, unknownFormat)
			keys[name] = append(keys[name], bytes.Clone(key))
		})
	})
	return keys, version.Commits, err
}

const unknownFormat = "unknown format: the file is damaged or from another release"

// The layout of bbolt's format version 2, from go.etcd.io/bbolt/internal/common.
const (
	headerSize  = 16 // of a page: ID (8 bytes), type (2), element count (2), overflow pages (4)
	elementSize = 16 // branch: offset, key size, child (8); leaf: flags, offset, key size, value size
	bucketSize  = 16 // root page (8), sequence (8); if the root is 0, the page follows inline
	metaSize    = 64
	branchPage  = 1
	leafPage    = 2
	bucketFlag  = 1
)

func u16(b []byte) uint64 { return uint64(binary.NativeEndian.Uint16(b)) }
func u32(b []byte) uint64 { return uint64(binary.NativeEndian.Uint32(b)) }
func u64(b []byte) uint64 { return binary.NativeEndian.Uint64(b) }

func require(ok bool, problem string) {
	if !ok {
		panic(problem)
	}
}

// verifier reads a file without bbolt, which on a damaged page can loop forever or panic in a
// goroutine of its own.
type verifier struct {
	meta
	file    *os.File
	visited map[uint64]bool // pages
	lastKey []byte
}

type meta struct{ pageSize, root, pages, txID uint64 }

// inspect returns a file's version. It verifies the meta and root pages, and visits each bucket.
func inspect(path string, visit func(v *verifier, name string, bucket []byte)) (_ identity.FileVersion, err error) {
	file, err := os.Open(path)
	if err != nil {
		return identity.FileVersion{}, err
	}
	defer file.Close()
	defer catch(path, &err)
	// bbolt ignores a damaged meta page, which can undo the last commit. A crash cannot damage one,
	// because its content lies within one disk sector.
	v := verifier{file: file, visited: map[uint64]bool{}}
	older := v.readMeta(0)
	v.meta = v.readMeta(older.pageSize)
	if v.txID < older.txID {
		v.meta, older = older, v.meta
	}

	require(v.txID == older.txID+1, "a meta page is stale")
	v.read(v.pages*v.pageSize-1, 1) // detects truncation

	root := v.page(v.root)
	require(u16(root[8:]) == leafPage, unknownFormat)
	var id, previous []byte
	for i := range u16(root[10:]) {
		flags, name, bucket := leafElement(root[headerSize+i*elementSize:])
		require(flags == bucketFlag && len(bucket) >= bucketSize && bytes.Compare(previous, name) < 0, unknownFormat)
		if rest, ok := bytes.CutPrefix(name, []byte(format)); ok {
			id = rest
		}
		visit(&v, string(name), bucket)
		previous = name
	}

	require(len(id) > 0, unknownFormat)
	// The last commit of a killed process may not be durable yet.
	return identity.FileVersion{ID: string(id), Commits: v.txID}, file.Sync()
}

func (v *verifier) read(offset, size uint64) []byte {
	b := make([]byte, size)
	if _, err := v.file.ReadAt(b, int64(offset)); err != nil {
		panic("truncated or unreadable: " + err.Error())
	}
	return b
}

func (v *verifier) readMeta(offset uint64) meta {
	b := v.read(offset+headerSize, metaSize)
	sum := fnv.New64a()
	sum.Write(b[:56])
	require(sum.Sum64() == u64(b[56:]), "checksum mismatch in a meta page")
	return meta{pageSize: u32(b[8:]), root: u64(b[16:]), pages: u64(b[40:]), txID: u64(b[48:])}
}

// page reads a page with its overflow pages.
func (v *verifier) page(id uint64) []byte {
	require(id >= 2 && id < v.pages, "invalid page reference")
	header := v.read(id*v.pageSize, headerSize)
	count := 1 + u32(header[12:])
	require(u64(header) == id && id+count <= v.pages, "invalid page header")
	for i := range count {
		require(!v.visited[id+i], "a page is used twice")
		v.visited[id+i] = true
	}
	return v.read(id*v.pageSize, count*v.pageSize)
}

// walkBucket verifies the pages of a bucket and visits its records.
func (v *verifier) walkBucket(bucket []byte, visit func(key, value []byte)) {
	page := bucket[bucketSize:]
	if u64(bucket) != 0 {
		page = v.page(u64(bucket))
	}
	require(len(page) >= headerSize && u64(page) == u64(bucket), "invalid bucket")
	v.lastKey = nil
	v.walk(page, visit)
}

// walk verifies the tree below a page and returns its first key.
func (v *verifier) walk(page []byte, visit func(key, value []byte)) (first []byte) {
	kind := u16(page[8:])
	count := u16(page[10:])
	require((kind == leafPage || kind == branchPage && count > 0) && headerSize+count*elementSize <= uint64(len(page)),
		"invalid page header")
	for i := range count {
		element := page[headerSize+i*elementSize:]
		var key []byte
		if kind == branchPage {
			key = slice(element, u32(element), u32(element[4:]))
			require(bytes.Equal(key, v.walk(v.page(u64(element[8:])), visit)), "a branch key does not match its page")
		} else {
			flags, leafKey, stored := leafElement(element)
			key = leafKey
			require(flags == 0 && bytes.Compare(v.lastKey, key) < 0, "invalid page element")
			v.lastKey = key
			visit(key, stored)
		}
		if i == 0 {
			first = key
		}
	}
	return first
}

func leafElement(b []byte) (flags uint64, key, value []byte) {
	offset := u32(b[4:])
	keySize := u32(b[8:])
	return u32(b), slice(b, offset, keySize), slice(b, offset+keySize, u32(b[12:]))
}

func slice(b []byte, offset, size uint64) []byte {
	require(offset+size <= uint64(len(b)), "invalid page element")
	return b[offset : offset+size]
}
