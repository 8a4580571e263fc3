package table

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"hash"
	"hash/crc32"
	"io"
	"math"

	"github.com/google/btree"

	"github.com/coordd/coordd/internal/binenc"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/version/format"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// SnapshotVersion is the snapshot format that this release writes, and the highest it reads.
const SnapshotVersion = 1

// tableMagic is the first byte of a snapshot.
const tableMagic = 'T'

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Snapshot is an immutable copy of a Table. It can be read while the table changes.
type Snapshot struct {
	cluster       leases.ID
	initialVoters uint32
	epoch         uint32
	counter       uint32
	revision      uint64
	shards        leases.Shards
	leases        *btree.BTreeG[entry]
	ended         []leases.EndRecord
	staging       uint32               // epoch of the pending import, or 0
	staged        *btree.BTreeG[entry] // nil without a pending import
}

// Snapshot captures a Raft table. Leases are shared copy-on-write and only the fixed-size history
// is copied, so it takes under a millisecond for any number of leases.
func (t *Table) Snapshot() *Snapshot {
	s := &Snapshot{
		cluster: t.cluster, initialVoters: t.initialVoters, epoch: t.epoch, counter: t.counter, revision: t.revision,
		shards: t.held.shards, leases: t.held.leases.Clone(), ended: t.ended.list(), staging: t.staged.epoch,
	}
	if t.staged.epoch != 0 {
		s.staged = t.staged.leases.Clone()
	}
	return s
}

// WriteTo streams the encoded snapshot to w in constant memory.
func (s *Snapshot) WriteTo(w io.Writer) (int64, error) {
	out := &sumWriter{w: w, sum: crc32.New(castagnoli)}
	buf := bufio.NewWriterSize(out, 64<<10)
	b := AppendHeader(nil, tableMagic, SnapshotVersion, format.FirstRelease)
	b = append(b, s.cluster[:]...)
	b = binary.AppendUvarint(b, uint64(s.initialVoters))
	b = binary.AppendUvarint(b, uint64(s.epoch))
	b = binary.AppendUvarint(b, uint64(s.counter))
	b = binary.AppendUvarint(b, s.revision)
	b = appendShards(b, s.shards)
	buf.Write(b) // Flush reports any error
	writeLeases(buf, s.leases, appendLease)
	b = binary.AppendUvarint(b[:0], uint64(len(s.ended)))
	buf.Write(b)
	var record []byte
	for _, e := range s.ended {
		record = appendEndRecord(record[:0], e)
		b = binenc.AppendBytes(b[:0], record)
		buf.Write(b)
	}

	buf.Write(binary.AppendUvarint(b[:0], uint64(s.staging)))
	if s.staging != 0 {
		writeLeases(buf, s.staged, appendStaged)
	}
	if err := buf.Flush(); err != nil {
		return out.n, err
	}

	_, err := out.Write(binary.BigEndian.AppendUint32(nil, out.sum.Sum32()))
	return out.n, err
}

// sumWriter counts and checksums the bytes written.
type sumWriter struct {
	w   io.Writer
	sum hash.Hash32
	n   int64
}

func (s *sumWriter) Write(b []byte) (int, error) {
	n, err := s.w.Write(b)
	s.sum.Write(b[:n])
	s.n += int64(n)
	return n, err
}

// writeLeases writes a count followed by one record per lease.
func writeLeases(w *bufio.Writer, list *btree.BTreeG[entry], encode func([]byte, *leases.Lease) []byte) {
	b := binary.AppendUvarint(nil, uint64(list.Len()))
	w.Write(b)
	var record []byte
	list.Ascend(func(e entry) bool {
		record = encode(record[:0], e.lease)
		b = binenc.AppendBytes(b[:0], record)
		_, err := w.Write(b)
		return err == nil
	})
}

func appendLease(b []byte, l *leases.Lease) []byte {
	return binary.AppendUvarint(appendStaged(b, l), l.Stamp)
}

// appendStaged appends a lease without its stamp, which Import assigns.
func appendStaged(b []byte, l *leases.Lease) []byte {
	b = binenc.AppendBytes(b, l.Name)
	b = append(append(b, l.Session[:]...), l.Attempt[:]...)
	b = binary.AppendUvarint(b, uint64(l.Token))
	b = appendLeaseFields(b, l.TTL, l.Owner, l.Attributes, l.AcquiredAt)
	return binenc.AppendBool(b, l.Broken)
}

