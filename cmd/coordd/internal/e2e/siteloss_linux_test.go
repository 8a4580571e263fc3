package e2e

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
)

// deployment is a two-site cluster with disks, mutual TLS and the default settings.
type deployment struct {
	*twoSites
	client certFiles
	names  int // lease names used so far
}

func startDeployment(t *testing.T) *deployment {
	t.Helper()
	d := newDeployment(t, arbiterTable(t))
	d.startAll()
	return d
}

// newDeployment returns a deployment whose nodes are not started yet.
func newDeployment(t *testing.T, at table) *deployment {
	t.Helper()
	ca, q := newCertAuthority(t), newTwoSites(t, at)
	q.dataDir, q.settings = t.TempDir(), func(i int) []string { return ca.issue(q.nodes[i]).flags() }
	client := ca.issue("client")
	q.http.Transport = &http.Transport{DisableKeepAlives: true, TLSClientConfig: client.load(t).Client}
	return &deployment{twoSites: q, client: client}
}

// addrsOf returns the value of --addr for the nodes, in that order.
func (d *deployment) addrsOf(nodes []string) string {
	var addrs []string
	for _, name := range nodes {
		addrs = append(addrs, d.addrs[slices.Index(d.nodes, name)])
	}
	return strings.Join(addrs, ",")
}

// run returns the arguments that run a script under a new lease, using the nodes in that order.
func (d *deployment) run(nodes []string, script string, flags ...string) []string {
	d.names++
	args := []string{"run", fmt.Sprint("job", d.names), "--addr", d.addrsOf(nodes), "--timeout", changeTimeout.String()}
	return slices.Concat(args, d.client.flags(), flags, []string{"--", "sh", "-c", script})
}

// startJobs starts jobs at evenly spaced phases of the renewal interval. Outside the soak tier it
// starts one, whose fresh lease leaves time for the machine to stall.
func (d *deployment) startJobs(nodes []string) (jobs []*process) {
	d.t.Helper()
	n := tier.Size(1, 8)
	for i := range n {
		if i > 0 {
			d.wantRunning(jobs, time.Now().Add(timing.RenewInterval(leases.DefaultTTL)/time.Duration(n)))
		}
		first := i % len(nodes)
		jobs = append(jobs,
			launch(d.t, d.run(slices.Concat(nodes[first:], nodes[:first]), "echo started; exec sleep 900")...))
	}
	for _, job := range jobs {
		job.waitOutput("started", changeTimeout)
	}
	return jobs
}

// wantGrant acquires a free name. In the soak tier, that must succeed within 10 s of the fault.
func (d *deployment) wantGrant(nodes []string, fault time.Time, flags ...string) {
	d.t.Helper()
	got := command(d.t, d.run(nodes, "true", flags...)...)
	took, limit := time.Since(fault), tier.Size(changeTimeout, 10*time.Second)
	if d.t.Logf("%5.1f s: a free name was granted", took.Seconds()); got.code != 0 || took > limit {
		d.t.Errorf("got %+v after %v, want a grant within %v", got, took, limit)
	}
}

// wantRunning fails the test if a job ends before the given time.
func (d *deployment) wantRunning(jobs []*process, until time.Time) {
	d.t.Helper()
	for {
		for _, job := range jobs {
			select {
			case <-job.ended:
				d.t.Fatalf("%s ended: %s", job.args[1], job.out.String())
			default:
			}
		}
		if time.Now().After(until) {
			return
		}
		<-time.After(50 * time.Millisecond)
	}
}

func (d *deployment) killSite(site []string) {
	d.kill(slices.Index(d.nodes, site[0]), slices.Index(d.nodes, site[1]))
}

// siteLoss describes the loss of one site.
type siteLoss struct {
	leader bool // lose the leader's site
	silent bool // drop its traffic instead of killing its nodes
}

func (s siteLoss) test(t *testing.T) {
	d := startDeployment(t)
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
		d.killSite(lost)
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
	d := startDeployment(t)
	east, west := d.startJobs(eastNodes), d.startJobs(westNodes)

	fault := time.Now()
	d.network.partition(eastNodes, westNodes...)
	d.wantGrant(eastNodes, fault)
	d.wantGrant(westNodes, fault)
	d.wantRunning(slices.Concat(east, west), fault.Add(90*time.Second))
	d.wantChanges(authority.Bootstrap, authority.Imported, authority.Takeover)
	d.wantGrant(eastNodes, time.Now())

	d.killSite(eastNodes)
	d.wantGrant(westNodes, time.Now())
	d.wantRunning(west, time.Now().Add(node.DefaultRebootstrapAfter))
	d.waitLeader("the survivors have formed a group")
	d.wantRunning(west, time.Now().Add(leases.DefaultTTL))
}
