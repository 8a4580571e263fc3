package registers

import (
	"context"
	"errors"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/proof"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/version"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/table"
	"github.com/coordd/coordd/tokens"
)

// ErrNoRecord means that the arbiter has neither a root register nor its backup.
var ErrNoRecord = errors.New("the arbiter has no record of this cluster")

var errChanged = &leases.UnavailableError{Reason: "the cluster changed during the recovery"}

// Recovery rebuilds a cluster's registers in a higher epoch. Members may be running. Set the fields,
// then call Plan and Apply.
type Recovery struct {
	Store arbiter.Store
	Name  string // of the cluster
	// Known is what the operator knows. Its epoch and TTL ceiling are lower limits for the recorded
	// ones. The rest is used if there is no record, provided that it has an epoch and candidates.
	Known authority.Root
	Rules rules.Set

	backup   arbiter.Register
	next     authority.Root
	recorded bool
}

// Recorded reports whether Plan found a record of the cluster.
func (r *Recovery) Recorded() bool { return r.recorded }

// Plan returns the new root register without changing anything. now is the time of the recovery.
func (r *Recovery) Plan(ctx context.Context, now time.Time) (_ authority.Root, err error) {
	if r.backup, err = orDamaged(r.Store.Load(ctx, backupKey(r.Name))); err != nil {
		return r.next, err
	}
	reg, err := orDamaged(r.Store.Load(ctx, authority.RootKey(r.Name)))
	if err != nil {
		return r.next, err
	}
	last, _ := authority.DecodeRoot(r.backup.Data)
	if root, err := authority.DecodeRoot(reg.Data); err == nil &&
		(last.Epoch == 0 || root.Cluster == last.Cluster && root.Revision >= last.Revision) {
		last = root
	}
	switch r.recorded = last.Epoch != 0; {
	case !r.recorded && (r.Known.Epoch == 0 || len(r.Known.Candidates) == 0):
		return r.next, ErrNoRecord
	case !r.recorded:
		if last = r.Known; last.Cluster.IsZero() {
			last.Cluster = leases.NewID()
		}
		last.ProofKey = proof.NewKey()
	case !r.Known.Cluster.IsZero() && r.Known.Cluster != last.Cluster:
		return r.next, r.foreignError(last.Cluster)
	}
	if err := version.Current().Check("the cluster in the arbiter", last.Level); err != nil {
		return r.next, err
	}
	last.Epoch, last.CeilingMs = max(last.Epoch, r.Known.Epoch), max(last.CeilingMs, r.Known.CeilingMs)
	if last.Epoch > tokens.MaxEpoch-2*authority.RecoveryEpochs {
		return r.next, &leases.ExhaustedError{Resource: "epochs", Limit: uint64(tokens.MaxEpoch)}
	}
	r.next = last.Recovered(leases.NewID(), now)
	r.next.Revision = arbiter.Version(r.next.Epoch) * generation
	r.next.RunsLost, r.next.RecoveredAtMs = r.next.Epoch, now.UnixMilli() // a restored table may look intact (O5)
	if !r.Rules.On(rules.RecoveryTakeover) {
		r.next.Mode, r.next.Epoch = authority.Fallback, r.next.Epoch+1
	}
	if _, err := authority.DecodeRoot(r.next.Encode()); err != nil {
		if invalid, ok := errors.AsType[*leases.InvalidError](err); ok {
			err = invalid
		}
		return r.next, err
	}
	return r.next, r.checkOwn(reg)
}

// checkOwn returns an error unless the recovery may overwrite a root register.
func (r *Recovery) checkOwn(reg arbiter.Register) error {
	if len(reg.Data) == 0 {
		return nil
	}
	root, err := authority.DecodeRoot(reg.Data)
	if err == nil && root.Cluster != r.next.Cluster {
		return r.foreignError(root.Cluster)
	}
	return err
}

func (r *Recovery) foreignError(id leases.ID) error {
	return errs.Errorf(authority.ErrForeign,
		"%v: cluster %v uses this name; "+
			"if it was started by mistake, stop its members and delete the items that have its ID (%s, %s)",
		authority.ErrForeign, id, authority.RootKey(r.Name), backupKey(r.Name))
}

// Apply writes the registers. After an error, plan and apply again.
func (r *Recovery) Apply(ctx context.Context) error {
	// The backup comes first, so that members can no longer change what the plan relies on.
	w := arbiter.Write{Nonce: arbiter.NewNonce(), Replaces: r.backup.Nonce, Data: r.next.Encode()}
	if err := r.Store.CompareAndSwap(ctx, backupKey(r.Name), r.backup.Version, w); errors.Is(err, arbiter.ErrConflict) {
		return errChanged
	} else if err != nil {
		return err
	}
	// Sealing stops members that still serve an old fallback epoch (S86).
	sealed := table.EncodeShard(table.Shard{Epoch: r.next.RaftEpoch})
	for i := uint32(0); r.Rules.On(rules.RecoverySeals) && i < r.next.Params.Shards.Count; i++ {
		if err := r.replace(ctx, authority.ShardKey(r.Name, r.next.Cluster, i), sealed); err != nil {
			return err
		}
	}
	if err := r.replace(ctx, shardsKey(r.Name, r.next.Cluster), nil); err != nil {
		return err
	}
	if err := r.replace(ctx, authority.RootKey(r.Name), w.Data); err != nil {
		return err
	}
	// This keeps a member with a mistyped name from starting the first cluster. An error must not repeat the recovery.
	_ = arbiter.MarkUsed(ctx, r.Store, r.Name)
	return nil
}

// replace writes a register with a version above all earlier ones, so that no delayed write matches.
func (r *Recovery) replace(ctx context.Context, key string, data []byte) error {
	w := arbiter.Write{Nonce: arbiter.NewNonce(), Data: data, Version: r.next.Revision}
	for {
		reg, err := r.Store.Load(ctx, key)
		if err == nil && reg.Version >= w.Version {
			return errChanged // by a later recovery
		}
		if reg, err = orDamaged(reg, err); err == nil && key == authority.RootKey(r.Name) {
			err = r.checkOwn(reg)
		}
		if w.Replaces = reg.Nonce; err == nil {
			err = r.Store.CompareAndSwap(ctx, key, reg.Version, w)
		}
		if !errors.Is(err, arbiter.ErrConflict) {
			return err
		}
	}
}
