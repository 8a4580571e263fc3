package fsm

import (
	"bytes"
	"errors"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"pgregory.net/rapid"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/version/format"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// allKinds returns one op of each kind.
func allKinds() []table.Op {
	transfer := acquire("job")
	transfer.Kind, transfer.Successor, transfer.Token = table.KindTransfer, leases.ID{2}, 1
	return []table.Op{
		bootstrap(), acquire("job"),
		{Kind: table.KindWithdraw, Epoch: 1, Name: "job", Session: leases.ID{1}, Attempt: leases.ID{2}},
		{Kind: table.KindRelease, Epoch: 1, Name: "job", Session: leases.ID{1}, Token: 1},
		{Kind: table.KindExpire, Epoch: 1, Name: "job", Token: 1},
		{Kind: table.KindBump, Epoch: 2},
		{Kind: table.KindBreak, Epoch: 1, Name: "job", Token: 1, Now: true},
		transfer, part(2, "a", "b"),
		{Kind: table.KindImport, Epoch: 2, Count: 2},
		{
			Kind: table.KindAdopt, Epoch: 1, Shards: leases.Shards{
				Count: leases.DefaultShards, Bytes: leases.DefaultShardBytes,
			},
		},
		{Kind: table.KindRenew, Epoch: 1, Name: "job", Session: leases.ID{1}, Token: 1},
		{Kind: table.KindReclaim, Epoch: 1, Name: "job", Session: leases.ID{1}, Token: 1, TTL: time.Second},
	}
}

// part returns an op that stages the named leases for epoch.
func part(epoch uint32, names ...string) table.Op {
	op := table.Op{Kind: table.KindImportPart, Epoch: epoch}
	for i, name := range names {
		op.Leases = append(op.Leases,
			&leases.Lease{Name: name, Session: leases.ID{1}, Token: tokens.Token(i + 1), TTL: 15 * time.Second})
	}
	return op
}

func importAll(epoch, count uint32) table.Op {
	return table.Op{Kind: table.KindImport, Epoch: epoch, Count: count}
}

func TestEntryRoundTrip(t *testing.T) {
	want := Entry{Term: 7, Ops: allKinds()}
	got, err := DecodeEntry(want.Encode())
	if err != nil || got.Term != want.Term || len(got.Ops) != len(want.Ops) ||
		!bytes.Equal(got.Encode(), want.Encode()) {
		t.Errorf("got %+v, %v, want %+v", got, err, want)
	}
}

// Skipping the entry instead would make this replica diverge.
func TestUnreadableEntryHaltsFSM(t *testing.T) {
	newer := table.AppendHeader(nil, entryMagic, entryVersion+1, "9.9.0")
	unknownOp := appendEntryHeader(nil, 1)
	unknownOp = append(unknownOp, 200, 3, 1, 2, 3) // kind 200, three bytes
	for name, data := range map[string][]byte{"newer version": newer, "unknown op": unknownOp, "corrupt": {1, 2, 3}} {
		t.Run(name, func(t *testing.T) {
			var fatal error
			f := New(rules.Set{}, func(err error) { fatal = err })
			f.Apply(&raft.Log{Index: 1, Term: 1, Data: Entry{Term: 1, Ops: []table.Op{bootstrap()}}.Encode()})
			f.Apply(&raft.Log{Index: 2, Term: 1, Data: data})
			if fatal == nil || !strings.Contains(fatal.Error(), "entry 2") {
				t.Fatalf("got %v, want a fatal error that names entry 2", fatal)
			}
			if name != "corrupt" && !errors.Is(fatal, format.ErrUnreadable) {
				t.Errorf("got %v, want %v", fatal, format.ErrUnreadable)
			}
			if name == "newer version" && !strings.Contains(fatal.Error(), "9.9.0") {
				t.Errorf("got %v, want the release that can read it", fatal)
			}
			before := f.table.Revision()
			f.Apply(&raft.Log{Index: 3, Term: 1, Data: Entry{Term: 1, Ops: []table.Op{acquire("job")}}.Encode()})
			if f.table.Revision() != before {
				t.Error("an entry was applied after the fatal error")
			}
			if _, err := f.Snapshot(); err == nil {
				t.Error("a snapshot was taken after the fatal error")
			}
		})
	}
}

type sink struct {
	bytes.Buffer
	canceled bool
}

func (*sink) ID() string      { return "test" }
func (s *sink) Cancel() error { s.canceled = true; return nil }
func (*sink) Close() error    { return nil }

func TestSnapshotRestoresTheSameBytes(t *testing.T) {
	f := New(rules.Set{}, func(err error) { t.Fatal(err) })
	ops := []table.Op{bootstrap(), acquire("a"), acquire("b"), acquire("c")}
	f.Apply(&raft.Log{Index: 1, Term: 1, Data: Entry{Term: 1, Ops: ops}.Encode()})
	first := snapshotBytes(t, f)
	g := New(rules.Set{}, func(err error) { t.Fatal(err) })
	if err := g.Restore(io.NopCloser(bytes.NewReader(first))); err != nil {
		t.Fatal(err)
	}
	if second := snapshotBytes(t, g); !bytes.Equal(first, second) {
		t.Errorf("a restored table has a different snapshot: got %x, want %x", second, first)
	}
}

func TestSnapshotIncludesPendingImport(t *testing.T) {
	f, g := replica(t), New(rules.Set{}, func(err error) { t.Fatal(err) })
	commit(f, acquire("gone"), part(3, "a", "b"))
	if err := g.Restore(io.NopCloser(bytes.NewReader(snapshotBytes(t, f)))); err != nil {
		t.Fatal(err)
	}
	for _, replica := range []*FSM{f, g} {
		if r := commit(replica, part(3, "c"), importAll(3, 3)); r[1].Outcome != table.Imported {
			t.Fatalf("import: got %v", r[1].Outcome)
		}
	}
	if !bytes.Equal(snapshotBytes(t, f), snapshotBytes(t, g)) || g.table.Len() != 3 {
		t.Errorf("the restored table has %d leases or another snapshot, want 3", g.table.Len())
	}
}

func TestRuleSwitchesSurviveRestore(t *testing.T) {
	for _, off := range []bool{false, true} {
		set := rules.Set{}
		if off {
			set = rules.Without(rules.ImportGreater)
		}
		f := New(set, func(err error) { t.Fatal(err) })
		commit(f, bootstrap())
		if err := f.Restore(io.NopCloser(bytes.NewReader(snapshotBytes(t, f)))); err != nil {
			t.Fatal(err)
		}
		if r := commit(f, importAll(1, 0))[0]; (r.Outcome == table.Imported) != off {
			t.Errorf("rule off %v: an import to the table's own epoch got %v", off, r.Outcome)
		}
	}
}

func snapshotBytes(t rapid.TB, f *FSM) []byte {
	t.Helper()
	snap, err := f.Snapshot()
	if err != nil {
		t.Fatal(err)
	}
	s := &sink{}
	if err := snap.Persist(s); err != nil {
		t.Fatal(err)
	}
	return s.Bytes()
}

func FuzzDecodeEntry(f *testing.F) {
	f.Add(Entry{Term: 1, Ops: []table.Op{bootstrap(), acquire("job")}}.Encode())
	f.Add(Entry{Term: 1, Ops: allKinds()}.Encode())
	f.Fuzz(func(t *testing.T, data []byte) {
		entry, err := DecodeEntry(data)
		if err != nil {
			return
		}
		// Compare only the body, because the header may name another release.
		if again := entry.Encode(); !bytes.Equal(body(t, again), body(t, data)) {
			t.Errorf("%x re-encodes as %x", data, again)
		}
	})
}

func body(t *testing.T, entry []byte) []byte {
	t.Helper()
	_, _, rest, err := table.ReadHeader(entry, entryMagic)
	if err != nil {
		t.Fatal(err)
	}
	return rest
}

func BenchmarkApply(b *testing.B) {
	f := New(rules.Set{}, func(err error) { b.Fatal(err) })
	f.Apply(&raft.Log{Index: 1, Term: 1, Data: Entry{Term: 1, Ops: []table.Op{bootstrap()}}.Encode()})
	entry := Entry{Term: 1}
	for i := range 256 {
		op := acquire(string(rune('a'+i%26)) + string(rune('a'+i/26)))
		entry.Ops = append(entry.Ops, op)
	}
	data := entry.Encode()
	for b.Loop() {
		f.Apply(&raft.Log{Index: 2, Term: 1, Data: data})
	}
}

func TestDecodingAllocatesOnlyNames(t *testing.T) {
	const ops, perEntry = 100, 4 // the release in the header, and the first owner's strings
	entry := Entry{Term: 1}
	for range ops {
		op := acquire("job")
		op.Owner = leases.Owner{Label: "worker", Site: "east", Host: "host-1"}
		entry.Ops = append(entry.Ops, op)
	}
	data, buf := entry.Encode(), make([]table.Op, ops)
	got := testing.AllocsPerRun(10, func() {
		if _, err := decodeEntry(data, buf); err != nil {
			t.Fatal(err)
		}
	})
	if got > ops+perEntry {
		t.Errorf("%v allocations for %d ops, want at most %d", got, ops, ops+perEntry)
	}
}
