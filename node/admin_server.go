package node

import (
	"context"
	"fmt"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/authority"
	adminv1 "github.com/coordd/coordd/internal/rpc/api/coordd/admin/v1"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/directory"
	"github.com/coordd/coordd/node/internal/gossip"
	"github.com/coordd/coordd/tokens"
)

// adminServer serves the admin API. Followers forward cluster-wide requests to the leader.
type adminServer struct {
	adminv1.UnimplementedAdminServer
	*env
	dir       *directory.Directory
	local     *localMember
	driver    *authorityDriver
	members   *membership
	lessors   *lessorManager
	backend   *localBackend
	authority *authorityAdmin
}

// Remove implements adminv1.AdminServer.
func (a *adminServer) Remove(ctx context.Context, req *adminv1.RemoveRequest) (*adminv1.RemoveResponse, error) {
	g := a.local.leadingGroup()
	if g == nil {
		resp, err := a.toLeader(ctx, &peerv1.AdminRequest{Remove: req})
		return resp.GetRemove(), err
	}
	id, err := a.members.remove(ctx, g, req.GetName(), req.GetForce())
	return &adminv1.RemoveResponse{ServerId: id}, err
}

// TransferLeadership implements adminv1.AdminServer.
func (a *adminServer) TransferLeadership(
	ctx context.Context, req *adminv1.TransferLeadershipRequest,
) (*adminv1.TransferLeadershipResponse, error) {
	g := a.local.leadingGroup()
	if g == nil {
		resp, err := a.toLeader(ctx, &peerv1.AdminRequest{TransferLeadership: req})
		return resp.GetTransferLeadership(), err
	}
	name, err := a.members.transferLeadership(ctx, g, req.GetTo())
	return &adminv1.TransferLeadershipResponse{Leader: name}, err
}

// Break implements adminv1.AdminServer.
func (a *adminServer) Break(ctx context.Context, req *adminv1.BreakRequest) (*adminv1.BreakResponse, error) {
	b, err := a.backend.breakLease(ctx, leases.Ref{Name: req.GetName(), Token: tokens.Token(req.GetToken())},
		req.GetNow())
	if redirect, ok := err.(*leases.NotLeaderError); ok { // to the leader or the delegate
		resp, err := a.forward(ctx, redirect, &peerv1.AdminRequest{Break: req})
		return resp.GetBreak(), err
	}
	return &adminv1.BreakResponse{Ended: b.Ended, MaxRemainingMs: server.MillisUp(b.MaxRemaining)}, err
}

// GossipKeys implements adminv1.AdminServer.
func (a *adminServer) GossipKeys(
	_ context.Context, req *adminv1.GossipKeysRequest,
) (*adminv1.GossipKeysResponse, error) {
	var change func(*gossip.Keyring) error
	switch to := req.GetChange().(type) {
	case *adminv1.GossipKeysRequest_Add:
		change = func(k *gossip.Keyring) error { return k.Add(to.Add) }
	case *adminv1.GossipKeysRequest_Use:
		change = func(k *gossip.Keyring) error { return withKey(k, to.Use, k.Use) }
	case *adminv1.GossipKeysRequest_Remove:
		change = func(k *gossip.Keyring) error { return withKey(k, to.Remove, k.Remove) }
	}

	keys, err := a.changeGossipKeys(change)
	return &adminv1.GossipKeysResponse{Keys: keys}, err
}

// changeGossipKeys applies an optional change to the keyring and its file. It returns the
// fingerprints of all keys.
func (a *adminServer) changeGossipKeys(change func(*gossip.Keyring) error) ([]string, error) {
	if a.cfg.Gossip == "" || a.cfg.gossipKeys == nil {
		return nil, errs.Errorf(leases.ErrInvalid, "the member has no keyring; start it with --gossip-keyring")
	}

	keys := a.cfg.gossipKeys
	path := a.cfg.GossipKeyring
	if change != nil {
		if err := change(keys); err != nil {
			return nil, err
		}
		if err := keys.Save(path); err != nil {
			return nil, fmt.Errorf("the key change applies only until restart; update the keyring file by hand: %w",
				err)
		}
		a.log.Info("changed gossip keys", "keys", keys.Fingerprints())
	}
	return keys.Fingerprints(), nil
}

// withKey calls f with the key that has the given fingerprint.
func withKey(k *gossip.Keyring, fingerprint string, f func([]byte) error) error {
	key, err := k.Lookup(fingerprint)
	if err != nil {
		return err
	}
	return f(key)
}