func (d *decoder) staged() *leases.Lease {
	l := &leases.Lease{
		Name: d.String("name", leases.MaxName), Session: d.id("session"), Attempt: d.id("attempt"),
		Token: d.token("token"),
	}

	l.TTL, l.Owner, l.Attributes, l.AcquiredAt = d.leaseFields()
	l.Attributes = bytes.Clone(l.Attributes)
	l.Broken = d.Bool("broken flag")
	if d.Err() == nil {
		if err := invalidLease(l); err != nil {
			d.Failf("%w", err)
		}
	}
	return l
}

func appendEndRecord(b []byte, e leases.EndRecord) []byte {
	b = binenc.AppendBytes(b, e.Name)
	b = binary.AppendUvarint(b, uint64(e.Token))
	b = append(b, byte(e.Reason))
	return binary.AppendUvarint(b, uint64(e.Next))
}

func (d *decoder) endRecord() leases.EndRecord {
	e := leases.EndRecord{
		Name: d.String("name", leases.MaxName), Token: d.token("token"),
		Reason: leases.EndReason(d.Byte("end reason")), Next: d.token("next token"),
	}
	if d.Err() == nil {
		if err := cmp.Or(nameSize(e.Name), positiveToken(e.Token),
			positive("end reason", uint64(e.Reason), uint64(leases.ReasonTransferred))); err != nil {
			d.Failf("%w", err)
		}
	}
	return e
}

// Read decodes a snapshot, which must be all of r. It returns a *format.UnreadableError for a newer
// format, format.ErrCorrupt for invalid or truncated data, or an error from r.
func Read(set rules.Set, r io.Reader) (*Table, error) {
	t := New(set)
	switch err := t.read(r); {
	case errors.Is(err, format.ErrUnreadable):
		return nil, err // already mentions the lease table
	case err != nil:
		return nil, fmt.Errorf("lease table: %w", err)
	}
	return t, nil
}

// read decodes r into t, which must be empty.
func (t *Table) read(r io.Reader) error {
	in := &tableReader{r: bufio.NewReaderSize(r, 64<<10)}
	in.header(t)
	in.leases(t)
	in.endRecords(t)
	in.staging(t)
	in.end()
	return in.err
}

// tableReader decodes a snapshot from a stream. It does nothing after the first error.
type tableReader struct {
	r   *bufio.Reader
	sum uint32 // CRC of the bytes consumed
	err error
}

// take calls f to decode a value of at most size bytes. f must not retain the decoder's bytes.
func (in *tableReader) take(size int, f func(*decoder)) {
	if in.err != nil {
		return
	}

	b, err := in.r.Peek(size)
	if err != nil && err != io.EOF { // the decoder detects truncation
		in.err = err
		return
	}

	d := newDecoder(b)
	f(&d)
	if in.err = cmp.Or(in.err, d.Err()); in.err != nil {
		return
	}

	n := len(b) - d.Len()
	in.sum = crc32.Update(in.sum, castagnoli, b[:n])
	_, in.err = in.r.Discard(n)
}

// record calls f to decode a length-prefixed record.
func (in *tableReader) record(label string, f func(*decoder)) {
	in.take(binary.MaxVarintLen64+maxRecord, func(d *decoder) {
		body := decoder{Reader: d.Record(label, maxRecord)}
		f(&body)
		in.err = body.Finish()
	})
}

func (in *tableReader) header(t *Table) {
	in.take(maxHeader, func(d *decoder) {
		version, since, rest, err := ReadHeader(d.Rest(), tableMagic)
		if err == nil {
			err = format.CheckVersion("lease table", version, SnapshotVersion, since)
		}
		if err == nil && since != format.FirstRelease {
			err = fmt.Errorf("%w: version %d was introduced in release %s, not %s",
				format.ErrCorrupt, version, format.FirstRelease, since)
		}
		*d, in.err = newDecoder(rest), err
	})

	in.take(len(t.cluster)+6*binary.MaxVarintLen64, func(d *decoder) {
		t.cluster = d.id("cluster")
		t.initialVoters = d.Uint32("initial voters")
		t.epoch = uint32(d.Uvarint("epoch", uint64(tokens.MaxEpoch)))
		t.counter = d.Uint32("counter")
		t.revision = d.Uvarint("revision", math.MaxUint64)
		shards := d.shards()
		if shards != (leases.Shards{}) && d.Err() == nil {
			if err := invalidShards(shards); err != nil {
				d.Failf("%w", err)
			}
		}
		if bootstrapped := t.epoch != 0 && t.initialVoters != 0 && t.revision != 0; t.cluster.IsZero() {
			if t.epoch != 0 || t.initialVoters != 0 || t.counter != 0 || t.revision != 0 ||
				shards != (leases.Shards{}) {
				d.Failf("non-empty table has no cluster ID")
			}
		} else if !bootstrapped {
			d.Failf("bootstrapped table has no epoch, initial voters or revision")
		}
		if d.Err() == nil {
			t.held.setShards(shards)
		}
	})
}

