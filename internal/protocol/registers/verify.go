package registers

import (
	"context"
	"fmt"
	"slices"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/authority"
)

// Verify checks that the named cluster still has its root register and shards. It changes nothing, and
// members may be running. It returns an *arbiter.DamagedError for the first register that was deleted or is
// damaged, and ErrNoRecord if nothing shows that the cluster has existed. It does not detect a rollback.
func Verify(ctx context.Context, s arbiter.Store, name string) error {
	// Evidence is written after the register that it proves. Reading it first tells a loss from a bootstrap.
	clusters, err := arbiter.Clusters(ctx, s)
	if err != nil {
		return err
	}
	backup, err := orDamaged(s.Load(ctx, backupKey(name)))
	if err != nil {
		return err
	}
	reg, err := s.Load(ctx, authority.RootKey(name))
	switch {
	case err != nil:
		return err
	case reg.Version == 0 && backup.Version == 0 && !slices.Contains(clusters, name):
		return ErrNoRecord
	case reg.Version == 0:
		return deletedError(authority.RootKey(name))
	}
	root, err := authority.DecodeRoot(reg.Data)
	if err != nil {
		return fmt.Errorf("cannot decode register %s: %w", authority.RootKey(name), err)
	}
	if created, err := orDamaged(s.Load(ctx, shardsKey(name, root.Cluster))); err != nil || created.Version == 0 {
		return err
	}
	const batch = 16
	for first := uint32(0); first < root.Params.Shards.Count; first += batch {
		err := forShards(root, name, first, batch, func(key string) error {
			reg, err := s.Load(ctx, key)
			if err == nil && reg.Version == 0 {
				return deletedError(key)
			}
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func deletedError(key string) error {
	return &arbiter.DamagedError{Key: key, Problem: "is missing, but this cluster has used it", Deleted: true}
}
