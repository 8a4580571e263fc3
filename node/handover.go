package node

import (
	"context"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	adminv1 "github.com/coordd/coordd/transport/api/coordd/admin/v1"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
	"github.com/coordd/coordd/transport/server"
)

// AuthorityChange is the result of Handover, Takeover or Adopt.
type AuthorityChange struct {
	Epoch uint32        // the new epoch
	Took  time.Duration // how long grants were paused, as seen by this node
}

// Handover moves authority to the given mode, "fallback" or "raft". After a handover to fallback
// mode, the cluster stays pinned there until a handover to "raft".
func (n *Node) HandOver(ctx context.Context, to string) (AuthorityChange, error) {
	a := n.arbitration
	if !n.governed() {
		return AuthorityChange{}, errNoArbiter()
	}
	ctx, stop := n.ending(ctx)
	defer stop()
	fresh := a.load() // another node may have just moved authority
	before, known := a.root()
	if !fresh && known && string(before.Mode) == to { // no write would reveal that the cache is stale
		return AuthorityChange{}, a.unread()
	}
	began := n.clock.Now()
	switch to {
	case string(authority.Fallback):
		if before.Mode == authority.Fallback {
			return a.hold(ctx)
		}
		answer := make(chan error, 1)
		a.take(func(m *authority.Machine, now clock.Instant) { m.HandOver(now, func(err error) { answer <- err }) })
		err := a.until(ctx, func(m *authority.Machine, now clock.Instant) bool {
			if !m.HandingOver() {
				began = now // grants are not paused yet
			}
			return len(answer) > 0
		})
		if err != nil {
			return AuthorityChange{}, unknown(ctx)
		}
		if err := <-answer; err != nil {
			return AuthorityChange{}, err
		}
	case string(authority.Raft):
		err := a.until(ctx, func(m *authority.Machine, now clock.Instant) bool {
			root, _, _ := m.Root()
			if root.Mode == authority.Fallback {
				began = now // fallback mode is still serving
				if m.Unpin() {
					a.poke()
				}
			}
			return root.Mode == authority.Raft
		})
		if err != nil {
			return AuthorityChange{}, unknown(ctx)
		}
	default:
		return AuthorityChange{}, &leases.InvalidError{Field: "to", Value: clip(to), Want: "fallback or raft"}
	}
	root, _ := a.root()
	return AuthorityChange{Epoch: root.Epoch, Took: n.clock.Now().Sub(began)}, nil
}

// pin prevents the automatic failback of a cluster that is in fallback mode.
func (a *arbitration) hold(ctx context.Context) (AuthorityChange, error) {
	a.take(func(m *authority.Machine, _ clock.Instant) { m.Pin() })
	var root authority.Root
	var grace time.Duration
	err := a.until(ctx, func(m *authority.Machine, now clock.Instant) bool {
		root, _, _ = m.Root()
		grace = m.GraceRemaining(now)
		return root.Pinned || root.Mode != authority.Fallback
	})
	switch {
	case err != nil:
		return AuthorityChange{}, unknown(ctx)
	case !root.Pinned:
		return AuthorityChange{}, &leases.UnavailableError{Reason: "authority changed during the request"}
	case grace > 0:
		return AuthorityChange{}, fmt.Errorf("the cluster is now pinned in fallback mode; %w", &leases.GraceError{Epoch: root.Epoch, Remaining: grace})
	}
	return AuthorityChange{Epoch: root.Epoch}, nil
}

func errNoArbiter() error {
	return &leases.InvalidError{Field: "arbiter", Value: "none", Want: "a cluster with an arbiter: see coordd arbiter adopt"}
}

// Handover implements adminv1.AdminServer.
func (a *admin) Handover(ctx context.Context, req *adminv1.HandoverRequest) (*adminv1.HandoverResponse, error) {
	n := a.node
	if g := n.member(); g != nil && g.raft.State() == raft.Leader || n.leads() != nil {
		c, err := n.HandOver(ctx, req.GetTo())
		return &adminv1.HandoverResponse{Epoch: c.Epoch, PauseMs: server.MillisUp(c.Took)}, err
	}
	leader, err := n.leader()
	if err != nil {
		return nil, err
	}
	resp, err := leader.Handover(ctx, &peerv1.HandoverRequest{ForwardedBy: n.who().ServerID(), To: req.GetTo()})
	return &adminv1.HandoverResponse{Epoch: resp.GetEpoch(), PauseMs: resp.GetPauseMs()}, fromGRPC(err)
}

// Handover handles a forwarded admin request.
func (p *peer) Handover(ctx context.Context, req *peerv1.HandoverRequest) (*peerv1.HandoverResponse, error) {
	if _, err := p.passedOn(ctx, req.GetForwardedBy()); err != nil {
		return nil, err
	}
	c, err := p.node.HandOver(ctx, req.GetTo())
	return &peerv1.HandoverResponse{Epoch: c.Epoch, PauseMs: server.MillisUp(c.Took)}, err
}
