package node

import (
	"context"
	"errors"
	"slices"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/registers"
)

// checkBootstrap follows a read that found no root register. It fails if a node without data would create a
// second cluster. It returns the root register if another node has just created it.
func (a *authorityDriver) checkBootstrap() (root arbiter.Register, _ error) {
	if !a.local.identity().Cluster.IsZero() {
		return root, nil
	}
	ctx, cancel := a.callContext()
	defer cancel()
	refused := a.claimName(ctx)
	if errors.Is(refused, arbiter.ErrNameUsed) {
		if root, err := a.store.Load(ctx, a.key); err != nil || root.Version > 0 {
			return root, err
		}
	} else if refused == nil {
		refused = a.checkOtherClusters()
	}
	return root, refused
}

// claimName fails unless this node may create a cluster with its arbiter name.
func (a *authorityDriver) claimName(ctx context.Context) error {
	if !a.cfg.Temporary {
		return arbiter.ClaimBootstrap(ctx, a.cfg.Arbiter, a.cfg.ArbiterName)
	}
	if err := arbiter.CheckBootstrap(ctx, a.cfg.Arbiter, a.cfg.ArbiterName); !errors.Is(err, arbiter.ErrNameUnknown) {
		return err
	}
	return nil
}

// checkOwnName follows a read of the root register. It returns an error if that only seems lost or foreign, because
// the node has the wrong arbiter name. The usual advice would then split its cluster, or move it to another.
func (a *authorityDriver) checkOwnName(reg arbiter.Register, loadErr error) error {
	own := a.local.identity().Cluster
	if _, known := a.root(); known || own.IsZero() {
		return nil
	}
	root, err := authority.DecodeRoot(reg.Data)
	if foreign := err == nil && root.Cluster != own; !foreign && !errors.Is(loadErr, arbiter.ErrDamaged) {
		return nil
	}
	ctx, cancel := a.callContext()
	defer cancel()
	if name, _ := registers.OtherName(ctx, a.cfg.Arbiter, own, a.cfg.ArbiterName); name != "" {
		return errs.Errorf(nil, "%s belongs to the cluster %q, not to %q; correct --arbiter-name",
			a.cfg.Name, name, a.cfg.ArbiterName)
	}
	return nil
}

// checkJoin is checkOtherClusters for a node without data that has found a cluster which does not list it.
func (a *authorityDriver) checkJoin(reg arbiter.Register) error {
	if !a.local.identity().Cluster.IsZero() || a.mayJoin.Load() {
		return nil
	}
	var err error
	if root, _ := authority.DecodeRoot(reg.Data); !slices.ContainsFunc(root.Members, a.isSelf) {
		err = a.checkOtherClusters()
	}
	a.mayJoin.Store(err == nil)
	return err
}

func (a *authorityDriver) isSelf(m authority.Member) bool {
	return m.Name == a.cfg.Name && m.Address == a.cfg.Advertise
}

// errOtherCluster means that the node seems to have the wrong arbiter name.
var errOtherCluster = errs.Errorf(arbiter.ErrUnreachable, "member of another cluster")

// checkOtherClusters fails if a running cluster in the same arbiter has a member with this node's name and address.
// Its new clients would otherwise reach the wrong cluster here, and repeat its jobs.
func (a *authorityDriver) checkOtherClusters() error {
	ctx, cancel := a.callContext()
	names, err := arbiter.Clusters(ctx, a.cfg.Arbiter)
	cancel()
	for _, name := range names {
		if name == a.cfg.ArbiterName {
			continue
		}
		ctx, cancel := a.callContext()
		reg, _ := a.arbiter.Load(ctx, authority.RootKey(name)) // this node may have no right to read it
		cancel()
		root, _ := authority.DecodeRoot(reg.Data)
		isRunning := func(m authority.Member) bool {
			resp, _ := a.joiner.prober.hello(m.Address)
			cluster, _ := parseID(resp.GetCluster())
			return cluster == root.Cluster
		}
		if slices.ContainsFunc(root.Members, a.isSelf) && slices.ContainsFunc(root.Members, isRunning) {
			return errs.Errorf(errOtherCluster, "%s is a member of the running cluster %q, not of %q; "+
				"correct --arbiter-name, or run coordd remove there", a.cfg.Name, name, a.cfg.ArbiterName)
		}
	}
	return err
}
