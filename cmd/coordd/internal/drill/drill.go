// Package drill runs failover drills. In each scenario a cluster with an arbiter loses its leader,
// quorum, data or network while workers keep acquiring leases. The recorded history shows whether
// the protocol's guarantees held and for how long no new leases were granted.
//
// A drill runs against a local cluster, which it starts in this process on loopback, or against a
// staging cluster, whose nodes inject the faults themselves (package subject). Scenarios, workers
// and checks are the same for both.
package drill

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"strings"

	crand "crypto/rand"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

const (
	workerCount = 6
	probeTTL    = leases.MinTTL
)

// Config configures a drill. The zero value runs a local cluster with an in-memory arbiter.
type Config struct {
	// Staging is the cluster to run against. If nil, the drill starts a local cluster.
	Staging *Staging
	// Stores hold the local cluster's arbiter, under a new prefix. Run does not close them. The default is one
	// in-memory store. The cloud-lost drill always uses three in-memory stores instead.
	Stores []replicated.Replica
	// Seed determines the choice of nodes, lease names and job durations, but not the timing.
	Seed uint64
	// Production gives a local cluster the default timings and shards instead of shortened ones.
	Production bool

	Clock clock.Clock  // default: the system clock
	Log   *slog.Logger // for nodes and clients; default: discard

	name string // random; the prefix in the stores, or a part of the leases' names in a staging cluster
}

func (c *Config) setDefaults() {
	if len(c.Stores) == 0 {
		c.Stores = []replicated.Replica{{Store: arbiter.NewMemory(), Name: "memory"}}
	}
	c.Clock = cmp.Or(c.Clock, clock.System())
	c.Log = cmp.Or(c.Log, slog.New(slog.DiscardHandler))
	c.name = "drill-" + strings.ToLower(crand.Text()[:8])
}

// Run runs the named drill. If progress is not nil, Run calls it for each event, in order. It must
// not block.
//
// Run returns an error only if the drill could not start or ctx ended. Result.Failed reports a
// violated guarantee or a cluster that did not recover.
func Run(ctx context.Context, cfg Config, name string, progress func(Event)) (Result, error) {
	sc, ok := find(name)
	if !ok {
		return Result{}, &leases.InvalidError{Field: "drill", Value: name, Want: strings.Join(names(), ", ")}
	}
	cfg.setDefaults()
	r := newRunner(cfg, sc.localTimings(cfg.Production), progress)
	defer r.close()
	if err := r.start(ctx, sc); err != nil {
		return Result{}, fmt.Errorf("drill %s: %w", name, err)
	}
	failure := r.run(ctx, sc)
	if ctx.Err() != nil {
		return Result{}, fmt.Errorf("drill %s: %w", name, context.Cause(ctx))
	}
	return r.result(sc, failure), nil
}

// newRand returns an independent random source for one component of the drill.
func (c *Config) newRand(part uint64) *rand.Rand { return rand.New(rand.NewPCG(c.Seed, part)) }
