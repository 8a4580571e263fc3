// Package jobcluster tells the programs of a job which cluster granted the job's lease.
//
// The addresses of coordd run may lead to two clusters by mistake, and it cannot notice that while
// one of them is silent. A nested command or client with the same addresses must not choose the
// other cluster. An environment variable therefore records the cluster together with the addresses.
// Unlike a configured cluster ID, it does not apply to a program that uses other addresses.
package jobcluster

import (
	"os"
	"slices"
	"strings"

	"github.com/coordd/coordd/leases"
)

// variable has the form ID@ADDR,ADDR. The Python client reads it too.
const variable = "COORDD_JOB_CLUSTER"

// Env returns the environment entry that records that a job found cluster at addrs.
func Env(cluster leases.ID, addrs []string) string {
	return variable + "=" + cluster.String() + "@" + strings.Join(addrs, ",")
}

// Lookup returns the cluster that this process's environment records for addrs, in any order. It
// returns the zero ID for other addresses, and for a single address.
func Lookup(addrs []string) leases.ID {
	if len(addrs) < 2 {
		return leases.ID{}
	}

	id, list, _ := strings.Cut(os.Getenv(variable), "@")
	jobAddrs := slices.Sorted(strings.SplitSeq(list, ","))
	if !slices.Equal(jobAddrs, slices.Sorted(slices.Values(addrs))) {
		return leases.ID{}
	}

	cluster, _ := leases.ParseID(id)
	return cluster
}
