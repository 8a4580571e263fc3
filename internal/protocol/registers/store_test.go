package registers

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/floors"
	"github.com/coordd/coordd/leases"
)

const rootKey = "c/root"

func newStore(t *testing.T, table arbiter.Store) *Store {
	return NewStore(t.Context(), Config{
		Store: table, Name: "c", Timeout: func() time.Duration { return time.Hour },
		Cluster: func() (leases.ID, bool) { return leases.ID{}, false },
	})
}

func putRoot(t *testing.T, s arbiter.Store, cluster byte, from arbiter.Version, epoch uint32) error {
	root := authority.Root{
		Cluster: leases.ID{cluster}, Group: leases.ID{1}, ProofKey: [32]byte{1}, Epoch: epoch, Mode: authority.Raft,
		CeilingMs: 1000, Revision: from + 1,
		Params: authority.Params{
			LeaseMs: 1000, MinGraceMs: 1000, MaxClockDrift: leases.MaxClockDrift, Hash: leases.ShardHash,
			Shards: leases.Shards{Count: 2, Bytes: 4096},
		},
	}
	return s.CompareAndSwap(t.Context(), rootKey, from, arbiter.Write{Nonce: arbiter.NewNonce(), Data: root.Encode()})
}

func load(t *testing.T, s arbiter.Store, key string) error {
	_, err := s.Load(t.Context(), key)
	return err
}

func recoverAll(t *testing.T, s arbiter.Store) error {
	r := Recovery{Store: s, Name: "c"}
	if _, err := r.Plan(t.Context(), time.Time{}); err != nil {
		return err
	}
	if err := r.Apply(t.Context()); err != nil {
		return err
	}
	if names, err := arbiter.Clusters(t.Context(), s); err != nil || len(names) != 1 {
		t.Errorf("got the names %q, %v, want the recovered cluster's", names, err)
	}
	return nil
}

func want(t *testing.T, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Fatalf("got %v, want %v", got, want)
	}
}

// before calls f before each request for key, and injects the fault that it returns.
func before(table arbiter.Store, key string, f func() faulty.Kind) arbiter.Store {
	s := faulty.New(table)
	s.SetPlan(func(c faulty.Call) (fault faulty.Fault) {
		if c.Key == key {
			fault.Kind = f()
		}
		return fault
	})
	return s
}

func unreachable() faulty.Kind { return faulty.Unreachable }

func TestConcurrentBootstrapIsNotALoss(t *testing.T) {
	table := arbiter.NewMemory()
	s := newStore(t, before(table, "c/backup", func() faulty.Kind {
		_ = putRoot(t, newStore(t, table), 1, 0, 1)
		return faulty.None
	}))
	want(t, putRoot(t, s, 2, 0, 1), arbiter.ErrConflict)
	want(t, load(t, s, rootKey), nil)
}

func TestRootIsNotUsedBeforeItsBackup(t *testing.T) {
	table := arbiter.NewMemory()
	want(t, putRoot(t, table, 1, 0, 1), nil) // an interrupted bootstrap
	s := newStore(t, before(table, "c/backup", unreachable))
	want(t, load(t, s, rootKey), arbiter.ErrUnreachable)
	want(t, putRoot(t, s, 1, 1, 2), arbiter.ErrUnknown)
	want(t, load(t, newStore(t, table), rootKey), nil)
	table.Delete(rootKey)
	want(t, putRoot(t, newStore(t, table), 2, 0, 1), arbiter.ErrDamaged)
}

func TestDataDirectoryIsEvidenceOfARoot(t *testing.T) {
	s := newStore(t, arbiter.NewMemory())
	s.cfg.Cluster = func() (leases.ID, bool) { return leases.ID{1}, true }
	want(t, load(t, s, rootKey), arbiter.ErrDamaged)
}

