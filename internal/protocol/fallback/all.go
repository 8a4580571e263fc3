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

// This file does the I/O for the steps that change every shard when the cluster changes its mode.
// InstallAll copies Raft's leases into the shards at the start of fallback mode. VerifyAll and
// SealAll prepare the return to Raft. Each runs one Rewrite, a read-modify-write of a register in
// the arbiter, per shard, a limited number at a time. Throughout, epoch is the epoch that the
// caller acts in, and raftEpoch is the last one in which Raft served.

const (
	// maxConcurrentShards limits how many shards are sealed or read at once.
	maxConcurrentShards = 32

	// Installs compete with the holders, who renew their leases or restore them with reclaims, so
	// their limits are lower. That of a standby, a node that installs in case the first one fails,
	// is the lowest: if the arbiter is slow, all other nodes start an install before the first
	// node's has finished.
	maxConcurrentInstalls = 16
	maxStandbyInstalls    = 4

	// For yieldPeriod after its start, an install leaves a slow arbiter to the holders, whose first
	// renewals are overdue. A worker then pauses for yieldFactor times as long as its last shard took
	// beyond slowInstall. After a shard that took 900 ms, it pauses for 4 × 250 ms.
	yieldPeriod = 10 * time.Second
	yieldFactor = 4
	// slowInstall allows for four round trips of 150 ms to a replicated arbiter: one to read, one to
	// repair a store that is behind, and two to write.
	slowInstall = 650 * time.Millisecond

	// verifyTries is two, because one slow moment or a set of new connections is no reason to
	// refuse the return to Raft.
	verifyTries = 2
)

// SealAll seals every shard at epoch, so that no node can change it any more (see NewSeal). It
// returns the leases to import into Raft, sorted by name. It is idempotent and retries until ctx is
// done. If progress is not nil, it is called after each shard, possibly concurrently.
//
// It returns the errors of Rewrite.Result, or one matching leases.ErrUnavailable if ctx is done.
func SealAll(
	ctx context.Context, cfg Config, epoch, raftEpoch uint32, progress func(done, total int),
) ([]*leases.Lease, error) {
	cfg = cfg.withDefaults()
	byShard := make([][]*leases.Lease, cfg.Shards.Count)
	var sealed atomic.Int64

	err := forEach(ctx, len(byShard), maxConcurrentShards, func(ctx context.Context, i int) error {
		seal := NewSeal(uint32(i), cfg.Shards, cfg.Rules, arbiter.NewNonce, epoch, raftEpoch)
		held, err := cfg.rewrite(ctx, seal)
		if err != nil {
			return err
		}

		byShard[i] = held
		if progress != nil {
			progress(int(sealed.Add(1)), len(byShard))
		}
		return nil
	})
	if err != nil {
		return nil, err
	}

	return sortedByName(byShard), nil
}

// VerifyAll checks that no shard is lost, and that sealing them would take at most limit (see
// NewVerify). For a shard with leases, it writes as many bytes to a scratch register. If the arbiter
// is too slow twice in a row, the error matches leases.ErrExhausted. Others are as for SealAll.
func VerifyAll(
	ctx context.Context, cfg Config, scratchKey func(shard uint32) string, epoch uint32, limit time.Duration,
) error {
	cfg = cfg.withDefaults()
	scratch := cfg
	scratch.Key = scratchKey

	var verified atomic.Int64
	verifyShard := func(ctx context.Context, i int) error {
		held, err := cfg.rewrite(ctx, NewVerify(uint32(i), arbiter.NewNonce, epoch))
		if err != nil {
			return err
		}
		if len(held) > 0 {
			if err := scratch.writeFiller(ctx, uint32(i), held); err != nil {
				return err
			}
		}

		verified.Add(1)
		return nil
	}

	for range verifyTries {
		verified.Store(0)

		// A timer cancels the try, because a deadline would count as a failure of the arbiter.
		tryCtx, cancel := context.WithCancel(ctx)
		timer := clock.AfterFunc(cfg.Clock, cfg.Clock.Now().Add(limit), cancel)
		err := forEach(tryCtx, int(cfg.Shards.Count), maxConcurrentShards, verifyShard)
		timedOut := tryCtx.Err() != nil && ctx.Err() == nil
		timer.Stop()
		cancel()

		if err == nil {
			return nil
		}
		if !timedOut {
			return err
		}
	}

	return errs.Errorf(leases.ErrExhausted,
		"the arbiter is too slow: %s verified %d of %d shards in %v; run coordd arbiter check on that member's "+
			"machine, and reduce the arbiter's load or distance",
		cfg.By, verified.Load(), cfg.Shards.Count, limit)
}

// writeFiller writes as many bytes as held takes to a scratch register, which c.Key must name. It
// retries until ctx is done, and then returns the last request's error.
func (c *Config) writeFiller(ctx context.Context, shard uint32, held []*leases.Lease) error {
	size := 0
	for _, lease := range held {
		size += table.EncodedSize(lease)
	}

	for {
		err := c.tryWriteFiller(ctx, shard, size)
		if err == nil {
			return nil
		}

		// The limit of the wait does not grow, because the whole try has little time.
		retryAt := c.Clock.Now().Add(jitter(arbiter.NewNonce(), failureBackoff(2)))
		if clock.Wait(ctx, c.Clock, retryAt) != nil {
			return err
		}
	}
}

