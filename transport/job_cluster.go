package transport

import (
	"os"
	"slices"
	"strings"

	"github.com/coordd/coordd/leases"
)

// jobClusterVar has the form ID@ADDR,ADDR. The Python client reads it too.
const jobClusterVar = "COORDD_JOB_CLUSTER"

// JobClusterEnv returns the environment entry that keeps a job's programs in the cluster that it found at addrs, even
// if an address that was silent leads to another. Unlike a cluster ID, it does not apply to other addresses.
func JobClusterEnv(cluster leases.ID, addrs []string) string {
	return jobClusterVar + "=" + cluster.String() + "@" + strings.Join(addrs, ",")
}

// JobCluster returns the cluster that JobClusterEnv has set for addrs, in any order. It returns zero for other
// addresses, and for a single one.
func JobCluster(addrs []string) leases.ID {
	id, jobAddrs, _ := strings.Cut(os.Getenv(jobClusterVar), "@")
	sorted := slices.Sorted(slices.Values(addrs))
	if len(addrs) < 2 || !slices.Equal(sorted, slices.Sorted(strings.SplitSeq(jobAddrs, ","))) {
		return leases.ID{}
	}
	cluster, _ := leases.ParseID(id)
	return cluster
}
