package registers

import (
	"cmp"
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

// OtherName returns the name under which s holds a cluster or its backup, unless that is own. If it finds none, it
// returns "" and the error of any read that failed.
func OtherName(ctx context.Context, s arbiter.Store, cluster leases.ID, own string) (string, error) {
	names, failed := arbiter.KnownNames(ctx, s)
	for _, name := range slices.DeleteFunc(names, func(name string) bool { return name == own }) {
		for _, key := range []string{authority.RootKey(name), backupKey(name)} {
			reg, err := orDamaged(s.Load(ctx, key))
			if root, invalid := authority.DecodeRoot(reg.Data); invalid == nil && root.Cluster == cluster {
				return name, nil
			}
			failed = cmp.Or(failed, err)
		}
	}
	return "", failed
}