func (c *Config) tryWriteFiller(ctx context.Context, shard uint32, size int) error {
	reg, err := c.load(ctx, shard)
	if err != nil {
		return err
	}

	write := arbiter.Write{Nonce: arbiter.NewNonce(), Data: bytes.Repeat([]byte{' '}, size)}
	return c.swap(ctx, shard, Swap{From: reg.Version, Write: write})
}

// InstallAll copies the held leases to their shards and closes every shard to further reclaims (see
// NewInstall). Retries and errors are as for SealAll. Only new grants wait for an install, and
// renewals do not. So it leaves a slow arbiter to the renewals at first (V19).
func InstallAll(ctx context.Context, cfg Config, epoch, raftEpoch uint32, held []*leases.Lease) error {
	cfg = cfg.withDefaults()
	byShard := make([][]*leases.Lease, cfg.Shards.Count)
	for _, lease := range held {
		shard := cfg.Shards.Of(lease.Name)
		byShard[shard] = append(byShard[shard], lease)
	}
	order := installOrder(byShard)

	workers := maxConcurrentInstalls
	if cfg.Standby {
		workers = maxStandbyInstalls
	}

	// Only a quarter of the workers start at once. The others wait until one of those has finished
	// its shard and its pause, which takes long only if the arbiter is slow.
	probing, endProbe := context.WithCancel(ctx)
	defer endProbe()
	yieldUntil := cfg.Clock.Now().Add(yieldPeriod)

	return forEach(ctx, len(order), workers, func(ctx context.Context, i int) error {
		defer endProbe()
		if i >= workers/4 {
			_ = clock.Wait(probing, cfg.Clock, yieldUntil)
		}

		shard := order[i]
		began := cfg.Clock.Now()
		install := NewInstall(shard, cfg.Shards, cfg.Rules, arbiter.NewNonce, epoch, raftEpoch, byShard[shard])
		_, err := cfg.rewrite(ctx, install)
		now := cfg.Clock.Now()
		if err != nil {
			return err
		}

		// Pause before the next shard. After the last ones, a pause would only delay the result.
		if i+workers < len(order) {
			pause := yieldFactor * (now.Sub(began) - slowInstall) // negative if the arbiter is fast
			_ = clock.Wait(ctx, cfg.Clock, min(now.Add(pause), yieldUntil))
		}
		return nil
	})
}

// installOrder returns the shards' indexes, those with the fewest leases first. The others are being
// written by their holders' reclaims, which would conflict with an install.
func installOrder(byShard [][]*leases.Lease) []uint32 {
	order := make([]uint32, len(byShard))
	for i := range order {
		order[i] = uint32(i)
	}

	slices.SortStableFunc(order, func(a, b uint32) int { return cmp.Compare(len(byShard[a]), len(byShard[b])) })
	return order
}

// rewrite performs r's actions until r or ctx is done.
func (c *Config) rewrite(ctx context.Context, r *Rewrite) ([]*leases.Lease, error) {
	for {
		action, wake := r.Next(c.Clock.Now())
		switch action := action.(type) {
		case Load:
			reg, err := c.load(ctx, r.index)
			r.Loaded(c.Clock.Now(), reg, err)
		case Swap:
			err := c.swap(ctx, r.index, action)
			r.Swapped(c.Clock.Now(), err)
		}

		if r.Done() {
			return r.Result()
		}
		if action != nil && ctx.Err() == nil {
			continue
		}

		// Either r is backing off, or ctx is done and the wait fails at once.
		if clock.Wait(ctx, c.Clock, wake) != nil {
			err := arbiter.ContextErr(ctx)
			if r.LastErr() != nil {
				err = fmt.Errorf("%w (last error: %w)", err, r.LastErr())
			}
			return nil, unavailable(r.index, err)
		}
	}
}

// forEach calls do for 0 to n-1, at most limit at a time, and waits for the calls. It returns the
// first error, which also cancels the context of the other calls.
func forEach(ctx context.Context, n, limit int, do func(ctx context.Context, i int) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	var taken atomic.Int64
	failures := make(chan error, limit)
	work := func() {
		for {
			i := int(taken.Add(1)) - 1
			if i >= n {
				return
			}

			if err := do(ctx, i); err != nil {
				failures <- err // before cancel, so that it precedes the errors that it causes
				cancel(err)
				return
			}
		}
	}

	var workers sync.WaitGroup
	for range min(n, limit) {
		workers.Go(work)
	}
	workers.Wait()

	select {
	case err := <-failures:
		return err
	default:
		return nil
	}
}

// sortedByName merges the leases of all shards.
func sortedByName(byShard [][]*leases.Lease) []*leases.Lease {
	all := slices.Concat(byShard...)
	slices.SortFunc(all, func(a, b *leases.Lease) int { return cmp.Compare(a.Name, b.Name) })
	return all
}
