package registers

import (
	"errors"
	"testing"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/leases"
)

func TestVerifyFindsDeletedRegisters(t *testing.T) {
	shard, created := authority.ShardKey("c", leases.ID{1}, 1), shardsKey("c", leases.ID{1})
	for name, c := range map[string]struct {
		deleted []string
		lost    string
		err     error
	}{
		"intact":             {},
		"root and mark":      {deleted: []string{rootKey, arbiter.InitKey}, lost: rootKey},
		"root and backup":    {deleted: []string{rootKey, "c/backup"}, lost: rootKey},
		"every record":       {deleted: []string{rootKey, "c/backup", arbiter.InitKey}, err: ErrNoRecord},
		"shard":              {deleted: []string{shard}, lost: shard},
		"shards not created": {deleted: []string{shard, created}},
	} {
		t.Run(name, func(t *testing.T) {
			table := arbiter.NewMemory()
			s := newStore(t, table)
			want(t, putRoot(t, s, 1, 0, 1), nil)
			want(t, arbiter.MarkUsed(t.Context(), table, "c"), nil)
			root, _ := s.lastRoot()
			want(t, s.CreateShards(root), nil)
			for _, key := range c.deleted {
				table.Delete(key)
			}
			err := Verify(t.Context(), table, "c")
			if c.lost == "" {
				want(t, err, c.err)
			} else if d, ok := errors.AsType[*arbiter.DamagedError](err); !ok || d.Key != c.lost {
				t.Errorf("got %v, want the loss of %s", err, c.lost)
			}
		})
	}
}

func TestVerifyDuringBootstrapFindsNoLoss(t *testing.T) {
	for _, key := range []string{arbiter.InitKey, "c/backup", rootKey} {
		table := arbiter.NewMemory()
		want(t, Verify(t.Context(), before(table, key, func() faulty.Kind {
			want(t, putRoot(t, newStore(t, table), 1, 0, 1), nil)
			want(t, arbiter.MarkUsed(t.Context(), table, "c"), nil)
			return faulty.None
		}), "c"), nil)
	}
}
