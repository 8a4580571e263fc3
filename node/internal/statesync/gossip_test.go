package statesync

import (
	"slices"
	"testing"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/node/internal/gossip"
)

func TestGossipIgnoresNonMembers(t *testing.T) {
	n := &fakeNode{name: "n1"}
	g := newSyncer(t, n).gossip
	hints := []gossip.Hint{
		{Name: "n2", ServerID: "n2.1", Address: "10.0.0.2:2"},
		{Name: "n4", ServerID: "n4.1", Address: "10.0.0.4:4"}, // not a member
		{Name: "n5", ServerID: "n2.1", Address: "10.0.0.5:5"}, // another member's ID
	}
	g.recordAddresses(hints, n.Members())
	if want := []identity.Member{{ServerID: "n2.1", Address: "10.0.0.2:2"}}; !slices.Equal(n.hints, want) {
		t.Errorf("got hints %v, want %v", n.hints, want)
	}
}
