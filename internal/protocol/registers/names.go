package registers

import (
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/leases"
)

func temporaryKey(name string) string { return name + "/temporary" }

// MarkTemporary makes Names leave out a cluster.
func MarkTemporary(ctx context.Context, s arbiter.Store, name string) error {
	err := s.CompareAndSwap(ctx, temporaryKey(name), 0, arbiter.Write{Nonce: arbiter.NewNonce(), Data: []byte("{}")})
	if errors.Is(err, arbiter.ErrConflict) {
		return nil
	}
	return err
}

// Names returns the clusters whose root register or its backup is among keys, sorted and without temporary ones.
func Names(keys []string) (names []string) {
	for _, key := range keys {
		name, _, _ := strings.Cut(key, "/")
		if (key == authority.RootKey(name) || key == backupKey(name)) && !slices.Contains(keys, temporaryKey(name)) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// OtherName returns the name under which s holds a cluster, unless that is own. It returns "" if it finds none,
// which may be because it has no right to read it.
func OtherName(ctx context.Context, s arbiter.Store, cluster leases.ID, own string) string {
	names, _ := arbiter.Clusters(ctx, s)
	for _, name := range names {
		if name == own {
			continue
		}
		reg, _ := s.Load(ctx, authority.RootKey(name))
		if root, err := authority.DecodeRoot(reg.Data); err == nil && root.Cluster == cluster {
			return name
		}
	}
	return ""
}
