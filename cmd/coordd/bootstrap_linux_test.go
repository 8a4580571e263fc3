package main

import (
	"testing"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/testing/tier"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

func testConcurrentNodesBootstrapOneCluster(t *testing.T) {
	at := arbiterTable(t)
	for i, name := range []string{"a", "b", "c", "d", "e"}[:tier.Size(2, 5)] {
		t.Run(name, func(t *testing.T) {
			setenv(t, "COORDD_ARBITER_NAME", name)
			if i > 0 {
				got := command(t, "arbiter", "init", "--endpoint", at.endpoint, "--allow-cluster", name)
				if got.code != 0 {
					t.Fatalf("got %+v, want a further cluster to be allowed", got)
				}
			}
			q := newTwoSites(t, at).startAll()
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
