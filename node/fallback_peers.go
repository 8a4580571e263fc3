package node

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/fallback"
	"github.com/coordd/coordd/internal/protocol/table"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// fallbackPeers implements fallback.Peers.
type fallbackPeers struct{ driver *authorityDriver }

func (p fallbackPeers) Addresses() (self string, others []string) {
	d := p.driver
	self, others = d.cfg.Advertise, d.peerAddresses()
	roundTrips := map[string]time.Duration{}
	if d.arbiterUsable() {
		roundTrips[self] = d.clientCalls.FastestRoundTrip()
	}

	for _, e := range d.dir.Reachable() {
		if !e.NoArbiter && slices.Contains(others, e.Address) {
			roundTrips[e.Address] = e.ArbiterRoundTrip
		}
	}

	best := time.Hour
	for _, t := range roundTrips {
		best = min(best, cmp.Or(t, best)) // an earlier release reports none
	}

	slow := func(address string) bool { return fallback.MuchSlower(roundTrips[address], best) }
	if slow(self) {
		self = ""
	}
	return self, slices.DeleteFunc(others, slow)
}

func (p fallbackPeers) Extend(ctx context.Context, address string, ops []table.Op) ([]bool, time.Duration, error) {
	client, err := p.driver.dir.Dial(address)
	if err != nil {
		return nil, 0, err
	}
	resp, err := client.ForwardRenewals(ctx, toForwardRequest(ops))
	return resp.GetRenewed(), time.Duration(resp.GetArbiterRoundTripUs()) * time.Microsecond, err
}

func toForwardRequest(ops []table.Op) *peerv1.ForwardRenewalsRequest {
	var session leases.ID
	req := &peerv1.ForwardRenewalsRequest{}
	for _, op := range ops {
		session = op.Session
		if op.Kind == table.KindReclaim {
			req.Reclaims = append(req.Reclaims, table.AppendOp(nil, op))
		} else {
			renewal := &peerv1.ForwardRenewalsRequest_Renewal{Name: op.Name, Token: uint64(op.Token)}
			req.Leases = append(req.Leases, renewal)
		}
	}

	req.Session = session[:]
	return req
}

func fromForwardRequest(req *peerv1.ForwardRenewalsRequest) (ops []table.Op, err error) {
	session, err := leases.IDFromBytes("session", req.GetSession())
	if err != nil {
		return nil, err
	}

	for _, l := range req.GetLeases() {
		ref := leases.Ref{Name: l.GetName(), Token: tokens.Token(l.GetToken())}
		if err := ref.Validate(); err != nil {
			return nil, err
		}
		ops = append(ops, table.Op{Kind: table.KindRenew, Name: ref.Name, Session: session, Token: ref.Token})
	}

	for _, encoded := range req.GetReclaims() {
		op, err := decodePeerOp(encoded)
		if err != nil {
			return nil, err
		}
		if op.Kind != table.KindReclaim {
			return nil, leases.Invalidf("op", op.Kind, "a reclaim")
		}
		ops = append(ops, op)
	}
	return ops, nil
}

func decodePeerOp(encoded []byte) (table.Op, error) {
	op, _, err := table.DecodeOp(encoded)
	if err != nil {
		return op, errs.Errorf(leases.ErrInvalid, "invalid op: %v", err)
	}
	return op, nil
}
