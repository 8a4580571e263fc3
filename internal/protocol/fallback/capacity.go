package fallback

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// This file tests whether the arbiter could carry the cluster's leases, before a planned handover to
// fallback mode (V19). In Raft mode a renewal costs the arbiter nothing, but in fallback mode it is a
// write to the lease's shard, and leases end if those writes fall behind. The test estimates the
// load from the held leases, and sends that load to scratch registers for a short time.

const (
	// minProbeLeases is the number of leases below which the load is too low to measure.
	minProbeLeases = 32

	// capacityMargin leaves room for grants, retries and the register that records the cluster's
	// mode.
	capacityMargin = 1.25

	// probeDuration is the length of one measurement.
	probeDuration = 2 * time.Second

	// The probe's concurrency starts low and grows with each prompt response. Otherwise it could
	// block a very slow arbiter, where the leader must keep renewing its authority.
	minProbeWorkers = 8
	maxProbeWorkers = 64
)

// CheckCapacity tests whether the arbiter can keep the held leases alive in fallback mode. It
// sends the expected load to up to 64 scratch registers, which cfg.Key must name instead of the
// shards. It takes at most 5 seconds.
//
// The error matches leases.ErrExhausted if the arbiter is too slow, and leases.ErrUnavailable if it
// does not respond or ctx is done.
func CheckCapacity(ctx context.Context, cfg Config, members int, held []*leases.Lease) error {
	if len(held) < minProbeLeases {
		return nil
	}

	cfg = cfg.withDefaults()
	load := estimateDemand(cfg.Shards, members, held)
	neededRate := capacityMargin * (load.reads + load.writes)
	needed := int64(neededRate*probeDuration.Seconds()) + 1

	served, probeErr := cfg.probe(ctx, load, needed)
	if served >= needed {
		return nil
	}

	// One slow moment is no reason to refuse. A pause lets the arbiter's queue drain.
	retryAt := cfg.Clock.Now().Add(probeDuration / 2)
	if err := clock.Wait(ctx, cfg.Clock, retryAt); err == nil {
		servedAgain, _ := cfg.probe(ctx, load, needed)
		served = max(served, servedAgain)
	}
	if served >= needed {
		return nil
	}

	if served == 0 || ctx.Err() != nil {
		return errs.Errorf(leases.ErrUnavailable,
			"cannot measure the arbiter's capacity: %v; run coordd arbiter check", probeErr)
	}

	kibPerWrite := load.bytes>>10 + 1
	servedRate := float64(served) / probeDuration.Seconds()
	return fmt.Errorf("%w: %d leases need %.0f arbiter requests per second (%d KiB each) in fallback mode, "+
		"but the arbiter served %.0f: raise its capacity, or use fewer leases or longer TTLs",
		leases.ErrExhausted, len(held), neededRate, kibPerWrite, servedRate)
}

// demand is the load that held leases put on the arbiter.
type demand struct {
	reads, writes float64 // per second
	bytes         int     // per write, on average
}

// estimateDemand returns the load of the held leases, of which there must be at least one.
func estimateDemand(shards leases.Shards, members int, held []*leases.Lease) demand {
	byShard := map[uint32][]*leases.Lease{}
	for _, lease := range held {
		shard := shards.Of(lease.Name)
		byShard[shard] = append(byShard[shard], lease)
	}

	var total demand
	var bytesPerSecond float64
	for _, inShard := range byShard {
		writes, size := estimateWrites(inShard)
		total.writes += writes
		bytesPerSecond += writes * float64(size)

		// Every member polls every shard that has leases.
		total.reads += float64(members) / pollWithLeases.Seconds()
	}

	total.bytes = min(int(bytesPerSecond/total.writes), arbiter.MaxData)
	return total
}

// estimateWrites returns how often the renewals of one shard's leases write it, and the size in
// bytes of each write, which contains the whole shard.
func estimateWrites(inShard []*leases.Lease) (perSecond float64, size int) {
	interval := maxWriteInterval
	for _, lease := range inShard {
		perSecond += 1 / timing.RenewInterval(lease.TTL).Seconds()
		size += table.EncodedSize(lease)
		interval = min(interval, writeInterval(lease.TTL))
	}

	// The writes of a busy shard are paced, so its renewals share them (see pace.go).
	if len(inShard) >= busyLeases {
		perSecond = min(perSecond, 1/interval.Seconds())
	}
	return perSecond, size
}

// probe sends requests until needed have been served or probeDuration has passed. It returns the
// number served, and the error of one failed request, if any.
func (c *Config) probe(ctx context.Context, load demand, needed int64) (int64, error) {
	ctx, cancel := context.WithTimeout(ctx, probeDuration)
	defer cancel()

	p := &capacityProbe{cfg: c, load: load, needed: needed, data: bytes.Repeat([]byte{' '}, load.bytes)}
	for range minProbeWorkers {
		p.addWorker(ctx)
	}
	p.workers.Wait()

	return p.served.Load(), cmp.Or(p.failures[:]...)
}

// capacityProbe is one measurement. Each worker has its own register, so writes do not conflict.
type capacityProbe struct {
	cfg    *Config
	load   demand
	needed int64  // the number of served requests that ends the probe
	data   []byte // the content of each write

	served   atomic.Int64
	added    atomic.Uint32 // calls of addWorker
	workers  sync.WaitGroup
	failures [maxProbeWorkers]error // each worker sets its own element
}

// addWorker starts another worker, unless the limit has been reached.
func (p *capacityProbe) addWorker(ctx context.Context) {
	worker := p.added.Add(1) - 1
	if worker < maxProbeWorkers {
		p.workers.Go(func() { p.failures[worker] = p.work(ctx, worker) })
	}
}

// work sends one request after another to a register, until one fails or the probe has had enough.
func (p *capacityProbe) work(ctx context.Context, register uint32) error {
	sent := p.cfg.Clock.Now()
	reg, err := p.cfg.load(ctx, register)
	if err != nil {
		return err
	}

	reads, writes := 1.0, 0.0 // this worker's requests, starting with the read above
	for {
		served := p.served.Add(1)
		if served >= p.needed {
			return nil
		}

		prompt := p.cfg.Clock.Now().Sub(sent) < p.cfg.Timeout/3
		if prompt {
			p.addWorker(ctx)
		}

		// Keep the ratio of reads to writes at that of the expected load.
		sent = p.cfg.Clock.Now()
		tooFewReads := reads*p.load.writes < writes*p.load.reads // compares the ratios without dividing
		if tooFewReads {
			reg, err = p.cfg.load(ctx, register)
			reads++
		} else {
			write := arbiter.Write{Nonce: arbiter.NewNonce(), Data: p.data}
			err = p.cfg.swap(ctx, register, Swap{From: reg.Version, Write: write})
			reg.Version++
			writes++
		}
		if err != nil {
			return err
		}
	}
}