func TestRecreatedRootIsNeitherUsedNorOverwritten(t *testing.T) {
	table := arbiter.NewMemory()
	s := newStore(t, table)
	want(t, putRoot(t, s, 1, 0, 1), nil)
	table.Delete(rootKey)
	want(t, putRoot(t, table, 2, 0, 1), nil)
	want(t, putRoot(t, s, 1, 1, 1), arbiter.ErrDamaged)
	want(t, load(t, newStore(t, table), rootKey), arbiter.ErrDamaged)
	want(t, recoverAll(t, table), authority.ErrForeign)
	if reg, _ := table.Load(t.Context(), rootKey); reg.Version != 1 {
		t.Errorf("the other cluster's root has version %d, want 1", reg.Version)
	}
}

func TestRestoredTableIsRefusedUntilRecovery(t *testing.T) {
	table := arbiter.NewMemory()
	s := newStore(t, table)
	want(t, errors.Join(putRoot(t, s, 1, 0, 1), putRoot(t, s, 1, 1, 5000)), nil)
	table.Delete(rootKey)
	table.Delete("c/backup")
	want(t, putRoot(t, newStore(t, table), 1, 0, 1), nil)
	want(t, load(t, s, rootKey), arbiter.ErrDamaged)
	want(t, load(t, newStore(t, table), rootKey), arbiter.ErrDamaged)

	shard := authority.ShardKey("c", leases.ID{1}, 1)
	want(t, recoverAll(t, before(table, shard, unreachable)), arbiter.ErrUnreachable)
	want(t, load(t, s, rootKey), arbiter.ErrDamaged)
	want(t, recoverAll(t, table), nil)
	want(t, load(t, s, rootKey), nil)
	if s.root.Epoch <= 5000 {
		t.Errorf("got epoch %d, want more than 5000", s.root.Epoch)
	}
}

func TestLostShardStaysLostWhenItsVersionCatchesUp(t *testing.T) {
	table, shard := arbiter.NewMemory(), authority.ShardKey("c", leases.ID{1}, 1)
	s := newStore(t, table)
	want(t, putRoot(t, s, 1, 0, 1), nil)
	want(t, s.CreateShards(s.root), nil)
	table.Delete(shard)
	want(t, s.CompareAndSwap(t.Context(), shard, 0, arbiter.Write{}), arbiter.ErrDamaged)
	want(t, table.CompareAndSwap(t.Context(), shard, 0, arbiter.Write{Version: 9}), nil)
	want(t, load(t, s, shard), arbiter.ErrDamaged)
	want(t, s.Err(), arbiter.ErrDamaged)
	want(t, errors.Join(recoverAll(t, table), load(t, s, rootKey), load(t, s, shard), s.Err()), nil)
}

func TestCreateShardsResumesAfterFailures(t *testing.T) {
	table := faulty.New(arbiter.NewMemory())
	s := newStore(t, table)
	want(t, putRoot(t, s, 1, 0, 1), nil)
	root := s.root
	root.Params.Shards.Count = 100
	var allowed atomic.Int64 // writes in this pass
	table.SetPlan(func(c faulty.Call) (fault faulty.Fault) {
		if c.Swap && allowed.Add(-1) < 0 {
			fault.Kind = faulty.Throttled
		}
		return fault
	})
	for range 10 {
		allowed.Store(10)
		want(t, s.CreateShards(root), arbiter.ErrUnreachable)
	}
	allowed.Store(1) // for the record that all exist
	want(t, s.CreateShards(root), nil)
}

func TestRestartDoesNotHideARollback(t *testing.T) {
	table := arbiter.NewMemory()
	s := newStore(t, table)
	want(t, putRoot(t, s, 1, 0, 1), nil)
	same := arbiter.Write{Data: s.root.Encode()}
	want(t, s.CompareAndSwap(t.Context(), rootKey, 1, same), nil)
	table.Delete(rootKey)
	for from := range arbiter.Version(3) {
		want(t, table.CompareAndSwap(t.Context(), rootKey, from, same), nil)
		want(t, load(t, s, rootKey), arbiter.ErrDamaged)
		want(t, load(t, newStore(t, table), rootKey), arbiter.ErrDamaged)
	}
}

