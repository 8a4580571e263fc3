package table

import (
	"bytes"
	"fmt"
	"io"
	"runtime"
	"slices"
	"testing"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
)

// filled returns a table with n leases and a full history.
func filled(n int) *Table {
	table := New(rules.Set{})
	apply(table, bootstrap(1))
	for i := range maxEndRecords {
		name := fmt.Sprintf("ended/%d", i)
		r := table.Apply(acquire(name, bob, try1))
		table.Apply(release(name, bob, r.Lease.Token))
	}
	for i := range n {
		table.Apply(acquire(fmt.Sprintf("lease/%d", i), alice, try1))
	}
	return table
}

const manyLeases = 100_000

func BenchmarkApply(b *testing.B) {
	table := filled(manyLeases)
	ops := make([]Op, 1000)
	for i := range ops {
		ops[i] = acquire(fmt.Sprintf("lease/%d/more", i*97), bob, try2)
	}
	b.ReportAllocs()
	for i := 0; b.Loop(); i++ {
		op := ops[i%len(ops)]
		r := table.Apply(op)
		table.Apply(release(op.Name, bob, r.Lease.Token))
	}
}

// This includes shard size accounting.
func BenchmarkApplyWithShards(b *testing.B) {
	table := filled(manyLeases)
	if r := table.Apply(
		adopt(1, leases.Shards{Count: leases.MaxShards, Bytes: leases.MaxShardBytes}),
	); r.Outcome != Adopted {
		b.Fatal(r.Outcome)
	}
	ops := make([]Op, 1000)
	for i := range ops {
		ops[i] = acquire(fmt.Sprintf("lease/%d/more", i*97), bob, try2)
	}
	b.ReportAllocs()
	for i := 0; b.Loop(); i++ {
		op := ops[i%len(ops)]
		r := table.Apply(op)
		table.Apply(release(op.Name, bob, r.Lease.Token))
	}
}

// The final Import op must be fast enough not to delay heartbeats.
func BenchmarkImport(b *testing.B) {
	table := filled(manyLeases)
	all := slices.Collect(table.All())
	for epoch := uint32(2); b.Loop(); epoch++ {
		b.StopTimer()
		for part := range slices.Chunk(all, MaxPart) {
			table.Apply(Op{Kind: KindImportPart, Epoch: epoch, Leases: part})
		}
		b.StartTimer()
		if r := table.Apply(importAll(epoch, manyLeases)); r.Outcome != Imported {
			b.Fatal(r.Outcome)
		}
	}
}

// This measures one read-modify-write of a full shard.
func BenchmarkShard(b *testing.B) {
	shards := leases.Shards{Count: 1, Bytes: leases.DefaultShardBytes}
	table := OpenShard(rules.Set{}, Shard{Epoch: 1}, 0, shards, 1)
	for n := 0; table.Apply(acquire(fmt.Sprintf("lease/%d", n), alice, try1)).Outcome == Granted; n++ {
		continue
	}
	register, stamp := EncodeShard(table.Shard()), uint64(2)
	b.SetBytes(int64(len(register)))
	b.ReportAllocs()
	for b.Loop() {
		s, err := DecodeShard(register)
		if err != nil {
			b.Fatal(err)
		}
		table := OpenShard(rules.Set{}, s, 0, shards, stamp)
		for _, l := range s.Leases {
			table.Apply(renew(l.Name, alice, l.Token))
		}
		register = EncodeShard(table.Shard())
		stamp++
	}
}

func BenchmarkMemory(b *testing.B) {
	var before, after runtime.MemStats
	for b.Loop() {
		table := filled(0)
		runtime.GC()
		runtime.ReadMemStats(&before)
		for i := range manyLeases {
			// An op that is read from the log owns its strings.
			op, _, err := DecodeOp(AppendOp(nil, acquire(fmt.Sprintf("lease/%d", i), alice, try1)))
			if err != nil {
				b.Fatal(err)
			}
			table.Apply(op)
		}
		runtime.GC()
		runtime.ReadMemStats(&after)
		runtime.KeepAlive(table)
	}
	b.ReportMetric(float64(after.HeapAlloc-before.HeapAlloc)/manyLeases, "B/lease")
}

func BenchmarkSnapshot(b *testing.B) {
	table := filled(manyLeases)
	b.ReportAllocs()
	for b.Loop() {
		table.Snapshot()
	}
}

// This includes the B-tree's copy-on-write.
func BenchmarkApplyAfterSnapshot(b *testing.B) {
	table := filled(manyLeases)
	op := acquire("lease/5/more", bob, try2)
	b.ReportAllocs()
	for b.Loop() {
		table.Snapshot()
		r := table.Apply(op)
		table.Apply(release(op.Name, bob, r.Lease.Token))
	}
}

func BenchmarkWriteTo(b *testing.B) {
	snapshot := filled(manyLeases).Snapshot()
	b.ReportAllocs()
	for b.Loop() {
		n, err := snapshot.WriteTo(io.Discard)
		if err != nil {
			b.Fatal(err)
		}
		b.SetBytes(n)
		b.ReportMetric(float64(n)/manyLeases, "B/lease")
	}
}

func BenchmarkReadTable(b *testing.B) {
	encoding := encoded(b, filled(manyLeases))
	b.SetBytes(int64(len(encoding)))
	b.ReportAllocs()
	for b.Loop() {
		if _, err := Read(rules.Set{}, bytes.NewReader(encoding)); err != nil {
			b.Fatal(err)
		}
	}
}

func BenchmarkOpCodec(b *testing.B) {
	op, buf := acquire("lease/5", alice, try1), []byte(nil)
	b.ReportAllocs()
	for b.Loop() {
		buf = AppendOp(buf[:0], op)
		if _, _, err := DecodeOp(buf); err != nil {
			b.Fatal(err)
		}
	}
}