// toLeader forwards a request to the leader.
func (a *adminServer) toLeader(ctx context.Context, req *peerv1.AdminRequest) (*peerv1.AdminResponse, error) {
	if root, _ := a.driver.root(); root.Mode == authority.Fallback && a.lessors.active() != nil {
		return nil, errs.Errorf(leases.ErrUnavailable,
			"the cluster is in fallback mode; retry after the failback (see coordd status)")
	}
	err := a.lessors.notServing()
	if redirect, ok := err.(*leases.NotLeaderError); ok {
		return a.forward(ctx, redirect, req)
	}
	return nil, err
}

// forward follows a redirect, unless the request has already been forwarded.
func (a *adminServer) forward(
	ctx context.Context, to *leases.NotLeaderError, req *peerv1.AdminRequest,
) (*peerv1.AdminResponse, error) {
	if to.Leader == "" || ctx.Value(forwardedKey{}) != nil {
		return nil, to
	}
	client, err := a.dir.Dial(to.Leader)
	if err != nil {
		return nil, err
	}
	req.ForwardedBy = a.local.identity().ServerID()
	resp, err := client.Admin(ctx, req)
	return resp, wire.FromGRPC(err)
}

// forwardedKey marks the context of a request from another member.
type forwardedKey struct{}

// serveForwarded handles a request that another member has forwarded.
func (a *adminServer) serveForwarded(
	ctx context.Context, req *peerv1.AdminRequest,
) (_ *peerv1.AdminResponse, err error) {
	ctx, resp := context.WithValue(ctx, forwardedKey{}, true), &peerv1.AdminResponse{}
	switch {
	case req.Remove != nil:
		resp.Remove, err = a.Remove(ctx, req.Remove)
	case req.TransferLeadership != nil:
		resp.TransferLeadership, err = a.TransferLeadership(ctx, req.TransferLeadership)
	case req.Break != nil:
		resp.Break, err = a.Break(ctx, req.Break)
	case req.Handover != nil:
		resp.Handover, err = a.Handover(ctx, req.Handover)
	case req.Adopt != nil:
		resp.Adopt, err = a.Adopt(ctx, req.Adopt)
	case req.RaiseEpoch != nil:
		resp.RaiseEpoch, err = a.RaiseEpoch(ctx, req.RaiseEpoch)
	default:
		err = errs.Errorf(leases.ErrInvalid, "%s does not know this admin request; upgrade it", a.cfg.Name)
	}
	return resp, err
}

// Handover implements adminv1.AdminServer.
func (a *adminServer) Handover(ctx context.Context, req *adminv1.HandoverRequest) (*adminv1.HandoverResponse, error) {
	if req.GetForce() {
		if req.GetTo() != string(authority.Raft) {
			return nil, errs.Errorf(leases.ErrInvalid, "force applies only to a failover to raft")
		}
		c, err := a.authority.ForceFailback(ctx)
		return &adminv1.HandoverResponse{Epoch: c.Epoch, PauseMs: server.MillisUp(c.Took)}, err
	}
	if a.local.leadingGroup() == nil && a.lessors.active() == nil {
		resp, err := a.toLeader(ctx, &peerv1.AdminRequest{Handover: req})
		return resp.GetHandover(), err
	}

	c, err := a.authority.Handover(ctx, req.GetTo())
	return &adminv1.HandoverResponse{Epoch: c.Epoch, PauseMs: server.MillisUp(c.Took)}, err
}

// Takeover implements adminv1.AdminServer.
func (a *adminServer) Takeover(ctx context.Context, _ *adminv1.TakeoverRequest) (*adminv1.TakeoverResponse, error) {
	c, err := a.authority.Takeover(ctx)
	return &adminv1.TakeoverResponse{Epoch: c.Epoch}, err
}

// RaiseEpoch implements adminv1.AdminServer.
func (a *adminServer) RaiseEpoch(
	ctx context.Context, req *adminv1.RaiseEpochRequest,
) (*adminv1.RaiseEpochResponse, error) {
	if a.local.leadingGroup() == nil && a.lessors.active() == nil {
		resp, err := a.toLeader(ctx, &peerv1.AdminRequest{RaiseEpoch: req})
		return resp.GetRaiseEpoch(), err
	}
	r, err := a.authority.RaiseEpoch(ctx, req.GetTo())
	return &adminv1.RaiseEpochResponse{Epoch: r.Epoch, PreviousEpoch: r.Before, NextToken: uint64(r.Next)}, err
}

// Adopt implements adminv1.AdminServer.
func (a *adminServer) Adopt(ctx context.Context, req *adminv1.AdoptRequest) (*adminv1.AdoptResponse, error) {
	if a.local.leadingGroup() == nil {
		resp, err := a.toLeader(ctx, &peerv1.AdminRequest{Adopt: req})
		return resp.GetAdopt(), err
	}
	c, err := a.authority.Adopt(ctx)
	return &adminv1.AdoptResponse{Epoch: c.Epoch}, err
}
