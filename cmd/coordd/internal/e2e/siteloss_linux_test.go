package e2e

import (
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
)

// jobCount makes the lease name of each job unique.
var jobCount atomic.Int64

// jobArgs returns the arguments that run a script under a new lease, using the nodes in that order.
func (d *cluster) jobArgs(nodes []string, script string, flags ...string) []string {
	args := []string{"run", fmt.Sprint("job", jobCount.Add(1)), "--timeout", changeTimeout.String()}
	return d.clientArgs(nodes, slices.Concat(args, flags, []string{"--", "sh", "-c", script})...)
}

// startJobs starts jobs at evenly spaced phases of the renewal interval. Outside the soak tier it
// starts one, whose fresh lease leaves time for the machine to stall.
func (d *cluster) startJobs(nodes []string) (jobs []*process) {
	d.t.Helper()
	n := tier.Size(1, 8)
	for i := range n {
		if i > 0 {
			d.wantRunning(jobs, time.Now().Add(timing.RenewInterval(leases.DefaultTTL)/time.Duration(n)))
		}
		first := i % len(nodes)
		jobs = append(jobs,
			launch(d.t, d.jobArgs(slices.Concat(nodes[first:], nodes[:first]), "echo started; exec sleep 900")...))
	}
	for _, job := range jobs {
		job.waitOutput("started", changeTimeout)
	}
	return jobs
}

// wantGrant acquires a free name. In the soak tier, that must succeed within 10 s of the fault.
func (d *cluster) wantGrant(nodes []string, fault time.Time, flags ...string) {
	d.t.Helper()
	got := command(d.t, d.jobArgs(nodes, "true", flags...)...)
	took, limit := time.Since(fault), tier.Size(changeTimeout, 10*time.Second)
	if d.t.Logf("%5.1f s: a free name was granted", took.Seconds()); got.code != 0 || took > limit {
		d.t.Errorf("got %+v after %v, want a grant within %v", got, took, limit)
	}
}

// wantRunning fails the test if a job ends before the given time.
func (d *cluster) wantRunning(jobs []*process, until time.Time) {
	d.t.Helper()
	sampleUntil(until, 50*time.Millisecond, func() {
		for _, job := range jobs {
			if job.exited() {
				d.t.Fatalf("%s ended: %s", job.args[1], job.out.String())
			}
		}
	})
}

// siteLoss describes the loss of one site.
type siteLoss struct {
	leader bool // lose the leader's site
	silent bool // drop its traffic instead of killing its nodes
}

func (s siteLoss) test(t *testing.T) {
	d := startCluster(t, deployment(t, arbiterTable(t)))
	lost, other := eastNodes, westNodes
	if leader, _ := d.waitLeader("the cluster serves"); slices.Contains(lost, d.nodes[leader]) != s.leader {
		lost, other = other, lost
	}
	nodes := slices.Concat(lost, other)
	d.wantGrant(nodes, time.Now(), "--ttl", leases.MaxTTL.String()) // a full grace period now takes minutes
	jobs := d.startJobs(nodes)

	fault := time.Now()
	if s.silent {
		d.network.partition(lost, append([]string{anyClient, theArbiter}, other...)...)
	} else {
		d.kill(d.indexes(lost)...)
	}
	d.wantGrant(nodes, fault)
	d.wantRunning(jobs, fault.Add(leases.DefaultTTL))
}

// TestTwoSites covers the remaining case.
func TestJobsSurviveSiteLossAtDefaults(t *testing.T) {
	tier.Require(t, tier.Soak)
	t.Run("leader killed", siteLoss{leader: true}.test)
	t.Run("followers killed", siteLoss{}.test)
	t.Run("followers cut off", siteLoss{silent: true}.test)
}

func TestJobsSurvivePartitionAtDefaults(t *testing.T) {
	tier.Require(t, tier.Soak)
	d := startCluster(t, deployment(t, arbiterTable(t)))
	east, west := d.startJobs(eastNodes), d.startJobs(westNodes)

	fault := time.Now()
	d.network.partition(eastNodes, westNodes...)
	d.wantGrant(eastNodes, fault)
	d.wantGrant(westNodes, fault)
	d.wantRunning(slices.Concat(east, west), fault.Add(90*time.Second))
	d.wantChanges(authority.Bootstrap, authority.Imported, authority.Takeover)
	d.wantGrant(eastNodes, time.Now())

	d.kill(d.indexes(eastNodes)...)
	d.wantGrant(westNodes, time.Now())
	d.wantRunning(west, time.Now().Add(node.DefaultRebootstrapAfter))
	d.waitLeader("the survivors have formed a group")
	d.wantRunning(west, time.Now().Add(leases.DefaultTTL))
}
