package fsm

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/raft"
	"pgregory.net/rapid"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// feedModel is a reference implementation of feed that stores every position and change.
type feedModel struct {
	capacity  int
	positions []leases.Position
	changes   []leases.Change // one per position; zero if no lease changed
}

func (m *feedModel) newest() leases.Position { return m.positions[len(m.positions)-1] }

// retained returns the positions that a watch can start from.
func (m *feedModel) retained() []leases.Position {
	return m.positions[max(0, len(m.positions)-1-m.capacity):]
}

func (m *feedModel) since(prefix string, from leases.Position) (leases.Batch, error) {
	known, now := m.retained(), m.newest()
	if from.Revision >= now.Revision && from.Epoch >= now.Epoch {
		return leases.Batch{At: from}, nil
	}
	if !slices.Contains(known, from) {
		return leases.Batch{}, &leases.MissedError{From: from, Oldest: known[0], Newest: now}
	}
	b := leases.Batch{At: now}
	for i, c := range m.changes {
		if m.positions[i].Revision > from.Revision && c.Kind != 0 && strings.HasPrefix(c.Name, prefix) {
			b.Changes = append(b.Changes, c)
		}
	}
	return b, nil
}

// someOp draws an op that usually changes the table.
func someOp(t *rapid.T, tbl *table.Table) table.Op {
	op := acquire(rapid.SampledFrom([]string{"a/1", "a/2", "b"}).Draw(t, "name"))
	op.Epoch = tbl.Epoch()
	switch epoch := tbl.Epoch() + rapid.SampledFrom([]uint32{0, 1, 1, 1024}).Draw(t,
		"by"); rapid.IntRange(0, 11).Draw(t, "epoch") {
	case 0:
		return table.Op{Kind: table.KindBump, Epoch: epoch}
	case 1:
		return part(epoch,
			rapid.SliceOfNDistinct(rapid.SampledFrom([]string{"a/1", "b"}), 0, 2, rapid.ID[string]).Draw(t, "names")...)
	case 2:
		return importAll(epoch, rapid.Uint32Range(0, 2).Draw(t, "count"))
	}
	if l, ok := tbl.Get(op.Name); ok {
		op.Kind = rapid.SampledFrom([]table.Kind{
			table.KindAcquire, table.KindRelease, table.KindExpire, table.KindWithdraw, table.KindBreak,
			table.KindTransfer,
		}).Draw(t, "kind")
		op.Session, op.Attempt, op.Token, op.Successor, op.Now = l.Session, l.Attempt, l.Token, leases.ID{2},
			rapid.Bool().Draw(t, "now")
	}
	return op
}

// After each step, query all recent positions, including ones that never existed.
func TestFeedMatchesModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		const capacity = 7
		f := New(rules.Set{}, func(err error) { t.Fatal(err) })
		f.feed = newFeed(capacity)
		m := &feedModel{capacity: capacity, positions: make([]leases.Position, 1), changes: make([]leases.Change, 1)}
		do := func(op table.Op) {
			before := f.table.Revision()
			r := f.apply(op)
			switch now := f.table.Revision(); {
			case r.Outcome == table.Imported:
				m.positions, m.changes = []leases.Position{{Epoch: op.Epoch, Revision: before + 1}},
					make([]leases.Change, 1)
			case now != before:
				c, _ := table.ChangeOf(r, now)
				m.positions = append(m.positions, leases.Position{Epoch: f.table.Epoch(), Revision: now})
				m.changes = append(m.changes, c)
			}
		}
		do(bootstrap())
		t.Repeat(map[string]func(*rapid.T){
			"apply": func(t *rapid.T) {
				for range rapid.IntRange(1, 4).Draw(t, "ops") {
					do(someOp(t, f.table))
				}
			},
			"restore": func(t *rapid.T) {
				if err := f.Restore(io.NopCloser(bytes.NewReader(snapshotBytes(t, f)))); err != nil {
					t.Fatal(err)
				}
				m.positions, m.changes = []leases.Position{m.newest()}, make([]leases.Change, 1)
			},
			"": func(t *rapid.T) {
				now := f.Position()
				if now != m.newest() || len(f.feed.ring) > capacity || cap(f.feed.ring) > capacity {
					t.Fatalf("at %v with room for %d, want %v and at most %d",
						now, cap(f.feed.ring), m.newest(), capacity)
				}
				positions := slices.Clone(m.retained())
				for revision := now.Revision - min(now.Revision, capacity+3); revision < now.Revision+3; revision++ {
					positions = append(positions, at(now.Epoch-1, revision), at(now.Epoch, revision),
						at(now.Epoch+1, revision))
				}
				for _, from := range positions {
					for _, prefix := range []string{"", "a/"} {
						got, err := f.feed.since(prefix, from)
						want, wantErr := m.since(prefix, from)
						if !reflect.DeepEqual(got, want) || !reflect.DeepEqual(err, wantErr) {
							t.Fatalf("%q since %v: got %+v, %v, want %+v, %v", prefix, from, got, err, want, wantErr)
						}
					}
				}
			},
		})
	})
}

// replica returns a bootstrapped FSM at epoch 1, revision 1.
func replica(t testing.TB) *FSM {
	f := New(rules.Set{}, func(err error) { t.Errorf("the state machine has stopped: %v", err) })
	commit(f, bootstrap())
	return f
}

// commit applies the ops as one entry of the log.
func commit(f *FSM, ops ...table.Op) []table.Result {
	return f.Apply(&raft.Log{Term: 1, Data: Entry{Term: 1, Ops: ops}.Encode()}).(Applied).Results
}

