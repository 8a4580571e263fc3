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

const (
	// minProbeLeases is the number of leases below which the load is too low to measure.
	minProbeLeases = 32
	// capacityMargin leaves room for the root register, grants and retries.
	capacityMargin = 1.25
	probeDuration  = 2 * time.Second
	// The probe's concurrency starts low and grows with each prompt response, so that it does not
	// block the root register on a very slow arbiter.
	minProbeWorkers = 8
	maxProbeWorkers = 64
)

// demand is the load that held leases put on the arbiter.
type demand struct {
	reads, writes float64 // per second
	bytes         int     // per write, on average
}

func estimateDemand(shards leases.Shards, members int, held []*leases.Lease) (d demand) {
	byShard := map[uint32][]*leases.Lease{}
	for _, l := range held {
		k := shards.Of(l.Name)
		byShard[k] = append(byShard[k], l)
	}

	var written float64 // bytes per second
	for _, in := range byShard {
		writes := 0.0
		size := 0
		interval := maxWriteInterval
		for _, l := range in {
			writes += 1 / timing.RenewInterval(l.TTL).Seconds()
			size += table.EncodedSize(l)
			interval = min(interval, writeInterval(l.TTL))
		}
		if len(in) >= busyLeases {
			writes = min(writes, 1/interval.Seconds())
		}
		d.writes += writes
		d.reads += float64(members) / pollWithLeases.Seconds()
		written += writes * float64(size)
	}

	d.bytes = min(int(written/d.writes), arbiter.MaxData)
	return d
}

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
	d := estimateDemand(cfg.Shards, members, held)
	need := capacityMargin * (d.reads + d.writes)
	requests := int64(need*probeDuration.Seconds()) + 1
	served, err := cfg.probe(ctx, d, requests)
	// One slow moment is no reason to refuse. The pause lets the arbiter's queue drain.
	if served < requests && clock.Wait(ctx, cfg.Clock, cfg.Clock.Now().Add(probeDuration/2)) == nil {
		again, _ := cfg.probe(ctx, d, requests)
		served = max(served, again)
	}

	switch {
	case served >= requests:
		return nil
	case served == 0 || ctx.Err() != nil:
		return errs.Errorf(leases.ErrUnavailable,
			"cannot measure the arbiter's capacity: %v; run coordd arbiter check", err)
	}
	return fmt.Errorf("%w: %d leases need %.0f arbiter requests per second (%d KiB each) in fallback mode, "+
		"but the arbiter served %.0f: raise its capacity, or use fewer leases or longer TTLs",
		leases.ErrExhausted, len(held), need, d.bytes>>10+1, float64(served)/probeDuration.Seconds())
}

// probe sends requests until want have been served or probeDuration has passed. It returns the
// number served and one of the errors. Each worker uses its own register and stops at an error.
func (c *Config) probe(ctx context.Context, d demand, want int64) (int64, error) {
	ctx, cancel := context.WithTimeout(ctx, probeDuration)
	defer cancel()
	data := bytes.Repeat([]byte{' '}, d.bytes)
	var served atomic.Int64
	var started atomic.Uint32
	var workers sync.WaitGroup
	errs := make([]error, maxProbeWorkers)
	var addWorker func()
	work := func(i uint32) error {
		sent := c.Clock.Now()
		reg, err := c.load(ctx, i)
		for reads, writes := 1.0, 0.0; err == nil && served.Add(1) < want; {
			if c.Clock.Now().Sub(sent) < c.Timeout/3 {
				addWorker()
			}
			sent = c.Clock.Now()
			if reads*d.writes < writes*d.reads {
				reg, err = c.load(ctx, i)
				reads++
			} else {
				err = c.swap(ctx, i,
					Swap{From: reg.Version, Write: arbiter.Write{Nonce: arbiter.NewNonce(), Data: data}})
				reg.Version++
				writes++
			}
		}
		return err
	}

	addWorker = func() {
		if i := started.Add(1) - 1; i < maxProbeWorkers {
			workers.Go(func() { errs[i] = work(i) })
		}
	}

	for range minProbeWorkers {
		addWorker()
	}

	workers.Wait()
	return served.Load(), cmp.Or(errs...)
}
