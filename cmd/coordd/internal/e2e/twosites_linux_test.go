package e2e

import (
	"fmt"
	"io"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/internal/testing/tier"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// Timing of the members that use quickSettings.
const (
	testRebootstrap = 3 * time.Second
	testElection    = 300 * time.Millisecond
	// changeTimeout limits the wait for any state change, with room for a loaded machine.
	changeTimeout = 40 * time.Second
)

// These clusters send their Raft and arbiter traffic through this process, so other tests in it can
// delay their heartbeats. They run in parallel only with each other.
func TestTwoSites(t *testing.T) {
	tier.Require(t, tier.Integration)
	// These run alone, because a busy machine makes the emulators too slow for a failback.
	t.Run("JobsSurviveTheLossOfAWS", providerLoss{}.test)
	t.Run("OperatorContinuesWithOneOfTwoStores", testOperatorContinuesWithOneOfTwoStores)
	t.Run("PythonWorkerBillsEachDateOnce", func(t *testing.T) {
		sites.enter(t) // before the others, because it takes longest
		t.Parallel()
		testPythonWorkerBillsEachDateOnce(t)
	})
	idle := tier.Size(light, sites) // the next two use little CPU, except with the race detector
	t.Run("JobsSurviveSiteLossAtDefaults", func(t *testing.T) {
		integration(t, idle)
		siteLoss{leader: true, silent: true}.test(t)
	})
	t.Run("RestoreNeedsCompleteRead", func(t *testing.T) {
		integration(t, idle)
		testRestoreNeedsCompleteRead(t)
	})
	for name, test := range map[string]func(*testing.T){
		"SiteSplitFailsOverAndBack":         testSiteSplitFailsOverAndBack,
		"LongSiteSplitNeedsForce":           testLongSiteSplitNeedsForce,
		"JobResumesAfterSiteLoss":           testJobResumesAfterSiteLoss,
		"FormerHolderWriteBecomesConflict":  testFormerHolderWriteBecomesConflict,
		"JobSavesAtOneSiteUntilStateIsLost": testJobSavesAtOneSiteUntilStateIsLost,
		"JobSavesAtOneSiteWithDisks":        testJobSavesAtOneSiteWithDisks,
	} {
		t.Run(name, func(t *testing.T) {
			integration(t, sites)
			test(t)
		})
	}
}

// twoSites is an in-memory cluster with two nodes at each of two sites. The nodes reach each other
// and the arbiter through a network that can be partitioned.
type twoSites struct {
	t                *testing.T
	at               table
	socketDir        string
	rebootstrapAfter time.Duration
	electionTimeout  time.Duration
	raceDetector     bool                 // start the nodes with soakRaceCommand
	settings         func(i int) []string // if set, replaces the flags that shorten the timings
	dataDir          string               // if set, the nodes keep their data below it
	network          *network
	nodes            []string // names
	listen           []string // listen addresses
	addrs            []string // advertised addresses
	arbiter          []string // each node's arbiter endpoint
	stores           []string // if set, the flags that select a replicated arbiter
	members          []*process
	binaries         map[int]string // replaces the binary of some nodes
	http             http.Client
}

var (
	eastNodes = []string{"n1", "n2"}
	westNodes = []string{"n3", "n4"}
)

// newTwoSites returns a cluster whose nodes are not started yet.
func newTwoSites(t *testing.T, at table) *twoSites {
	t.Helper()
	q := &twoSites{
		t: t, at: at, socketDir: memoryDir(t), rebootstrapAfter: testRebootstrap, electionTimeout: testElection,
		network: newNetwork(t), nodes: slices.Concat(eastNodes, westNodes), members: make([]*process, 4),
		http: http.Client{Timeout: time.Second, Transport: &http.Transport{DisableKeepAlives: true}},
	}
	port := freePorts(t, len(q.nodes))
	for i, name := range q.nodes {
		q.listen = append(q.listen, ports.Loopback(port+i*portStep))
		q.addrs = append(q.addrs, q.network.nodeProxy(name, q.listen[i]))
		q.arbiter = append(q.arbiter,
			"http://"+q.network.arbiterProxy(name, strings.TrimPrefix(at.endpoint, "http://")))
	}
	return q
}

// startAll starts all nodes and waits until the cluster is healthy.
func (q *twoSites) startAll() *twoSites {
	q.t.Helper()
	q.start(0, 1, 2, 3)
	q.waitHealthy("bootstrap")
	return q
}

func (q *twoSites) start(nodes ...int) {
	q.t.Helper()
	for _, i := range nodes {
		if q.raceDetector {
			q.members[i] = startProcess(q.t, soakRaceCommand(q.t, q.args(i)...))
		} else if path, ok := q.binaries[i]; ok {
			q.members[i] = startProcess(q.t, commandOf(q.t, path, q.args(i)...))
		} else {
			q.members[i] = launch(q.t, q.args(i)...)
		}
		q.network.setPID(q.nodes[i], q.members[i].cmd.Process.Pid)
	}
}

func (q *twoSites) args(i int) []string {
	site := "east"
	if slices.Contains(westNodes, q.nodes[i]) {
		site = "west"
	}
	args := []string{
		"serve", "--name", q.nodes[i], "--site", site, "--listen", q.listen[i], "--advertise", q.addrs[i],
		"--admin-socket", q.socket(i),
	}
	if args = append(args, q.stores...); q.stores == nil {
		args = q.at.via(q.arbiter[i]).flags(args...)
	}
	if q.dataDir != "" {
		args = append(args, "--data-dir", filepath.Join(q.dataDir, q.nodes[i]))
	}
	if q.settings != nil {
		return append(args, q.settings(i)...)
	}
	return append(args,
		"--rebootstrap-after", q.rebootstrapAfter.String(), "--election-timeout", q.electionTimeout.String())
}

func (q *twoSites) socket(i int) string { return filepath.Join(q.socketDir, q.nodes[i]) }

func (q *twoSites) kill(nodes ...int) {
	q.t.Helper()
	for _, i := range nodes {
		q.members[i].signal(syscall.SIGKILL)
	}
	for _, i := range nodes {
		q.members[i].wait(10 * time.Second)
	}
}

// checkAlive fails the test if a node has exited.
func (q *twoSites) checkAlive() {
	q.t.Helper()
	for _, m := range q.members {
		select {
		case <-m.ended:
			q.t.Errorf("coordd %v exited: %v", m.args, m.cmd.ProcessState)
		default:
		}
	}
}

// url returns the address of a node's JSON API.
func (q *twoSites) url(i int) string {
	// A Transport without a TLS configuration creates an empty one at its first request.
	if c := q.http.Transport.(*http.Transport).TLSClientConfig; c != nil && c.RootCAs != nil {
		return strings.Replace(httpURL(q.listen[i]), "http", "https", 1)
	}
	return httpURL(q.listen[i])
}

// view returns a node's status, or nil if it does not respond. It bypasses partitions.
func (q *twoSites) view(i int) *coorddv1.ClusterStatus {
	q.t.Helper()
	resp, err := q.http.Get(q.url(i) + "/v1/status")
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
		q.t.Fatalf("status of %s: %v in %s", q.nodes[i], err, text)
	}
	return status.GetCluster()
}

