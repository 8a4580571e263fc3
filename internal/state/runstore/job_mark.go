package runstore

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"

	"golang.org/x/sync/errgroup"

	"github.com/coordd/coordd/arbiter"
)

// jobMark is the content of the register that shows that a job has existed, even after it has left the list (O8).
// The register is empty until the job has a schedule.
type jobMark struct {
	scheduleState
	Removed bool `json:"removed,omitempty"`

	version arbiter.Version // of the register, or 0 if that is missing
	nonce   arbiter.Nonce
}

func (s *Store) markKey(lease string) string {
	return fmt.Sprintf("%s/created/jobs/%x", s.cfg.Cluster, jobID(lease))
}

// markStarted creates a job's mark, and reports whether it was missing.
func (s *Store) markStarted(ctx context.Context, lease string) (first bool, _ error) {
	store, err := s.cfg.Arbiter()
	if err != nil {
		return false, err
	}
	return createMark(ctx, store, s.markKey(lease))
}

// loadMark reads a job's mark, or a bucket's, which is empty. A damaged mark exists and has no schedule.
func (s *Store) loadMark(ctx context.Context, key string) (m jobMark, _ error) {
	store, err := s.cfg.Arbiter()
	if err != nil {
		return m, err
	}
	reg, err := store.Load(ctx, key)
	if d, ok := errors.AsType[*arbiter.DamagedError](err); ok {
		return jobMark{version: max(d.Version, 1)}, nil
	} else if err != nil {
		return m, unreachable(err)
	}
	_ = json.Unmarshal(reg.Data, &m)
	m.version, m.nonce = reg.Version, reg.Nonce
	return m, nil
}

// changeMark applies an idempotent change to a job's mark.
func (s *Store) changeMark(ctx context.Context, lease string, change func(*jobMark)) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	store, err := s.cfg.Arbiter()
	if err != nil {
		return err
	}
	for {
		old, err := s.loadMark(ctx, s.markKey(lease))
		if err != nil {
			return err
		}
		next := old
		if change(&next); next == old {
			return nil
		}
		w := arbiter.Write{Nonce: arbiter.NewNonce(), Replaces: old.nonce, Data: encode(next)}
		switch err := store.CompareAndSwap(ctx, s.markKey(lease), old.version, w); {
		case err == nil:
			return nil
		case !errors.Is(err, arbiter.ErrConflict):
			return unreachable(err)
		}
	}
}

// loadJob returns a job's summary, and whether the job is marked. If the list has lost the job's schedule,
// loadJob restores the summary from the mark and the records (O8).
func (s *Store) loadJob(ctx context.Context, lease string) (j job, marked bool, err error) {
	var shard jobShard
	var mark jobMark
	var reads errgroup.Group // slow stores leave a start little time
	reads.Go(func() (err error) {
		shard, err = s.loadShard(ctx, shardOf(lease))
		return err
	})
	reads.Go(func() (err error) {
		mark, err = s.loadMark(ctx, s.markKey(lease))
		return err
	})
	if err = reads.Wait(); err != nil {
		return j, false, err
	}
	j = *cmp.Or(shard.Jobs[lease], &job{})
	if mark.Schedule != "" && j.Schedule+j.Removed == "" {
		j, err = s.rebuildJob(ctx, lease, mark, nil)
	}
	return j, mark.version > 0, err
}
