package e2e

import (
	"os"
	"os/exec"
	"testing"
	"time"
)

const (
	// testElection and testRebootstrap shorten a leader change and a rebootstrap.
	testElection    = 300 * time.Millisecond
	testRebootstrap = 3 * time.Second

	// changeTimeout limits the wait for any state change, with room for a loaded machine.
	changeTimeout = 40 * time.Second
)

// clusterConfig holds the options of a cluster. Only size is required. An option that is not set
// adds no flag, so the members use coordd's default.
//
// Most tests begin with one of the presets below, and change what they need.
type clusterConfig struct {
	size  int
	nodes []string // the members' names; the default is n1, n2 and so on
	sites []string // each member's site

	// Without arbiter or stores, the members bootstrap a cluster among themselves.
	arbiter table    // an arbiter with one store
	stores  []string // the flags that select an arbiter with several stores

	// dataDir gets a directory for each member. Without it, members that have an arbiter keep their
	// state in memory, and the others keep it in a memoryDir.
	dataDir      string
	adminSockets bool // the members get --admin-socket; see cluster.socket

	memberCert func(name string) certFiles // turns TLS on; it is called whenever a member starts
	client     certFiles                   // the certificate for commands and for reading the status
	policy     string                      // the path of the access policy

	// network carries the traffic to the members, and from them to arbiter, so that the test can
	// partition it. It works only on Linux.
	network *network

	electionTimeout  time.Duration
	rebootstrapAfter time.Duration

	flags       []string            // more flags for every member
	memberFlags map[string][]string // more flags by member name

	// A member runs the binary that is built from this source, unless one of these replaces it.
	binaries map[int]string                               // paths by member index
	program  func(t testing.TB, args ...string) *exec.Cmd // for example, soakRaceCommand

	waitTimeout time.Duration // limits each of the cluster's waits; the default is changeTimeout
}

// oneMember is a single member with a disk and the default settings.
func oneMember(t *testing.T) clusterConfig {
	return clusterConfig{size: 1, dataDir: t.TempDir()}
}

// threeMembers is a cluster without an arbiter that elects a leader quickly.
func threeMembers() clusterConfig {
	return clusterConfig{size: 3, electionTimeout: testElection, waitTimeout: 30 * time.Second}
}

// stableMembers is threeMembers with an election timeout that tolerates a loaded machine.
func stableMembers(flags ...string) clusterConfig {
	return clusterConfig{size: 3, electionTimeout: 2 * time.Second, flags: flags, waitTimeout: time.Minute}
}

// The members at each site of twoSites and deployment. Member i^1 is the other one at member i's site.
var (
	eastNodes = []string{"n1", "n2"}
	westNodes = []string{"n3", "n4"}
)

// twoSites is an in-memory cluster with two members at each of two sites, short timings and a
// network that can be partitioned.
func twoSites(t *testing.T, at table) clusterConfig {
	return clusterConfig{
		size:             4,
		sites:            []string{"east", "east", "west", "west"},
		arbiter:          at,
		adminSockets:     true,
		network:          newNetwork(t),
		electionTimeout:  testElection,
		rebootstrapAfter: testRebootstrap,
	}
}

// deployment is twoSites as in production: with disks, mutual TLS and the default timings.
func deployment(t *testing.T, at table) clusterConfig {
	t.Helper()
	ca := newCertAuthority(t)

	config := twoSites(t, at)
	config.dataDir = t.TempDir()
	config.memberCert = ca.issue
	config.client = ca.issue("client")
	config.electionTimeout = 0
	config.rebootstrapAfter = 0
	return config
}

func (c *clusterConfig) hasArbiter() bool { return c.arbiter != table{} || c.stores != nil }

// memoryDir returns a directory on tmpfs if possible. A node exits when a write takes two election
// timeouts, which happens on the disk of a loaded machine.
func memoryDir(t *testing.T) string {
	t.Helper()
	dir, err := os.MkdirTemp("/dev/shm", "coordd-test-")
	if err != nil {
		return t.TempDir()
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	return dir
}
