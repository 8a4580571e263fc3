package servecmd

import (
	"errors"
	"log/slog"
	"os"
	"runtime"

	"github.com/KimMachineGun/automemlimit/memlimit"
	"go.uber.org/automaxprocs/maxprocs"
)

// limitMemory sets the runtime's soft limit to 90% of the cgroup's limit, unless GOMEMLIMIT is set.
func limitMemory(log *slog.Logger) {
	_, err := memlimit.Set()
	if err != nil && !errors.Is(err, memlimit.ErrNoCgroup) && !errors.Is(err, memlimit.ErrCgroupsNotSupported) {
		log.Warn("cannot read the memory limit; set GOMEMLIMIT if there is one", "err", err)
	}
}

// availableCPUs returns GOMAXPROCS, or the cgroup's CPU limit if that is lower. The runtime rounds the latter up
// to at least 2.
func availableCPUs(log *slog.Logger) float64 {
	procs := runtime.GOMAXPROCS(0)
	cpus := float64(procs)
	if value, set := os.LookupEnv("GOMAXPROCS"); set { // maxprocs would not read the limit
		os.Unsetenv("GOMAXPROCS")
		defer os.Setenv("GOMAXPROCS", value)
	} else {
		defer runtime.SetDefaultGOMAXPROCS() // maxprocs ends the runtime's own updates
	}

	_, err := maxprocs.Set(maxprocs.RoundQuotaFunc(func(limit float64) int {
		cpus = min(cpus, limit)
		return procs
	}))
	if err != nil {
		log.Warn("cannot read the CPU limit; set --max-clients if there is one", "err", err)
	}
	return cpus
}