func TestLateResponseDoesNotInvalidateARecovery(t *testing.T) {
	table := arbiter.NewMemory()
	s := newStore(t, table)
	want(t, putRoot(t, s, 1, 0, 1), nil)
	sent := s.floor(rootKey)
	want(t, errors.Join(recoverAll(t, table), load(t, s, rootKey)), nil)
	want(t, s.CompareAndSwap(t.Context(), rootKey, s.rootAt.version, arbiter.Write{Data: s.root.Encode()}), nil)
	want(t, s.verify(rootKey, sent, arbiter.Register{}), arbiter.ErrDamaged)
	want(t, load(t, newStore(t, table), rootKey), nil)
}

func TestLossAfterARecoveryLeavesEvidence(t *testing.T) {
	table := arbiter.NewMemory()
	s := newStore(t, table)
	want(t, putRoot(t, s, 1, 0, 1), nil)
	for range 3 {
		want(t, errors.Join(recoverAll(t, table), load(t, s, rootKey)), nil)
		table.Delete(rootKey)
		table.Delete("c/backup")
		for range 2 * authority.RecoveryEpochs { // polling must not rule out the next recovery
			want(t, load(t, s, rootKey), arbiter.ErrDamaged)
		}
		want(t, putRoot(t, newStore(t, table), 2, 0, 1), arbiter.ErrDamaged)
	}
}

// corrupt is a table in which one version of a register has a wrong checksum.
type corrupt struct {
	arbiter.Store
	damage *arbiter.DamagedError
}

func (c corrupt) Load(ctx context.Context, key string) (arbiter.Register, error) {
	reg, err := c.Store.Load(ctx, key)
	if key == c.damage.Key && reg.Version == c.damage.Version {
		return arbiter.Register{}, c.damage
	}
	return reg, err
}

func (c corrupt) CompareAndSwap(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
	if _, err := c.Load(ctx, key); err != nil && from != c.damage.Version {
		return arbiter.Unreachable(key, err)
	}
	return c.Store.CompareAndSwap(ctx, key, from, w)
}

func TestDamagedHeartbeatNeedsNoRecovery(t *testing.T) {
	table, key := arbiter.NewMemory(), authority.HeartbeatKey("c", leases.ID{1}, "n1")
	want(t, table.CompareAndSwap(t.Context(), key, 0, arbiter.Write{Version: 7}), nil)
	s := newStore(t, corrupt{table, &arbiter.DamagedError{Key: key, Version: 7}})
	if reg, err := s.Load(t.Context(), key); err != nil || reg.Version != 7 {
		t.Errorf("got version %d and error %v, want version 7", reg.Version, err)
	}
	w := arbiter.Write{Nonce: arbiter.NewNonce()}
	err := s.CompareAndSwap(t.Context(), key, 0, w) // the member has restarted
	c, ok := errors.AsType[*arbiter.ConflictError](err)
	if !ok {
		t.Fatalf("got %v, want a conflict", err)
	}
	want(t, s.CompareAndSwap(t.Context(), key, c.Found.Version, w), nil)
}

// The advice to recover would keep the wrong cluster.
func TestRestartedNodeLeavesAForeignRootToTheStateMachine(t *testing.T) {
	table, s := arbiter.NewMemory(), newStore(t, nil)
	s.cfg.Store, s.cfg.Floors = table, new(floors.Table)
	s.cfg.Cluster = func() (leases.ID, bool) { return leases.ID{1}, true }
	s.shared().Raise(rootKey, 100)
	want(t, putRoot(t, table, 2, 0, 1), nil)
	want(t, load(t, s, rootKey), nil)
	want(t, putRoot(t, table, 1, 1, 1), nil)
	want(t, load(t, s, rootKey), arbiter.ErrDamaged)
}
