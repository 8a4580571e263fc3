package node_test

import (
	"context"
	"testing"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
	adminv1 "github.com/coordd/coordd/transport/api/coordd/admin/v1"
)

func (o operator) raises(to uint32) (*adminv1.RaiseEpochResponse, error) {
	ctx, cancel := context.WithTimeout(o.t.Context(), 20*time.Second)
	defer cancel()
	resp, err := o.client.RaiseEpoch(ctx, &adminv1.RaiseEpochRequest{To: to})
	return resp, transport.FromGRPC(err)
}

// Whichever member is asked, what is granted from then on has the epoch, and what is held
// keeps its token. Done twice, the second time changes nothing.
func TestRaiseEpoch(t *testing.T) {
	configs := site(t)
	var nodes []*node.Node
	for _, c := range configs {
		nodes = append(nodes, start(t, c))
	}
	leader, by, _ := rank(nodes, allVote(t, nodes...))
	h := holderOf(t, nodes[leader])
	held, err := h.want("held", 0)
	if err != nil {
		t.Fatal(err)
	}
	o := operatorOf(t, configs[by])
	asked, err := o.raises(0)
	if err != nil || asked.GetEpoch() != 1 || asked.GetPreviousEpoch() != 1 || asked.GetNextToken() != uint64(held.Token)+1 {
		t.Errorf("just asked: got %v, %v, want epoch 1 and the token after %v", asked, err, held.Token)
	}
	for i, c := range []struct {
		at                int
		to, before, epoch uint32
	}{{by, 300, 1, 300}, {by, 300, 300, 300}, {leader, 299, 300, 300}, {leader, node.MaxRequestedEpoch, 300, node.MaxRequestedEpoch}} {
		r, err := operatorOf(t, configs[c.at]).raises(c.to)
		if err != nil || r.GetEpoch() != c.epoch || r.GetPreviousEpoch() != c.before || r.GetNextToken() < uint64(c.epoch)<<32+1 {
			t.Errorf("%d, raised to %d: got %v, %v, want from %d to %d", i, c.to, r, err, c.before, c.epoch)
		}
	}
	free, err := h.want("free", 0)
	if err != nil || free.Token.Epoch() != node.MaxRequestedEpoch {
		t.Errorf("got token %v, %v, want one of epoch %d", free.Token, err, node.MaxRequestedEpoch)
	}
	if errs, err := h.session.Renew(t.Context(), []leases.Ref{held}); err != nil || errs[0] != nil {
		t.Errorf("renew what was held before: got %v, %v", errs, err)
	}
	_, err = o.raises(node.MaxRequestedEpoch + 1)
	refused(t, "raise beyond the bound", err, "epoch", "1048576", "1 to 1048575")
}

// Without a quorum nothing is raised, and nothing told that it were.
func TestRaiseEpochWithoutQuorum(t *testing.T) {
	configs := site(t)
	var nodes []*node.Node
	for _, c := range configs {
		nodes = append(nodes, start(t, c))
	}
	leader, second, third := rank(nodes, allVote(t, nodes...))
	stop(t, nodes[second])
	stop(t, nodes[third])
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
	defer cancel()
	_, err := operatorOf(t, configs[leader]).client.RaiseEpoch(ctx, &adminv1.RaiseEpochRequest{To: 2})
	if err := transport.FromGRPC(err); !nothingKnown(err) {
		t.Errorf("got %v, want that nothing is known", err)
	}
}
