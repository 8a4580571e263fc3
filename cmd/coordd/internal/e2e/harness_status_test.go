package e2e

import (
	"fmt"
	"io"
	"net/http"
	"slices"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/coordd/coordd/internal/protocol/authority"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// This file observes a cluster. It asks each member for its own view over HTTP, which works during
// a partition. A wait fails the test after the cluster's waitTimeout, and logs how long it took.

// noLeader is the index that cluster.leader returns if no member leads.
const noLeader = -1

// status returns a member's view of the cluster, or nil if it does not respond.
func (c *cluster) status(i int) *coorddv1.ClusterStatus {
	c.t.Helper()
	resp, err := c.http.Get(c.url(i) + "/v1/status")
	if err != nil {
		return nil
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	if err != nil {
		return nil
	}

	status := new(coorddv1.StatusResponse)
	if err := protojson.Unmarshal(text, status); err != nil {
		c.t.Fatalf("status of %s: %v in %s", c.nodes[i], err, text)
	}
	return status.GetCluster()
}

// leader returns the index and status of the serving Raft leader, or noLeader. It does not ask the
// excluded members, which may be paused or cut off.
func (c *cluster) leader(except ...int) (int, *coorddv1.ClusterStatus) {
	c.t.Helper()
	for _, i := range c.except(except...) {
		status := c.status(i)
		raftMode := status.GetAuthority() == nil || inMode(status, authority.Raft) // nil without an arbiter
		if status.GetServing() && status.GetLeader() == c.nodes[i] && raftMode {
			return i, status
		}
	}
	return noLeader, nil
}

func inMode(status *coorddv1.ClusterStatus, mode authority.Mode) bool {
	return status.GetAuthority().GetMode() == string(mode)
}

func voters(status *coorddv1.ClusterStatus) int {
	n := 0
	for _, m := range status.GetMembers() {
		if m.GetVoter() {
			n++
		}
	}
	return n
}

// isHealthy reports whether a leader's status lists exactly the members, all as reachable voters.
func (c *cluster) isHealthy(status *coorddv1.ClusterStatus) bool {
	impaired := func(m *coorddv1.Member) bool { return !m.GetVoter() || !m.GetReachable() }
	return len(status.GetMembers()) == c.size && !slices.ContainsFunc(status.GetMembers(), impaired)
}

// waitHealthy waits for a leader whose status is healthy, and returns its index and status.
func (c *cluster) waitHealthy(what string) (int, *coorddv1.ClusterStatus) {
	c.t.Helper()
	return c.waitLeaderWith(what+": all members vote and one serves", c.isHealthy)
}

// waitLeader waits for a leader other than the excluded members, and returns its index and status.
func (c *cluster) waitLeader(what string, except ...int) (int, *coorddv1.ClusterStatus) {
	c.t.Helper()
	return c.waitLeaderWith(what, func(*coorddv1.ClusterStatus) bool { return true }, except...)
}

// waitLeaderWith is waitLeader for a leader whose status satisfies the condition.
func (c *cluster) waitLeaderWith(
	what string, wanted func(*coorddv1.ClusterStatus) bool, except ...int,
) (leader int, status *coorddv1.ClusterStatus) {
	c.t.Helper()
	startTime := time.Now()
	eventually(c.t, c.waitTimeout, what, func() bool {
		leader, status = c.leader(except...)
		return leader != noLeader && wanted(status)
	})

	c.t.Logf("%5.1f s: %s: %s leads in epoch %d, term %d",
		time.Since(startTime).Seconds(), what, c.nodes[leader], status.GetEpoch(), status.GetTerm())
	return leader, status
}

// waitFor waits until the status of each named member satisfies the condition.
func (c *cluster) waitFor(what string, nodes []string, wanted func(*coorddv1.ClusterStatus) bool) {
	c.t.Helper()
	c.waitEach(what, nodes, func(i int) bool {
		status := c.status(i)
		return status != nil && wanted(status)
	})
}

// waitFallback waits until the named members serve in fallback mode.
func (c *cluster) waitFallback(nodes ...string) {
	c.t.Helper()
	c.waitFor(fmt.Sprintf("%v serve in fallback mode", nodes), nodes, func(status *coorddv1.ClusterStatus) bool {
		return status.GetServing() && inMode(status, authority.Fallback)
	})
}

// waitGraceEnd is like waitFallback, but also waits for the end of the grace period.
func (c *cluster) waitGraceEnd(nodes ...string) {
	c.t.Helper()
	c.waitFor(fmt.Sprintf("the grace period has ended on %v", nodes), nodes, func(status *coorddv1.ClusterStatus) bool {
		return status.GetServing() && inMode(status, authority.Fallback) && status.GetAuthority().GetGraceDone()
	})
}

// waitReady waits until all members pass /readyz.
func (c *cluster) waitReady() {
	c.t.Helper()
	c.waitEach("every member is ready", c.nodes, func(i int) bool {
		resp, err := c.http.Get(c.url(i) + "/readyz")
		if err != nil {
			return false
		}
		resp.Body.Close()
		return resp.StatusCode == http.StatusOK
	})
}

// waitEach waits until one round of polls finds the condition true for all of the named members.
func (c *cluster) waitEach(what string, nodes []string, isTrue func(member int) bool) {
	c.t.Helper()
	startTime := time.Now()
	eventually(c.t, c.waitTimeout, what, func() bool {
		return !slices.ContainsFunc(c.indexes(nodes), func(i int) bool { return !isTrue(i) })
	})
	c.t.Logf("%5.1f s: %s", time.Since(startTime).Seconds(), what)
}
