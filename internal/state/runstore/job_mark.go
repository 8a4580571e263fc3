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

// loadMark returns a job's mark, and its register. A damaged mark exists and has no schedule.
func (s *Store) loadMark(ctx context.Context, lease string) (m jobMark, reg arbiter.Register, _ error) {
	store, err := s.cfg.Arbiter()
	if err != nil {
		return m, reg, err
	}
	reg, err = store.Load(ctx, s.markKey(lease))
	if d, ok := errors.AsType[*arbiter.DamagedError](err); ok {
		return m, arbiter.Register{Version: max(d.Version, 1)}, nil
	} else if err != nil {
		return m, reg, unreachable(err)
	}
	_ = json.Unmarshal(reg.Data, &m)
	return m, reg, nil
}

// changeMark applies an idempotent change to a job's mark.
func (s *Store) changeMark(ctx context.Context, lease string, change func(*jobMark)) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	store, err := s.cfg.Arbiter()
	for err == nil {
		old, reg, err := s.loadMark(ctx, lease)
		next := old
		if change(&next); err != nil || next == old {
			return err
		}
		w := arbiter.Write{Nonce: arbiter.NewNonce(), Replaces: reg.Nonce, Data: encode(next)}
		if err := store.CompareAndSwap(ctx, s.markKey(lease), reg.Version, w); err == nil {
			return nil
		} else if !errors.Is(err, arbiter.ErrConflict) {
			return unreachable(err)
		}
	}
	return err
}

// loadJob returns a job's summary, and whether the job is marked. If the list has lost the job's schedule,
// loadJob restores the summary from the mark and the records (O8).
func (s *Store) loadJob(ctx context.Context, lease string) (j job, marked bool, err error) {
	var shard jobShard
	var mark jobMark
	var reg arbiter.Register
	var reads errgroup.Group // slow stores leave a start little time
	reads.Go(func() (err error) {
		shard, err = s.loadShard(ctx, shardOf(lease))
		return err
	})
	reads.Go(func() (err error) {
		mark, reg, err = s.loadMark(ctx, lease)
		return err
	})
	if err = reads.Wait(); err != nil {
		return j, false, err
	}
	j = *cmp.Or(shard.Jobs[lease], &job{})
	if mark.Schedule != "" && j.Schedule+j.Removed == "" {
		j, err = s.rebuildJob(ctx, lease, nil)
	}
	return j, reg.Version > 0, err
}
