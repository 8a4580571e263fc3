package registers

import (
	"context"

	"golang.org/x/sync/errgroup"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/leases"
)

// Initial returns the registers of a new arbiter, by key: empty shards, and a root register that is unclaimed.
func Initial(cluster leases.ID, p authority.Params) map[string][]byte {
	all := map[string][]byte{authority.RootKey: authority.Root{Cluster: cluster, Params: p}.Encode()}
	for i := range p.Shards.Count {
		all[authority.ShardKey(i)] = nil
	}
	return all
}

// LoadRoot reads the root register. It returns an *arbiter.DamagedError if that is missing or damaged.
func LoadRoot(ctx context.Context, s arbiter.Store) (authority.Root, error) {
	reg, err := loadExisting(ctx, s, authority.RootKey)
	if err != nil {
		return authority.Root{}, err
	}
	return authority.DecodeRoot(reg.Data)
}

// Verify is like LoadRoot, but also checks the shards. Members may be running. It does not detect a rollback.
func Verify(ctx context.Context, s arbiter.Store) (authority.Root, error) {
	root, err := LoadRoot(ctx, s)
	if err != nil {
		return root, err
	}
	return root, forShards(ctx, root, func(ctx context.Context, key string) error {
		_, err := loadExisting(ctx, s, key)
		return err
	})
}

func loadExisting(ctx context.Context, s arbiter.Store, key string) (arbiter.Register, error) {
	reg, err := s.Load(ctx, key)
	if err == nil && reg.Version == 0 {
		err = missingError(key)
	}
	return reg, err
}

// forShards calls f concurrently with the key of each shard, until a call fails.
func forShards(ctx context.Context, root authority.Root, f func(_ context.Context, key string) error) error {
	calls, ctx := errgroup.WithContext(ctx)
	calls.SetLimit(16)
	for i := range root.Params.Shards.Count {
		calls.Go(func() error { return f(ctx, authority.ShardKey(i)) })
	}
	return calls.Wait()
}
