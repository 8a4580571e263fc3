package registers

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/proof"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/version"
	"github.com/coordd/coordd/internal/version/format"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// ErrNoRecord means that a recovery has no copy of the root register, and too little to replace one.
var ErrNoRecord = errors.New("no copy of the cluster's root register was found")

// Recovery rebuilds a cluster's registers in a higher epoch. Set the fields, then call Plan and Apply.
type Recovery struct {
	// Copies are root registers from the stores and from members' snapshots. The newest valid one is used.
	Copies []arbiter.Register
	// Known is what the operator knows. Its epoch and TTL ceiling are lower limits for the recorded
	// ones. The rest is used if there is no copy, provided that it has a cluster ID, an epoch, and
	// candidates or ephemeral members.
	Known authority.Root
	Rules rules.Set

	next authority.Root
}

// newest returns the last state of the cluster that a copy or the operator knows.
func (r *Recovery) newest() (last authority.Root, _ error) {
	var version arbiter.Version
	for _, reg := range r.Copies {
		root, err := authority.DecodeRoot(reg.Data)
		switch want := cmp.Or(r.Known.Cluster, last.Cluster, root.Cluster); {
		case errors.Is(err, format.ErrUnreadable):
			return last, err
		case err != nil || !root.Claimed():
		case root.Cluster != want:
			return last, errs.Errorf(authority.ErrForeign, "found a root register of cluster %v instead of %v; "+
				"check the stores' URLs, the files and --cluster-id", root.Cluster, want)
		case cmp.Or(cmp.Compare(root.Epoch, last.Epoch), cmp.Compare(reg.Version, version)) > 0:
			last = root
			version = reg.Version
		}
	}
	if last.Claimed() {
		return last, nil
	}

	last = r.Known
	allowsTakeover := last.Ephemeral || len(last.Candidates) > 0
	if last.Cluster.IsZero() || last.Epoch == 0 || !allowsTakeover {
		return last, ErrNoRecord
	}

	last.ProofKey = proof.NewKey()
	return last, nil
}

// Plan returns the new root register. now is the time of the recovery.
func (r *Recovery) Plan(now time.Time) (authority.Root, error) {
	last, err := r.newest()
	if err != nil {
		return r.next, err
	}
	if err := version.Current().Check("the cluster in the arbiter", last.Level); err != nil {
		return r.next, err
	}

	last.Epoch, last.CeilingMs = max(last.Epoch, r.Known.Epoch), max(last.CeilingMs, r.Known.CeilingMs)
	if last.Epoch > tokens.MaxEpoch-2*authority.RecoveryEpochs {
		return r.next, &leases.ExhaustedError{Resource: "epochs", Limit: uint64(tokens.MaxEpoch)}
	}

	r.next = last.Recovered(leases.NewID(), now)
	r.next.RunsLost, r.next.RecoveredAtMs = r.next.Epoch, now.UnixMilli() // a restored table may look intact (O5)
	if !r.Rules.On(rules.RecoveryTakeover) {
		r.next.Mode = authority.Fallback
		r.next.Epoch = r.next.Epoch + 1
	}

	_, err = authority.DecodeRoot(r.next.Encode())
	if invalid, ok := errors.AsType[*leases.InvalidError](err); ok {
		err = invalid
	}
	return r.next, err
}

// Apply writes the registers. After an error, plan and apply again.
func (r *Recovery) Apply(ctx context.Context, s arbiter.Store) error {
	if r.Rules.On(rules.RecoverySeals) { // this stops a member that still serves an old fallback epoch (S86)
		sealed := table.EncodeShard(table.Shard{Epoch: r.next.RaftEpoch})
		seal := func(ctx context.Context, key string) error { return r.replace(ctx, s, key, sealed) }
		if err := forShards(ctx, r.next, seal); err != nil {
			return err
		}
	}
	return r.replace(ctx, s, authority.RootKey, r.next.Encode())
}

// replace writes a register with a version above all earlier ones, so that no delayed write matches.
func (r *Recovery) replace(ctx context.Context, s arbiter.Store, key string, data []byte) error {
	w := arbiter.Write{Nonce: arbiter.NewNonce(), Data: data, Version: arbiter.Version(r.next.RaftEpoch) * generation}
	for {
		reg, err := s.Load(ctx, key)
		if err == nil && reg.Version == w.Version && bytes.Equal(reg.Data, data) {
			return nil // from an interrupted attempt
		} else if err == nil && reg.Version >= w.Version {
			return errs.Errorf(leases.ErrInvalid, "register %s is from a recovery in epoch %d or later; "+
				"pass a newer copy of the root register, or a higher --last-epoch", key, reg.Version/generation)
		}
		reg, err = orDamaged(reg, err)
		w.Replaces = reg.Nonce
		if err == nil {
			err = s.CompareAndSwap(ctx, key, reg.Version, w)
		}
		if !errors.Is(err, arbiter.ErrConflict) {
			return err
		}
	}
}
