package node_test

import (
	"context"
	"testing"
	"time"

	adminv1 "github.com/coordd/coordd/internal/rpc/api/coordd/admin/v1"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
)

func (o operator) raiseEpoch(to uint32) (*adminv1.RaiseEpochResponse, error) {
	ctx, cancel := context.WithTimeout(o.t.Context(), 20*time.Second)
	defer cancel()
	resp, err := o.client.RaiseEpoch(ctx, &adminv1.RaiseEpochRequest{To: to})
	return resp, wire.FromGRPC(err)
}

// Any member accepts the request, which is idempotent. Held leases keep their tokens.
func TestRaiseEpoch(t *testing.T) {
	t.Parallel()
	configs := threeConfigs(t)
	var nodes []*node.Node
	for _, c := range configs {
		nodes = append(nodes, start(t, c))
	}
	leader, follower, _ := roles(nodes, waitAllVoters(t, nodes...))
	h := holderOf(t, nodes[leader])
	held, err := h.acquire("held", 0)
	if err != nil {
		t.Fatal(err)
	}
	o := operatorOf(t, configs[follower])
	current, err := o.raiseEpoch(0)
	if err != nil || current.GetEpoch() != 1 || current.GetPreviousEpoch() != 1 ||
		current.GetNextToken() != uint64(held.Token)+1 {
		t.Errorf("query: got %v, %v, want epoch 1 and the token after %v", current, err, held.Token)
	}
	for i, c := range []struct {
		at                int
		to, before, epoch uint32
	}{
		{follower, 300, 1, 300},
		{follower, 300, 300, 300},
		{leader, 299, 300, 300},
		{leader, node.MaxRequestedEpoch, 300, node.MaxRequestedEpoch},
	} {
		r, err := operatorOf(t, configs[c.at]).raiseEpoch(c.to)
		if err != nil || r.GetEpoch() != c.epoch || r.GetPreviousEpoch() != c.before ||
			r.GetNextToken() < uint64(c.epoch)<<32+1 {
			t.Errorf("%d, raised to %d: got %v, %v, want from %d to %d", i, c.to, r, err, c.before, c.epoch)
		}
	}
	free, err := h.acquire("free", 0)
	if err != nil || free.Token.Epoch() != node.MaxRequestedEpoch {
		t.Errorf("got token %v, %v, want one of epoch %d", free.Token, err, node.MaxRequestedEpoch)
	}
	if errs, err := h.session.Renew(t.Context(), []leases.Ref{held}); err != nil || errs[0] != nil {
		t.Errorf("renew the earlier lease: got %v, %v", errs, err)
	}
	_, err = o.raiseEpoch(node.MaxRequestedEpoch + 1)
	checkInvalid(t, "raise above the limit", err, "epoch", "1048576", "1 to 1048575")
}

func TestRaiseEpochFailsWithoutQuorum(t *testing.T) {
	t.Parallel()
	configs := threeConfigs(t)
	var nodes []*node.Node
	for _, c := range configs {
		nodes = append(nodes, start(t, c))
	}
	leader, second, third := roles(nodes, waitAllVoters(t, nodes...))
	stop(t, nodes[second])
	stop(t, nodes[third])
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
	defer cancel()
	_, err := operatorOf(t, configs[leader]).client.RaiseEpoch(ctx, &adminv1.RaiseEpochRequest{To: 2})
	if err := wire.FromGRPC(err); !isIndeterminate(err) {
		t.Errorf("got %v, want an indeterminate error", err)
	}
}
