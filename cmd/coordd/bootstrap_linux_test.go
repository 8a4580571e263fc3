package main

import (
	"testing"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/testing/tier"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

func testConcurrentNodesBootstrapOneCluster(t *testing.T) {
	for _, name := range []string{"a", "b", "c", "d", "e"}[:tier.Size(2, 5)] {
		t.Run(name, func(t *testing.T) {
			q := newTwoSites(t, arbiterTable(t, quickSettings...)).startAll()
			_, leading := q.leader()
			q.waitFor("all belong to the leader's cluster and group", q.nodes, func(c *coorddv1.ClusterStatus) bool {
				return c.GetCluster() == leading.GetCluster() && c.GetLeader() == leading.GetLeader() &&
					len(c.GetMembers()) == len(q.nodes)
			})
			q.wantChanges(authority.Bootstrap, authority.Imported)
			if got := command(t, "run", "--addr", q.addrs[0], "job", "true"); got != (result{}) {
				t.Errorf("got %+v, want success", got)
			}
			q.checkAlive()
		})
	}
}
