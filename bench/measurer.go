package main

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/bench/internal/harness"
	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	leasetable "github.com/coordd/coordd/leases/table"
	"github.com/coordd/coordd/node"
)

// Size is the memory and snapshot cost of a number of leases.
type Size struct {
	Leases    int     `json:"leases"`
	TableEach float64 `json:"table_bytes_each"` // heap per lease in a bare table
	NodeEach  float64 `json:"node_bytes_each"`  // heap per lease in a leader
	Encoded   float64 `json:"snapshot_bytes_each"`
	TakeUS    float64 `json:"take_us"`    // time to take a snapshot, which blocks ops
	WriteMS   float64 `json:"write_ms"`   // time to write it to disk, which does not
	RestoreMS float64 `json:"restore_ms"` // time to restore it from disk
}

// Measurer measures a Size in a fresh process.
type Measurer struct{ Base }

// SizeRequest gives the number of leases and the directory for their snapshots.
type SizeRequest struct {
	Leases int
	Dir    string
}

// Measure fills in s.
func (*Measurer) Measure(h SizeRequest, s *Size) error {
	*s = Size{Leases: h.Leases}
	s.TableEach = tableBytes(h.Leases)
	var err error
	if s.NodeEach, err = nodeBytes(h.Leases); err != nil {
		return fmt.Errorf("one node with %d leases: %w", h.Leases, err)
	}
	return s.snapshots(h)
}

var session = leases.NewID()

func acquireOp(i int) leasetable.Op {
	return leasetable.Op{
		Kind: leasetable.KindAcquire, Epoch: 1, Name: key(i), Session: session, Attempt: leases.NewID(), TTL: leases.MaxTTL,
		Owner: leases.Owner{Label: "bench", Host: "localhost", PID: 1}, AcquiredAt: time.Now(),
	}
}

func bootstrapOp() leasetable.Op {
	return leasetable.Op{Kind: leasetable.KindBootstrap, Epoch: 1, Cluster: session, InitialVoters: 1}
}

// heap returns the live heap size in bytes.
func heap() float64 {
	runtime.GC()
	runtime.GC() // frees objects that had finalizers
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return float64(m.HeapAlloc)
}

func tableBytes(n int) float64 {
	before := heap()
	t := leasetable.New(rules.Set{})
	t.Apply(bootstrapOp())
	for i := range n {
		// Round-trip the op so that it owns its strings, as it would after reading the log.
		op, _, err := leasetable.DecodeOp(leasetable.AppendOp(nil, acquireOp(i)))
		if err != nil {
			panic(err)
		}
		t.Apply(op)
	}
	after := heap()
	runtime.KeepAlive(t)
	return (after - before) / float64(n)
}

// nodeBytes returns the heap per lease of a single-node cluster.
func nodeBytes(n int) (each float64, err error) {
	single, err := node.New(node.Config{Name: "alone", InMemory: true, Listen: "127.0.0.1:0", Bootstrap: true, MaxInflightAcquires: 1 << 20})
	if err != nil {
		return 0, err
	}
	ctx, cancel := context.WithTimeout(context.Background(), 10*harness.StartTimeout)
	defer cancel()
	if err := single.Start(ctx); err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, single.Close(ctx)) }()
	for !single.Status().Serving {
		if err := harness.Pause(ctx, 10*time.Millisecond); err != nil {
			return 0, err
		}
	}
	s, err := single.Open(ctx, session, "", func(leases.Event) {})
	if err != nil {
		return 0, err
	}
	defer s.Close()
	before := heap()
	if _, err := acquireAll(ctx, s, 0, n); err != nil {
		return 0, err
	}
	return (heap() - before) / float64(n), nil
}

// tries is the number of snapshots from which the medians are taken.
const tries = 5

func (s *Size) snapshots(h SizeRequest) error {
	f := fsm.New(rules.Set{}, func(err error) { panic(err) })
	entry := fsm.Entry{Term: 1, Ops: []leasetable.Op{bootstrapOp()}}
	for i := range h.Leases {
		entry.Ops = append(entry.Ops, acquireOp(i))
		if len(entry.Ops) == 1000 || i == h.Leases-1 {
			f.Apply(&raft.Log{Index: uint64(i), Term: 1, Data: entry.Encode()})
			entry.Ops = entry.Ops[:0]
		}
	}
	store, err := raft.NewFileSnapshotStoreWithLogger(h.Dir, 1, hclog.NewNullLogger())
	if err != nil {
		return err
	}
	var take, write, restore []float64
	for i := range tries {
		began := time.Now()
		snapshot, err := f.Snapshot()
		if err != nil {
			return err
		}
		take = append(take, float64(time.Since(began))/1e3)
		began = time.Now()
		sink, err := store.Create(raft.SnapshotVersionMax, uint64(i+1), 1, raft.Configuration{}, 0, nil)
		if err != nil {
			return err
		}
		if err := snapshot.Persist(sink); err != nil {
			return err
		}
		write = append(write, float64(time.Since(began))/1e6)
		meta, content, err := store.Open(sink.ID())
		if err != nil {
			return err
		}
		s.Encoded = float64(meta.Size) / float64(h.Leases)
		began = time.Now()
		if err := fsm.New(rules.Set{}, func(error) {}).Restore(content); err != nil {
			return err
		}
		restore = append(restore, float64(time.Since(began))/1e6)
	}
	s.TakeUS, s.WriteMS, s.RestoreMS = harness.Median(take), harness.Median(write), harness.Median(restore)
	return nil
}
