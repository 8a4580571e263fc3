package fallback

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

const (
	// maxConcurrentShards limits how many shards are sealed or read at once.
	maxConcurrentShards = 32
	// Installs compete with renewals and reclaims, so their limits are lower. If the arbiter is slow,
	// all other nodes start a standby install before the owner's has finished.
	maxConcurrentInstalls = 16
	maxStandbyInstalls    = 4
	// For yieldPeriod after its start, an install leaves a slow arbiter to the holders, whose first
	// renewals are overdue. A worker then pauses for yieldFactor times as long as its last shard took
	// beyond slowInstall, which allows for four round trips of 150 ms: a read, a repair and a write's two.
	yieldPeriod = 10 * time.Second
	yieldFactor = 4
	slowInstall = 650 * time.Millisecond
)

// SealAll seals every shard at epoch (see NewSeal) and returns the leases to import, sorted by
// name. It is idempotent and retries until ctx is done. If progress is not nil, it is called after
// each shard, possibly concurrently.
//
// It returns the errors of Rewrite.Result, or one matching leases.ErrUnavailable if ctx is done.
func SealAll(
	ctx context.Context, cfg Config, epoch, raftEpoch uint32, progress func(done, total int),
) ([]*leases.Lease, error) {
	cfg = cfg.withDefaults()
	var sealed atomic.Int64
	found := make([][]*leases.Lease, cfg.Shards.Count)
	err := forEach(ctx, len(found), maxConcurrentShards, func(ctx context.Context, i int) (err error) {
		found[i], err = cfg.rewrite(ctx, NewSeal(uint32(i), cfg.Shards, cfg.Rules, arbiter.NewNonce, epoch, raftEpoch))
		if err == nil && progress != nil {
			progress(int(sealed.Add(1)), len(found))
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	return sorted(found), nil
}

// VerifyAll checks that no shard is lost, and that sealing them would take at most limit (see
// NewVerify). For a shard with leases, it writes as many bytes to a scratch register. It tries twice,
// because one slow moment or a set of new connections is no reason to refuse. The error matches
// leases.ErrExhausted if the arbiter is too slow. Others are as for SealAll.
func VerifyAll(
	ctx context.Context, cfg Config, scratchKey func(shard uint32) string, epoch uint32, limit time.Duration,
) error {
	cfg = cfg.withDefaults()
	scratch := cfg
	scratch.Key = scratchKey
	var verified atomic.Int64
	for range 2 {
		verified.Store(0)
		try, cancel := context.WithCancel(ctx) // a deadline would count as a failure of the arbiter
		timer := clock.AfterFunc(cfg.Clock, cfg.Clock.Now().Add(limit), cancel)
		err := forEach(try, int(cfg.Shards.Count), maxConcurrentShards, func(ctx context.Context, i int) error {
			held, err := cfg.rewrite(ctx, NewVerify(uint32(i), arbiter.NewNonce, epoch))
			if len(held) > 0 {
				err = scratch.writeFiller(ctx, uint32(i), held)
			}
			if err == nil {
				verified.Add(1)
			}
			return err
		})
		slow := try.Err() != nil && ctx.Err() == nil
		timer.Stop()
		cancel()
		if err == nil || !slow {
			return err
		}
	}
	return errs.Errorf(leases.ErrExhausted,
		"the arbiter is too slow: %s verified %d of %d shards in %v; run coordd arbiter check on that member's "+
			"machine, and reduce the arbiter's load or distance",
		cfg.By, verified.Load(), cfg.Shards.Count, limit)
}

// writeFiller writes as many bytes as held takes to a scratch register. It retries until ctx is done.
func (c *Config) writeFiller(ctx context.Context, i uint32, held []*leases.Lease) error {
	size := 0
	for _, l := range held {
		size += table.EncodedSize(l)
	}

	for {
		reg, err := c.load(ctx, i)
		if err == nil {
			err = c.swap(ctx, i,
				Swap{
					From: reg.Version, Write: arbiter.Write{
						Nonce: arbiter.NewNonce(), Data: bytes.Repeat([]byte{' '}, size),
					},
				})
		}
		if err == nil ||
			clock.Wait(ctx, c.Clock, c.Clock.Now().Add(jitter(arbiter.NewNonce(), failureBackoff(2)))) != nil {
			return err
		}
	}
}

// InstallAll copies the held leases to their shards and closes every shard (see NewInstall).
// Retries and errors are as for SealAll. Renewals do not need it, so it yields to them (V19).
func InstallAll(ctx context.Context, cfg Config, epoch, raftEpoch uint32, held []*leases.Lease) error {
	cfg = cfg.withDefaults()
	byShard := make([][]*leases.Lease, cfg.Shards.Count)
	for _, l := range held {
		k := cfg.Shards.Of(l.Name)
		byShard[k] = append(byShard[k], l)
	}

	limit := maxConcurrentInstalls
	if cfg.Standby {
		limit = maxStandbyInstalls
	}

	// Shards with leases go last, because an install and a reclaim would refuse each other's writes.
	order := make([]uint32, len(byShard))
	for k := range order {
		order[k] = uint32(k)
	}

	slices.SortStableFunc(order, func(a, b uint32) int { return cmp.Compare(len(byShard[a]), len(byShard[b])) })

	// Most workers wait for the first shard, which shows how fast the arbiter is.
	probing, endProbe := context.WithCancel(ctx)
	defer endProbe()
	yieldUntil := cfg.Clock.Now().Add(yieldPeriod)
	return forEach(ctx, len(order), limit, func(ctx context.Context, i int) error {
		defer endProbe()
		if i >= limit/4 {
			_ = clock.Wait(probing, cfg.Clock, yieldUntil)
		}
		k := order[i]
		began := cfg.Clock.Now()
		_, err := cfg.rewrite(ctx, NewInstall(k, cfg.Shards, cfg.Rules, arbiter.NewNonce, epoch, raftEpoch, byShard[k]))
		if now := cfg.Clock.Now(); err == nil && i+limit < len(order) { // the last shards delay no others
			_ = clock.Wait(ctx, cfg.Clock, min(now.Add(yieldFactor*(now.Sub(began)-slowInstall)), yieldUntil))
		}
		return err
	})
}

// rewrite runs r to completion.
func (c *Config) rewrite(ctx context.Context, r *Rewrite) ([]*leases.Lease, error) {
	for {
		act, at := r.Next(c.Clock.Now())
		switch act := act.(type) {
		case Load:
			reg, err := c.load(ctx, r.index)
			r.Loaded(c.Clock.Now(), reg, err)
		case Swap:
			err := c.swap(ctx, r.index, act)
			r.Swapped(c.Clock.Now(), err)
		}
		if r.Done() {
			return r.Result()
		}
		if act != nil && ctx.Err() == nil {
			continue
		}
		if clock.Wait(ctx, c.Clock, at) != nil {
			err := arbiter.ContextErr(ctx)
			if r.LastErr() != nil {
				err = fmt.Errorf("%w (last error: %w)", err, r.LastErr())
			}
			return nil, unavailable(r.index, err)
		}
	}
}

// forEach calls do for 0 to n-1, at most limit at a time. The first error cancels the other calls.
func forEach(ctx context.Context, n, limit int, do func(ctx context.Context, i int) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var next atomic.Int64
	var running sync.WaitGroup
	errs := make(chan error, limit)
	for range min(n, limit) {
		running.Go(func() {
			for i := int(next.Add(1)) - 1; i < n; i = int(next.Add(1)) - 1 {
				err := do(ctx, i)
				if err != nil {
					errs <- err
					cancel(err)
					return
				}
			}
		})
	}

	running.Wait()
	select {
	case err := <-errs:
		return err
	default:
		return nil
	}
}

func sorted(parts [][]*leases.Lease) []*leases.Lease {
	all := slices.Concat(parts...)
	slices.SortFunc(all, func(a, b *leases.Lease) int { return cmp.Compare(a.Name, b.Name) })
	return all
}