// waitFor waits until the status of each of the nodes satisfies the condition.
func (q *twoSites) waitFor(what string, nodes []string, wanted func(*coorddv1.ClusterStatus) bool) {
	q.t.Helper()
	startTime := time.Now()
	eventually(q.t, changeTimeout, what, func() bool {
		for _, name := range nodes {
			c := q.view(slices.Index(q.nodes, name))
			if c == nil || !wanted(c) {
				return false
			}
		}
		return true
	})
	q.t.Logf("%5.1f s: %s", time.Since(startTime).Seconds(), what)
}

// leader returns the index and status of the serving Raft leader, or -1.
func (q *twoSites) leader() (int, *coorddv1.ClusterStatus) {
	q.t.Helper()
	for i := range q.nodes {
		if c := q.view(i); c != nil && c.GetServing() && c.GetLeader() == q.nodes[i] &&
			c.GetAuthority().GetMode() == string(authority.Raft) {
			return i, c
		}
	}
	return -1, nil
}

// waitLeader waits for a leader other than the excluded nodes.
func (q *twoSites) waitLeader(what string, except ...int) (leader int, c *coorddv1.ClusterStatus) {
	q.t.Helper()
	startTime := time.Now()
	eventually(q.t, changeTimeout, what, func() bool {
		leader, c = q.leader()
		return leader >= 0 && !slices.Contains(except, leader)
	})
	q.t.Logf("%5.1f s: %s: %s leads in epoch %d, term %d", time.Since(startTime).Seconds(), what, q.nodes[leader],
		c.GetEpoch(), c.GetTerm())
	return leader, c
}

// waitHealthy waits until a leader serves and the members are exactly the nodes, all reachable
// voters.
func (q *twoSites) waitHealthy(what string) (leader int, c *coorddv1.ClusterStatus) {
	q.t.Helper()
	startTime := time.Now()
	eventually(q.t, changeTimeout, what+": all nodes vote and one serves", func() bool {
		leader, c = q.leader()
		return leader >= 0 && len(c.GetMembers()) == len(q.nodes) &&
			!slices.ContainsFunc(c.GetMembers(), func(m *coorddv1.Member) bool {
				return !m.GetVoter() || !m.GetReachable()
			})
	})
	q.t.Logf("%5.1f s: %s: %s leads in epoch %d, term %d", time.Since(startTime).Seconds(), what, q.nodes[leader],
		c.GetEpoch(), c.GetTerm())
	return leader, c
}

func (q *twoSites) waitFallback(nodes ...string) {
	q.t.Helper()
	q.waitFor(fmt.Sprintf("%v serve in fallback mode", nodes), nodes, func(c *coorddv1.ClusterStatus) bool {
		return c.GetServing() && c.GetAuthority().GetMode() == string(authority.Fallback)
	})
}

func (q *twoSites) waitGraceEnd(nodes ...string) {
	q.t.Helper()
	q.waitFor(fmt.Sprintf("the grace period has ended on %v", nodes), nodes, func(c *coorddv1.ClusterStatus) bool {
		a := c.GetAuthority()
		return c.GetServing() && a.GetMode() == string(authority.Fallback) && a.GetGraceDone()
	})
}

// changes returns the reasons in the authority history, without consecutive duplicates.
func (q *twoSites) changes() (reasons []string) {
	q.t.Helper()
	for i := range q.nodes {
		if c := q.view(i); c != nil {
			for _, change := range c.GetAuthority().GetHistory() {
				reasons = append(reasons, change.GetReason())
			}
			return slices.Compact(reasons)
		}
	}
	q.t.Fatal("no node responds")
	return nil
}