func (in *tableReader) leases(t *Table) {
	in.each("lease", true, func(l *leases.Lease) error {
		switch {
		case l.Token > t.Newest():
			return fmt.Errorf("lease %.40q has token %v, above the newest token %v", l.Name, l.Token, t.Newest())
		case l.Stamp == 0 || l.Stamp > t.revision:
			return fmt.Errorf("lease %.40q has stamp %d, outside revisions 1 to %d", l.Name, l.Stamp, t.revision)
		}
		t.held.put(l)
		return nil
	})
}

// each decodes a sorted list of leases and calls add for each.
func (in *tableReader) each(label string, stamped bool, add func(*leases.Lease) error) {
	var last string // sorts before every valid name
	for range in.count(label+"s", math.MaxInt) {
		in.record(label, func(d *decoder) {
			l := d.staged()
			if stamped {
				l.Stamp = d.Uvarint("stamp", math.MaxUint64)
			}
			if d.Err() != nil {
				return
			}
			if l.Name <= last {
				d.Failf("%s %.40q is out of order after %s %.40q", label, l.Name, label, last)
			} else if err := add(l); err != nil {
				d.Failf("%w", err)
			}
			last = l.Name
		})
		if in.err != nil {
			return
		}
	}
}

func (in *tableReader) staging(t *Table) {
	in.take(binary.MaxVarintLen64, func(d *decoder) {
		t.staged.epoch = uint32(d.Uvarint("staged epoch", uint64(tokens.MaxEpoch)))
		if t.rules.On(rules.ImportGreater) && t.staged.epoch != 0 && (t.staged.epoch <= t.epoch || t.epoch == 0) {
			d.Failf("invalid staged epoch %d for a table in epoch %d", t.staged.epoch, t.epoch)
		}
	})
	if in.err != nil || t.staged.epoch == 0 {
		return
	}

	t.staged.leaseSet = newLeaseSet()
	t.staged.setShards(t.held.shards)
	in.each("staged lease", false, func(l *leases.Lease) error {
		if !importable(l, t.staged.epoch) {
			return fmt.Errorf("lease %.40q with token %v cannot be imported in epoch %d",
				l.Name, l.Token, t.staged.epoch)
		}
		t.staged.put(l)
		return nil
	})
}

func (in *tableReader) endRecords(t *Table) {
	for range in.count("ended leases", uint64(t.ended.capacity)) {
		in.record("ended lease", func(d *decoder) {
			e := d.endRecord()
			if d.Err() != nil {
				return
			}
			l, held := t.Get(e.Name)
			before, hasPrev := t.ended.last(e.Name)
			switch {
			case held && l.Token <= e.Token:
				d.Failf("ended lease %.40q has token %v, but is held under %v", e.Name, e.Token, l.Token)
			case e.Token > t.Newest() || e.Next > t.Newest():
				d.Failf("ended lease %.40q has token %v and next token %v, above the newest token %v",
					e.Name, e.Token, e.Next, t.Newest())
			case e.Next != 0 && e.Next <= e.Token:
				d.Failf("ended lease %.40q has token %v, not below its next token %v", e.Name, e.Token, e.Next)
			}
			if hasPrev && e.Token <= before.Token {
				d.Failf("ended lease %.40q has token %v after %v", e.Name, e.Token, before.Token)
			}
			t.ended.add(e)
		})
		if in.err != nil {
			return
		}
	}
}

func (in *tableReader) count(label string, limit uint64) (n uint64) {
	in.take(binary.MaxVarintLen64, func(d *decoder) { n = d.Uvarint("number of "+label, limit) })
	return n
}

func (in *tableReader) end() {
	want := in.sum
	in.take(crc32.Size, func(d *decoder) {
		if b := d.Fixed("checksum", crc32.Size); b != nil && binary.BigEndian.Uint32(b) != want {
			d.Failf("checksum mismatch: stored %#08x, computed %#08x", binary.BigEndian.Uint32(b), want)
		}
	})
	if in.err != nil {
		return
	}
	if _, err := in.r.Peek(1); err == nil {
		in.err = fmt.Errorf("%w: trailing bytes after the checksum", format.ErrCorrupt)
	} else if err != io.EOF {
		in.err = err
	}
}