// toggle makes n changes by alternately acquiring and releasing name.
func toggle(f *FSM, name string, n int) {
	for range n {
		var l *leases.Lease
		f.View(func(tbl *table.Table) { l, _ = tbl.Get(name) })
		op := acquire(name)
		if l != nil {
			op.Kind, op.Session, op.Token = table.KindRelease, l.Session, l.Token
		}
		op.Epoch = f.Position().Epoch
		commit(f, op)
	}
}

func at(epoch uint32, revision uint64) leases.Position {
	return leases.Position{Epoch: epoch, Revision: revision}
}

func TestFeedEvictsOldestRevision(t *testing.T) {
	const more = 5
	f := replica(t)
	toggle(f, "job", RetainedChanges-1) // the bootstrap op takes the remaining slot
	if b, err := f.feed.since("", at(0, 0)); err != nil || len(b.Changes) != maxBatch || b.Changes[0].Revision != 2 {
		t.Fatalf("a feed that is just full: got %d changes, %v", len(b.Changes), err)
	}
	toggle(f, "job", more)
	_, err := f.feed.since("", at(1, more-1))
	var missed *leases.MissedError
	want := leases.MissedError{From: at(1, more-1), Oldest: at(1, more), Newest: at(1, RetainedChanges+more)}
	if !errors.As(err, &missed) || *missed != want || !errors.Is(err, leases.ErrMissed) {
		t.Errorf("got %v, want %v", err, &want)
	}
	last := uint64(more)
	for from := missed.Oldest; from != missed.Newest; {
		b, err := f.feed.since("", from)
		if err != nil {
			t.Fatal(err)
		}
		for _, c := range b.Changes {
			if last++; c.Revision != last {
				t.Fatalf("got revision %d, want %d", c.Revision, last)
			}
		}
		from = b.At
	}
	if last != RetainedChanges+more {
		t.Errorf("read up to revision %d, want %d", last, RetainedChanges+more)
	}
	if room := cap(f.feed.ring); room != RetainedChanges {
		t.Errorf("a full feed has room for %d, want %d", room, RetainedChanges)
	}
}

// Epoch bumps are evicted like changes, and the floor stays a valid starting position.
func TestFeedEvictsOldEpochs(t *testing.T) {
	f := replica(t)
	for epoch := range uint32(RetainedChanges + 10) {
		f.apply(table.Op{Kind: table.KindBump, Epoch: epoch + 2})
	}
	const oldest, newest = 11, RetainedChanges + 11 // each revision equals its epoch
	if b, err := f.feed.since("", at(oldest, oldest)); err != nil || b.At != at(newest, newest) ||
		len(f.feed.ring) != RetainedChanges {
		t.Errorf("since %v: got %v, %v with %d retained", at(oldest, oldest), b.At, err, len(f.feed.ring))
	}
	for _, from := range []leases.Position{at(oldest-1, oldest-1), at(oldest-1, oldest), at(oldest+1, oldest)} {
		if _, err := f.feed.since("", from); !errors.Is(err, leases.ErrMissed) {
			t.Errorf("since %v: got %v, want %v", from, err, leases.ErrMissed)
		}
	}
}

func TestFeedDoesNotAliasLogEntry(t *testing.T) {
	f := replica(t)
	op := acquire("job")
	op.Attributes = []byte("v=1")
	op.Owner = leases.Owner{Label: "billing", Site: "aws", Host: "host7"}
	data := Entry{Term: 1, Ops: []table.Op{op}}.Encode()
	f.Apply(&raft.Log{Term: 1, Data: data})
	for i := range data {
		data[i] = 'x'
	}
	b, err := f.feed.since("", at(1, 1))
	if err != nil || len(b.Changes) != 1 {
		t.Fatalf("got %+v, %v", b, err)
	}
	if c := b.Changes[0]; c.Name != "job" || string(c.Attributes) != "v=1" || c.Owner != op.Owner {
		t.Errorf("got %+v, which aliases the log entry", c)
	}
}

func TestFeedDoesNotAllocateWithoutWatchers(t *testing.T) {
	f := newFeed(64)
	job := &leases.Lease{Name: "job"}
	add := func() { f.add(revision{epoch: 1, outcome: table.Granted, lease: job}) }
	for range 64 {
		add()
	}
	if n := testing.AllocsPerRun(1000, add); n != 0 {
		t.Errorf("got %v allocations for a change, want none", n)
	}
}

// BenchmarkChanges applies entries of 256 changes with various numbers of watchers.
func BenchmarkChanges(b *testing.B) {
	for _, watchers := range []int{0, 1, 100} {
		b.Run(fmt.Sprintf("watchers=%d", watchers), func(b *testing.B) {
			f := replica(b)
			stop := watch(b, f, watchers)
			defer stop()
			entries := pair(f, 256)
			b.ReportAllocs()
			for i := 0; b.Loop(); i++ {
				f.Apply(&raft.Log{Term: 1, Data: entries(i)})
			}
		})
	}
	b.Run("table alone", func(b *testing.B) {
		f := replica(b)
		entries := pair(f, 256)
		b.ReportAllocs()
		for i := 0; b.Loop(); i++ {
			entry, err := DecodeEntry(entries(i))
			if err != nil {
				b.Fatal(err)
			}
			results := make([]table.Result, len(entry.Ops))
			for i, op := range entry.Ops {
				results[i] = f.table.Apply(op)
			}
		}
	})
}

// pair returns entries that alternately grant and withdraw n names.
func pair(f *FSM, n int) func(i int) []byte {
	grant, free := Entry{Term: 1}, Entry{Term: 1}
	for i := range n {
		op := acquire(fmt.Sprintf("job-%d", i))
		grant.Ops = append(grant.Ops, op)
		op.Kind = table.KindWithdraw
		free.Ops = append(free.Ops, op)
	}
	data := [2][]byte{grant.Encode(), free.Encode()}
	return func(i int) []byte { return data[i%2] }
}
