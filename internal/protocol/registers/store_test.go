package registers

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/testing/backuptest"
	"github.com/coordd/coordd/leases"
)

const rootKey = authority.RootKey

var params = authority.NewParams(0, 0, leases.Shards{Count: 2})

func newTable(t *testing.T) *arbiter.Memory {
	table := arbiter.NewMemory()
	for key, data := range Initial(leases.ID{1}, params) {
		want(t, table.CompareAndSwap(t.Context(), key, 0, arbiter.Write{Nonce: arbiter.NewNonce(), Data: data}), nil)
	}
	return table
}

func newStore(table arbiter.Store) *Store {
	return NewStore(Config{Store: table, Cluster: func() (leases.ID, bool) { return leases.ID{}, false }})
}

func encodeRoot(cluster byte, epoch uint32) []byte {
	return authority.Root{
		Cluster: leases.ID{cluster}, Group: leases.ID{1}, ProofKey: [32]byte{1}, Epoch: epoch, Mode: authority.Raft,
		CeilingMs: 1000, Params: params,
	}.Encode()
}

func putRoot(t *testing.T, s arbiter.Store, cluster byte, from arbiter.Version) error {
	w := arbiter.Write{Nonce: arbiter.NewNonce(), Data: encodeRoot(cluster, 1)}
	return s.CompareAndSwap(t.Context(), rootKey, from, w)
}

func load(t *testing.T, s arbiter.Store, key string) error {
	_, err := s.Load(t.Context(), key)
	return err
}

// recoverAll recovers a table from what a node has saved.
func recoverAll(t *testing.T, table arbiter.Store, node *Store) error {
	saved, err := DecodeSnapshot(node.Snapshot().Encode())
	want(t, err, nil)
	r := Recovery{Copies: []arbiter.Register{{Version: saved.Version, Data: saved.Root}}}
	_, err = r.Plan(time.Time{})
	want(t, err, nil)
	return r.Apply(t.Context(), table)
}

func want(t *testing.T, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Fatalf("got %v, want %v", got, want)
	}
}

func TestMissingRegisterIsLostAndNeverCreated(t *testing.T) {
	for _, key := range []string{rootKey, authority.ShardKey(1)} {
		table := newTable(t)
		_, err := Verify(t.Context(), table)
		want(t, err, nil)
		table.Delete(key)
		for from := range arbiter.Version(2) {
			want(t, newStore(table).CompareAndSwap(t.Context(), key, from, arbiter.Write{}), arbiter.ErrDamaged)
		}
		want(t, load(t, newStore(table), key), arbiter.ErrDamaged)
		_, err = Verify(t.Context(), table)
		want(t, err, arbiter.ErrDamaged)
	}
}

func TestMemberOfAClusterRefusesAnUnclaimedRoot(t *testing.T) {
	s := newStore(newTable(t))
	s.cfg.Cluster = func() (leases.ID, bool) { return leases.ID{1}, true }
	want(t, load(t, s, rootKey), arbiter.ErrDamaged)
}

func TestReplacedRootIsNotOverwritten(t *testing.T) {
	table := newTable(t)
	s, backup := newStore(table), backuptest.Take(table)
	want(t, putRoot(t, s, 1, 1), nil)
	backup.Restore(table, "")
	want(t, putRoot(t, table, 1, 1), nil)
	want(t, putRoot(t, s, 1, 2), arbiter.ErrDamaged)
}

func TestRestoredShardStaysLostUntilARecoveryFinishes(t *testing.T) {
	table, shard := newTable(t), authority.ShardKey(1)
	s, backup := newStore(table), backuptest.Take(table)
	want(t, errors.Join(putRoot(t, s, 1, 1), s.CompareAndSwap(t.Context(), shard, 1, arbiter.Write{})), nil)
	backup.Restore(table, shard)
	want(t, load(t, s, shard), arbiter.ErrDamaged)
	want(t, table.CompareAndSwap(t.Context(), shard, 1, arbiter.Write{Version: 9}), nil)
	want(t, load(t, s, shard), arbiter.ErrDamaged)
	want(t, s.Err(), arbiter.ErrDamaged)
	if got := s.Snapshot().Floors[shard]; got != 2 {
		t.Errorf("other nodes learn the floor %d, want 2", got)
	}

	interrupted := faulty.New(table)
	interrupted.SetPlan(func(c faulty.Call) faulty.Fault {
		return faulty.Fault{Kind: map[string]faulty.Kind{rootKey: faulty.Unreachable}[c.Key]}
	})
	want(t, recoverAll(t, interrupted, s), arbiter.ErrUnreachable)
	want(t, recoverAll(t, table, s), nil)
	want(t, recoverAll(t, table, s), leases.ErrInvalid) // the copy is now outdated
	want(t, errors.Join(load(t, s, rootKey), load(t, s, shard), s.Err()), nil)
}

func TestRecoveryStartsFromTheNewestCopy(t *testing.T) {
	unclaimed := Initial(leases.ID{3}, params)[rootKey]
	known := authority.Root{Cluster: leases.ID{1}, Epoch: 7, Candidates: []string{"a"}, Params: params, CeilingMs: 1000}
	for name, tt := range map[string]struct {
		copies [][]byte
		known  authority.Root
		epoch  uint32
		err    error
	}{
		"several":       {copies: [][]byte{encodeRoot(1, 2), encodeRoot(1, 5000), encodeRoot(1, 3), nil}, epoch: 5000},
		"a later epoch": {copies: [][]byte{encodeRoot(1, 2)}, known: authority.Root{Epoch: 9}, epoch: 9},
		"two clusters":  {copies: [][]byte{encodeRoot(1, 2), encodeRoot(2, 2)}, err: authority.ErrForeign},
		"none":          {copies: [][]byte{unclaimed}, known: authority.Root{Epoch: 9}, err: ErrNoRecord},
		"the operator":  {copies: [][]byte{unclaimed}, known: known, epoch: 7},
	} {
		r := Recovery{Known: tt.known}
		for _, data := range tt.copies {
			r.Copies = append(r.Copies, arbiter.Register{Data: data})
		}
		got, err := r.Plan(time.Time{})
		if !errors.Is(err, tt.err) || err == nil && got.Epoch != tt.epoch+authority.RecoveryEpochs {
			t.Errorf("%s: got epoch %d and %v", name, got.Epoch, err)
		}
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
	table, key := arbiter.NewMemory(), new(authority.Root).HeartbeatKey("n1")
	want(t, table.CompareAndSwap(t.Context(), key, 0, arbiter.Write{Version: 7}), nil)
	s := newStore(corrupt{table, &arbiter.DamagedError{Key: key, Version: 7}})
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
	table := newTable(t)
	s := newStore(table)
	s.cfg.Cluster = func() (leases.ID, bool) { return leases.ID{1}, true }
	s.Raise(Floors{rootKey: 100})
	want(t, putRoot(t, table, 2, 1), nil)
	want(t, load(t, s, rootKey), nil)
	want(t, putRoot(t, table, 1, 2), nil)
	want(t, load(t, s, rootKey), arbiter.ErrDamaged)
}
