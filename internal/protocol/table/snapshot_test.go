package table

import (
	"bytes"
	"encoding/binary"
	"errors"
	"flag"
	"fmt"
	"hash/crc32"
	"io"
	"math"
	"os"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/iotest"

	"github.com/coordd/coordd/internal/binenc"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/version/format"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

var writeFixtures = flag.Bool("write-fixtures", false, "write the fixtures that do not exist yet")

// sampleTable returns a table that uses every field.
func sampleTable() *Table {
	table := New(rules.Set{})
	apply(table, with(bootstrap(1), func(op *Op) { op.Shards = leases.Shards{Count: 256, Bytes: 64 << 10} }))
	for _, op := range sampleOps()[4:8] {
		op.Epoch = 1
		apply(table, op)
	}
	apply(table,
		acquire("done", alice, try1), release("done", alice, token(4)), acquire("done", bob, try1),
		expire("done", token(5)),
		acquire("job2", alice, try1), withdraw("job2", alice, try1), bump(7), with(acquire("später", bob, try2),
			func(op *Op) { op.Epoch = 7 }))
	for _, op := range []Op{
		breakOp("j", token(2)), acquire("given", alice, try1),
		transfer(alice, tokens.New(7, 2), acquire("given", bob, try2)),
		acquire("taken", alice, try1), breakNow("taken", tokens.New(7, 4)),
	} {
		op.Epoch = 7
		apply(table, op)
	}
	apply(table, part(9, sampleLeases()...))
	return table
}

func TestTableRoundTrip(t *testing.T) {
	for name, table := range map[string]*Table{
		"not bootstrapped": New(rules.Set{}), "empty": func() *Table {
			t := New(rules.Set{})
			apply(t, bootstrap(3))
			return t
		}(), "sample": sampleTable(),
	} {
		b := encoded(t, table)
		got, err := Read(rules.Set{}, bytes.NewReader(b))
		if err != nil {
			t.Errorf("%s: %v", name, err)
			continue
		}
		if !bytes.Equal(encoded(t, got), b) {
			t.Errorf("%s: the read table has a different encoding", name)
		}
		if want, got := slices.Collect(table.All()), slices.Collect(got.All()); !reflect.DeepEqual(got, want) {
			t.Errorf("%s: got leases %+v, want %+v", name, got, want)
		}
		if want, got := table.Snapshot().ended, got.Snapshot().ended; !slices.Equal(got, want) {
			t.Errorf("%s: got end records %+v, want %+v", name, got, want)
		}
		if got.held.shards != table.held.shards || !slices.Equal(got.Fill(), table.Fill()) ||
			got.MaxTTL() != table.MaxTTL() {
			t.Errorf("%s: got shards %v, filled %v, longest ttl %v", name, got.Shards(), got.Fill(), got.MaxTTL())
		}
		if got.cluster != table.cluster || got.initialVoters != table.initialVoters || got.epoch != table.epoch ||
			got.counter != table.counter || got.revision != table.revision {
			t.Errorf("%s: got %+v, want %+v", name, got, table)
		}
	}
}

// The encoding must not depend on the history's ring offset or on earlier restores.
func TestTableEncodingIsCanonical(t *testing.T) {
	const kept, steps = 3, 20
	straight, restored := newTable(kept), newTable(kept)
	apply(straight, bootstrap(1))
	apply(restored, bootstrap(1))
	for n := uint32(1); n <= steps; n++ {
		ops := []Op{acquire("job", alice, try1), release("job", alice, token(n))}
		apply(straight, ops...)
		apply(restored, ops...)
		again := newTable(kept)
		if err := again.read(bytes.NewReader(encoded(t, restored))); err != nil {
			t.Fatal(err)
		}
		restored = again
		if !bytes.Equal(encoded(t, straight), encoded(t, restored)) {
			t.Fatalf("after %d leases: the tables' encodings differ", n)
		}
	}
}

func TestSnapshotIsIsolatedFromApply(t *testing.T) {
	table := New(rules.Set{})
	apply(table, bootstrap(1))
	counter := uint32(0)
	step := func(n int) {
		name := fmt.Sprintf("job%d", n%500)
		if l, ok := table.Get(name); ok {
			apply(table, release(name, alice, l.Token))
		} else {
			apply(table, acquire(name, alice, try1))
			counter++
		}
	}
	for n := range 700 {
		step(n)
	}
	var writers sync.WaitGroup
	for round := range 8 {
		want, snapshot := encoded(t, table), table.Snapshot()
		for range 2 { // concurrent readers
			writers.Go(func() {
				var got bytes.Buffer
				if _, err := snapshot.WriteTo(&got); err != nil {
					t.Error(err)
				}
				if !bytes.Equal(got.Bytes(), want) {
					t.Errorf("round %d: the snapshot changed", round)
				}
			})
		}
		for n := range 2000 {
			step(n * 7)
		}
	}
	writers.Wait()
	if table.Counter() != counter {
		t.Errorf("got counter %d, want %d", table.Counter(), counter)
	}
}

func TestReadRejectsTruncationAndBitFlips(t *testing.T) {
	b := encoded(t, sampleTable())
	for n := range len(b) {
		if _, err := Read(rules.Set{}, bytes.NewReader(b[:n])); !errors.Is(err, format.ErrCorrupt) {
			t.Fatalf("%d of %d bytes: got %v, want ErrCorrupt", n, len(b), err)
		}
	}
	for n := range len(b) {
		damaged := bytes.Clone(b)
		damaged[n] ^= 1 << (n % 8)
		if _, err := Read(rules.Set{}, bytes.NewReader(damaged)); !errors.Is(err, format.ErrCorrupt) &&
			!errors.Is(err, format.ErrUnreadable) {
			t.Fatalf("a bit of byte %d flipped: got %v, want ErrCorrupt or ErrUnreadable", n, err)
		}
	}
	if _, err := Read(rules.Set{}, bytes.NewReader(append(b, 0))); !errors.Is(err, format.ErrCorrupt) {
		t.Errorf("with a trailing byte: got %v, want ErrCorrupt", err)
	}
}

func withChecksum(b []byte) []byte {
	return binary.BigEndian.AppendUint32(b, crc32.Checksum(b, castagnoli))
}

// A newer format is detected from the header alone.
func TestReadReportsNewerFormat(t *testing.T) {
	b := append(AppendHeader(nil, tableMagic, 2, "0.4.0"), "something else"...)
	_, err := Read(rules.Set{}, bytes.NewReader(b))
	want := "lease table of version 2: this release reads up to 1; upgrade to 0.4.0 or later"
	if !errors.Is(err, format.ErrUnreadable) || err.Error() != want {
		t.Errorf("got %v, want %s", err, want)
	}
}

// rawSnapshot encodes a snapshot by hand, with a correct checksum and counts.
func rawSnapshot(epoch, counter, revision uint64, list []*leases.Lease, ended []leases.EndRecord) []byte {
	return rawStagedSnapshot(epoch, counter, revision, list, ended, 0)
}

// rawStagedSnapshot also encodes a pending import to epoch to, unless that is 0.
func rawStagedSnapshot(
	epoch, counter, revision uint64, list []*leases.Lease, ended []leases.EndRecord, to uint64, staged ...*leases.Lease,
) []byte {
	b := AppendHeader(nil, tableMagic, SnapshotVersion, format.FirstRelease)
	b = append(b, cluster[:]...)
	for _, n := range []uint64{3, epoch, counter, revision, 0, 0, uint64(len(list))} {
		b = binary.AppendUvarint(b, n)
	}
	for _, l := range list {
		b = binenc.AppendBytes(b, appendLease(nil, l))
	}
	b = binary.AppendUvarint(b, uint64(len(ended)))
	for _, e := range ended {
		b = binenc.AppendBytes(b, appendEndRecord(nil, e))
	}
	b = binary.AppendUvarint(b, to)
	if to != 0 {
		b = binary.AppendUvarint(b, uint64(len(staged)))
	}
	for _, l := range staged {
		b = binenc.AppendBytes(b, appendStaged(nil, l))
	}
	return withChecksum(b)
}

// All of these inputs have a correct checksum.
func TestReadRejectsInvalidTables(t *testing.T) {
	lease := func(name string, change func(*leases.Lease)) *leases.Lease {
		r := apply(New(rules.Set{}), bootstrap(1), acquire(name, alice, try1))
		l := *r.Lease
		if change != nil {
			change(&l)
		}
		return &l
	}
	if _, err := Read(rules.Set{},
		bytes.NewReader(rawSnapshot(1, 9, 9, []*leases.Lease{lease("a", nil), lease("b", nil)},
			[]leases.EndRecord{
				{Name: "c", Token: token(2), Reason: leases.ReasonReleased, Next: token(3)},
			}))); err != nil {
		t.Fatalf("valid input: got %v", err)
	}
	if _, err := Read(rules.Set{},
		bytes.NewReader(rawStagedSnapshot(1, 9, 9, nil, nil, 3, lease("a", nil), lease("b", nil)))); err != nil {
		t.Fatalf("valid input with leases staged: got %v", err)
	}
	header := AppendHeader(nil, tableMagic, SnapshotVersion, format.FirstRelease)
	zeroID := make([]byte, 16)
	for _, c := range []struct {
		name string
		in   []byte
		want string
	}{
		{
			"another magic", withChecksum(AppendHeader(nil, 'L', 1, format.FirstRelease)),
			"header: corrupt: magic byte is 0x4c, expected 0x54",
		},
		{
			"another release", withChecksum(AppendHeader(nil, tableMagic, SnapshotVersion, "0.1.1")),
			"version 1 was introduced in release 0.1.0, not 0.1.1",
		},
		{
			"an epoch without a cluster", withChecksum(append(append(header, zeroID...), 0, 1, 0, 0, 0, 0, 0, 0, 0)),
			"non-empty table has no cluster ID",
		},
		{
			"shards without a cluster", withChecksum(append(append(header, zeroID...), 0, 0, 0, 0, 1, 0x80, 8, 0, 0,
				0)), "non-empty table has no cluster ID",
		},
		{
			"shards that are too small", withChecksum(append(append(header, cluster[:]...), 3, 1, 0, 1, 1, 0xff, 7, 0,
				0, 0)), `invalid shard bytes "1023": want 1024 to 262144`,
		},
		{
			"shard size without a count", withChecksum(append(append(header, cluster[:]...), 3, 1, 0, 1, 0, 0x80, 8, 0,
				0, 0)), `invalid shards "0": want 1 to 4096`,
		},
		{
			"a cluster without an epoch", rawSnapshot(0, 0, 1, nil, nil),
			"bootstrapped table has no epoch, initial voters or revision",
		},
		{
			"a cluster without a revision", rawSnapshot(1, 0, 0, nil, nil),
			"bootstrapped table has no epoch, initial voters or revision",
		},
		{"an epoch too high", rawSnapshot(1<<21, 0, 1, nil, nil), "epoch 2097152 exceeds the limit of 2097151"},
		{
			"a counter too high", rawSnapshot(1, 1<<32, 1, nil, nil),
			"counter 4294967296 exceeds the limit of 4294967295",
		},
		{
			"wrong order", rawSnapshot(1, 9, 9, []*leases.Lease{lease("b", nil), lease("a", nil)}, nil),
			`lease "a" is out of order after lease "b"`,
		},
		{
			"a name twice", rawSnapshot(1, 9, 9, []*leases.Lease{lease("a", nil), lease("a", nil)}, nil),
			`lease "a" is out of order after lease "a"`,
		},
		{
			"no name", rawSnapshot(1, 9, 9, []*leases.Lease{lease("a", func(l *leases.Lease) { l.Name = "" })}, nil),
			`invalid name "0 bytes": want 1 to 512 bytes`,
		},
		{
			"no session", rawSnapshot(1, 9, 9, []*leases.Lease{
				lease("a", func(l *leases.Lease) { l.Session = leases.ID{} }),
			}, nil), `invalid session "none": want 16 bytes that are not all zero`,
		},
		{
			"no ttl", rawSnapshot(1, 9, 9, []*leases.Lease{lease("a", func(l *leases.Lease) { l.TTL = 0 })}, nil),
			`invalid ttl "0s": want whole milliseconds up to 1193h2m47.295s`,
		},
		{
			"no token", rawSnapshot(1, 9, 9, []*leases.Lease{lease("a", func(l *leases.Lease) { l.Token = 0 })}, nil),
			`invalid token "0": want 1 to 9007199254740991`,
		},
		{
			"a future token", rawSnapshot(1, 9, 9, []*leases.Lease{
				lease("a", func(l *leases.Lease) { l.Token = token(10) }),
			}, nil), `lease "a" has token 4294967306, above the newest token 4294967305`,
		},
		{
			"no stamp", rawSnapshot(1, 9, 9, []*leases.Lease{lease("a", func(l *leases.Lease) { l.Stamp = 0 })}, nil),
			`lease "a" has stamp 0, outside revisions 1 to 9`,
		},
		{
			"a future stamp", rawSnapshot(1, 9, 9, []*leases.Lease{lease("a", func(l *leases.Lease) { l.Stamp = 10 })},
				nil), `lease "a" has stamp 10, outside revisions 1 to 9`,
		},
		{
			"name too long", rawSnapshot(1, 9, 9, []*leases.Lease{
				lease("a", func(l *leases.Lease) { l.Name = strings.Repeat("n", 513) }),
			}, nil), "name length 513 exceeds the limit of 512",
		},
		{
			"held and ended", rawSnapshot(1, 9, 9, []*leases.Lease{lease("a", nil)},
				[]leases.EndRecord{{Name: "a", Token: token(1), Reason: leases.ReasonReleased}}),
			`ended lease "a" has token 4294967297, but is held under 4294967297`,
		},
		{
			"ended token above the held one", rawSnapshot(1, 9, 9, []*leases.Lease{lease("a", nil)},
				[]leases.EndRecord{{Name: "a", Token: token(2), Reason: leases.ReasonReleased}}),
			`ended lease "a" has token 4294967298, but is held under 4294967297`,
		},
		{
			"ended twice",
			rawSnapshot(1, 9, 9, nil,
				[]leases.EndRecord{
					{Name: "a", Token: token(1), Reason: leases.ReasonReleased},
					{Name: "a", Token: token(1), Reason: leases.ReasonReleased},
				}), `ended lease "a" has token 4294967297 after 4294967297`,
		},
		{
			"staged for its own epoch", rawStagedSnapshot(2, 9, 9, nil, nil, 2),
			"invalid staged epoch 2 for a table in epoch 2",
		},
		{
			"staged epoch too high", rawStagedSnapshot(2, 9, 9, nil, nil, 1<<21),
			"staged epoch 2097152 exceeds the limit of 2097151",
		},
		{
			"staged before bootstrap", withChecksum(append(append(header, zeroID...), 0, 0, 0, 0, 0, 0, 0, 0, 2, 0)),
			"invalid staged epoch 2 for a table in epoch 0",
		},
		{
			"staged in wrong order", rawStagedSnapshot(1, 9, 9, nil, nil, 3, lease("b", nil), lease("a", nil)),
			`staged lease "a" is out of order after staged lease "b"`,
		},
		{
			"staged token from the import's epoch",
			rawStagedSnapshot(1, 9, 9, nil, nil, 2, lease("a", func(l *leases.Lease) { l.Token = tokens.New(2, 1) })),
			`lease "a" with token 8589934593 cannot be imported in epoch 2`,
		},
		{
			"staged under a reserved name",
			rawStagedSnapshot(1, 9, 9, nil, nil, 2, lease("a", func(l *leases.Lease) { l.Name = "@a/x" })),
			`lease "@a/x" with token 4294967297 cannot be imported in epoch 2`,
		},
		{
			"staged with no session",
			rawStagedSnapshot(1, 9, 9, nil, nil, 2, lease("a", func(l *leases.Lease) { l.Session = leases.ID{} })),
			`invalid session "none": want 16 bytes that are not all zero`,
		},
		{
			"ended for no reason", rawSnapshot(1, 9, 9, nil, []leases.EndRecord{
				{Name: "a", Token: token(1), Reason: leases.ReasonUnknown},
			}), `invalid end reason "0": want 1 to 5`,
		},
		{
			"ended for a later release's reason",
			rawSnapshot(1, 9, 9, nil, []leases.EndRecord{
				{Name: "a", Token: token(1), Reason: leases.ReasonTransferred + 1},
			}), `invalid end reason "6": want 1 to 5`,
		},
		{
			"ended before it was granted",
			rawSnapshot(1, 9, 9, nil, []leases.EndRecord{
				{Name: "a", Token: token(10), Reason: leases.ReasonReleased},
			}), `ended lease "a" has token 4294967306 and next token 0, above the newest token 4294967305`,
		},
		{
			"a future next token", rawSnapshot(1, 9, 9, nil, []leases.EndRecord{
				{Name: "a", Token: token(1), Reason: leases.ReasonReleased, Next: token(10)},
			}), `ended lease "a" has token 4294967297 and next token 4294967306, above the newest token 4294967305`,
		},
		{
			"a lower next token", rawSnapshot(1, 9, 9, nil, []leases.EndRecord{
				{Name: "a", Token: token(2), Reason: leases.ReasonReleased, Next: token(1)},
			}), `ended lease "a" has token 4294967298, not below its next token 4294967297`,
		},
		{
			"too many ended", rawSnapshot(1, maxEndRecords+1, 9, nil, manyEndRecords(maxEndRecords+1)),
			"number of ended leases 10001 exceeds the limit of 10000",
		},
		{
			"more leases than memory",
			withChecksum(binary.AppendUvarint(rawSnapshot(1, 9, 9, nil, nil)[:len(header)+16+6], math.MaxUint64)),
			"number of leases 18446744073709551615 exceeds the limit of 9223372036854775807",
		},
		{
			"huge count without leases",
			withChecksum(binary.AppendUvarint(rawSnapshot(1, 9, 9, nil, nil)[:len(header)+16+6], math.MaxInt64)), "",
		},
		{
			"invalid flag", withChecksum(withInvalidFlag(rawSnapshot(1, 9, 9, []*leases.Lease{lease("a", nil)}, nil))),
			"broken flag 2 exceeds the limit of 1",
		},
		{
			"a record that is too long", withChecksum(withRecord(rawSnapshot(1, 9, 9, nil, nil),
				make([]byte, maxRecord+1))), "lease length 4097 exceeds the limit of 4096",
		},
		{
			"trailing bytes", withChecksum(withRecord(rawSnapshot(1, 9, 9, nil, nil),
				append(appendLease(nil, lease("a", nil)), 0))), "1 trailing bytes",
		},
	} {
		_, err := Read(rules.Set{}, bytes.NewReader(c.in))
		if !errors.Is(err, format.ErrCorrupt) || !strings.HasPrefix(err.Error(), "lease table: ") ||
			!strings.HasSuffix(err.Error(), c.want) {
			t.Errorf("%s: got %v, want ErrCorrupt, …%s", c.name, err, c.want)
		}
	}
}

func manyEndRecords(n uint32) (l []leases.EndRecord) {
	for i := range n {
		l = append(l, leases.EndRecord{Name: "a", Token: token(i + 1), Reason: leases.ReasonReleased})
	}
	return l
}

// withInvalidFlag sets the only lease's broken flag to 2 and removes the checksum.
func withInvalidFlag(b []byte) []byte {
	b = b[:len(b)-crc32.Size]
	b[len(b)-4] = 2 // followed by the stamp, history count and staged epoch
	return b
}

// withRecord inserts a lease record into the empty snapshot b and removes the checksum.
func withRecord(b, record []byte) []byte {
	b = b[:len(b)-crc32.Size-3]
	b = append(b, 1)
	return append(binenc.AppendBytes(b, record), 0, 0)
}

func TestReadHandlesShortReads(t *testing.T) {
	b := encoded(t, sampleTable())
	for name, r := range map[string]io.Reader{
		"a byte at a time": iotest.OneByteReader(bytes.NewReader(b)),
		"halves":           iotest.HalfReader(bytes.NewReader(b)),
		"data with EOF":    iotest.DataErrReader(bytes.NewReader(b)),
	} {
		got, err := Read(rules.Set{}, r)
		if err != nil || !bytes.Equal(encoded(t, got), b) {
			t.Errorf("%s: got %v, want the table", name, err)
		}
	}
}

func TestReadReturnsReaderErrors(t *testing.T) {
	b, failure := encoded(t, sampleTable()), errors.New("the disk is on fire")
	for n := range len(b) + 1 {
		_, err := Read(rules.Set{}, io.MultiReader(bytes.NewReader(b[:n]), iotest.ErrReader(failure)))
		if !errors.Is(err, failure) || errors.Is(err, format.ErrCorrupt) {
			t.Fatalf("after %d of %d bytes: got %v, want %v", n, len(b), err, failure)
		}
	}
}

// failingWriter fails after n bytes.
type failingWriter struct {
	n   int
	err error
}

func (f *failingWriter) Write(b []byte) (int, error) {
	n := min(len(b), f.n)
	f.n -= n
	if n < len(b) {
		return n, f.err
	}
	return n, nil
}

func TestWriteToReturnsWriterErrors(t *testing.T) {
	table := sampleTable()
	for n := range 200 { // more than the writer's buffer holds
		apply(table, with(acquire(fmt.Sprintf("%d", n), alice, try1), func(op *Op) {
			op.Epoch, op.Attributes = 7, make([]byte, leases.MaxAttributes)
		}))
	}
	for n := range 200 {
		l, _ := table.Get(fmt.Sprintf("%d", n))
		if n%2 == 0 {
			apply(table, with(release(l.Name, alice, l.Token), func(op *Op) { op.Epoch = 7 }))
		}
	}
	size, failure := len(encoded(t, table)), errors.New("the disk is full")
	for _, n := range []int{0, 1, 100, size / 2, size - crc32.Size - 1, size - crc32.Size, size - 1} {
		got, err := table.Snapshot().WriteTo(&failingWriter{n: n, err: failure})
		if !errors.Is(err, failure) || got != int64(n) {
			t.Errorf("a writer that takes %d of %d bytes: got %d, %v, want %d, %v", n, size, got, err, n, failure)
		}
	}
}

// The fixtures were written by release 0.1.0. Every later release must read and reproduce them.
func TestEncodingsMatchFixtures(t *testing.T) {
	var ops []byte
	for _, op := range sampleOps() {
		ops = AppendOp(ops, op)
	}
	var delegation []byte
	for _, op := range domainOps() {
		delegation = AppendOp(delegation, op)
	}
	for file, b := range map[string][]byte{
		"testdata/v1-domain.ops": delegation,
		"testdata/v1-all.table":  encoded(t, sampleTable()), "testdata/v1-all.ops": ops,
		"testdata/v1-all.shard": EncodeShard(sampleShard()),
	} {
		want, err := os.ReadFile(file)
		if errors.Is(err, os.ErrNotExist) && *writeFixtures {
			want, err = b, os.WriteFile(file, b, 0o644)
		}
		if err != nil {
			t.Fatal(err)
		}
		if !bytes.Equal(b, want) {
			t.Errorf("%s: the encoding changed without a new version", file)
		}
	}
	b := fixture(t, "testdata/v1-all.table")
	if table, err := Read(rules.Set{}, bytes.NewReader(b)); err != nil || table.Len() != sampleTable().Len() ||
		!bytes.Equal(encoded(t, table), b) {
		t.Errorf("table: got %v, other leases or another encoding", err)
	}
	rest := append(fixture(t, "testdata/v1-all.ops"), fixture(t, "testdata/v1-domain.ops")...)
	for n, want := range allOps() {
		var op Op
		var err error
		if op, rest, err = DecodeOp(rest); err != nil || !reflect.DeepEqual(op, want) {
			t.Fatalf("op %d: got %+v, %v, want %+v", n+1, op, err, want)
		}
	}
	if len(rest) > 0 {
		t.Errorf("%d bytes follow the last op", len(rest))
	}
	if s, err := DecodeShard(fixture(t, "testdata/v1-all.shard")); err != nil || !reflect.DeepEqual(s, sampleShard()) {
		t.Errorf("shard: got %+v, %v", s, err)
	}
}

func fixture(t *testing.T, file string) []byte {
	t.Helper()
	b, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func FuzzReadTable(f *testing.F) {
	for _, table := range []*Table{New(rules.Set{}), sampleTable()} {
		b := encoded(f, table)
		f.Add(b[:len(b)-crc32.Size])
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		// Add a valid checksum so that the fuzzer can get past it.
		b = withChecksum(bytes.Clone(b))
		table, err := Read(rules.Set{}, bytes.NewReader(b))
		if err != nil {
			if errors.Is(err, format.ErrCorrupt) == errors.Is(err, format.ErrUnreadable) {
				t.Fatalf("got %v, want one of ErrCorrupt and ErrUnreadable", err)
			}
			return
		}
		if !bytes.Equal(encoded(t, table), b) {
			t.Fatal("the table has a different encoding than the one it was read from")
		}
		before := table.Newest()
		r := table.Apply(with(acquire("\U0010FFFF", bob, try2), func(op *Op) { op.Epoch = table.Epoch() }))
		switch r.Outcome {
		case Granted:
			if r.Lease.Token <= before {
				t.Fatalf("got token %v after %v", r.Lease.Token, before)
			}
		case Rejected, Repeated, Mismatch, NotBootstrapped:
		case ShardFull:
			if table.Shards() == (leases.Shards{}) {
				t.Fatalf("got %v without an arbiter", r.Outcome)
			}
		case TokensExhausted:
			if table.Counter() != tokens.MaxCounter {
				t.Fatalf("got %v at counter %d", r.Outcome, table.Counter())
			}
		default:
			t.Fatalf("got %v", r.Outcome)
		}
		importStaged(t, table)
	})
}

// importStaged commits the pending import, expires every lease and round-trips the table.
func importStaged(t *testing.T, table *Table) {
	if table.staged.epoch == 0 {
		return
	}
	if r := table.Apply(importAll(table.staged.epoch, uint32(table.staged.leases.Len()))); r.Outcome != Imported {
		t.Fatalf("import: got %v", r.Outcome)
	}
	for _, l := range slices.Collect(table.All()) {
		if r := table.Apply(Op{
			Kind: KindExpire, Epoch: table.Epoch(), Name: l.Name, Token: l.Token,
		}); r.Outcome != Freed {
			t.Fatalf("expiry of %+v: got %v", l, r.Outcome)
		}
	}
	if _, err := Read(rules.Set{}, bytes.NewReader(encoded(t, table))); err != nil {
		t.Fatalf("after the import: %v", err)
	}
}
