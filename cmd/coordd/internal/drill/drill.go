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
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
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
	// Stores hold the local cluster's arbiter, under a new prefix that Run removes. Each must be an arbiter.Eraser.
	// Run does not close them. The default is one in-memory store, or three for cloud-lost.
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
	c.Clock = cmp.Or(c.Clock, clock.System())
	c.Log = cmp.Or(c.Log, slog.New(slog.DiscardHandler))
	c.name = "drill-" + strings.ToLower(crand.Text()[:16])
	given := c.Stores
	c.Stores = slices.Clone(given)
	for i, site := range localSites {
		if len(given) == 0 {
			c.Stores = append(c.Stores, replicated.Replica{Store: arbiter.NewMemory(), Name: "memory at " + site})
		}
		if i < len(c.Stores) {
			c.Stores[i].Site = cmp.Or(c.Stores[i].Site, site)
		}
	}
}

// Run runs the named drill. If progress is not nil, Run calls it for each event, in order. It must
// not block.
//
// Run returns an error only if the drill could not start or ctx ended. Result.Failed reports a
// violated guarantee, a cluster that did not recover, or data that the drill could not remove.
func Run(ctx context.Context, cfg Config, name string, progress func(Event)) (res Result, err error) {
	sc, ok := find(name)
	if !ok {
		return Result{}, &leases.InvalidError{Field: "drill", Value: name, Want: strings.Join(names(), ", ")}
	}
	if len(cfg.Stores) == 0 && name != cloudLost.Name {
		cfg.Stores = []replicated.Replica{{Store: arbiter.NewMemory(), Name: "memory"}}
	}

	cfg.setDefaults()
	r := newRunner(cfg, sc.localTimings(cfg.Production), progress)
	defer func() {
		if left := r.close(); left != nil && err != nil {
			err = errors.Join(err, left)
		} else if left != nil {
			res.Failure = strings.TrimSpace(res.Failure + "\n" + left.Error())
		}
	}()
	if err := r.start(ctx, sc); err != nil {
		return Result{}, fmt.Errorf("drill %s: %w", name, r.sampler.explain(err))
	}

	failure := r.sampler.explain(r.run(ctx, sc))
	if ctx.Err() != nil {
		return Result{}, fmt.Errorf("drill %s: %w", name, context.Cause(ctx))
	}

	res = r.result(sc, failure)
	r.coolDown(ctx)

	return res, nil
}

// newRand returns an independent random source for one component of the drill.
func (c *Config) newRand(part uint64) *rand.Rand { return rand.New(rand.NewPCG(c.Seed, part)) }
